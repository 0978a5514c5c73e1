package lockring

import (
	"context"
	"errors"
	"fmt"
	"maps"
	"runtime"
	"slices"
	"strings"
	"time"
)

// A Lock is a handle to an acquired lock, which is held until [Lock.Unlock] is called or the lock
// is lost. A Lock is safe for concurrent use.
//
// The garbage collector does not release locks. If a held Lock becomes unreachable, the client logs
// a warning and keeps renewing the lock until [Client.Close] is called or the process exits.
type Lock struct {
	session *session
	name    string // the first name in the request, or the lock that LockAny was granted
	fence   uint64
	cleanup runtime.Cleanup
}

func newLock(s *session, names []string) (*Lock, error) {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	if context.Cause(s.held) == ErrClosed {
		// Close has found no Lock for this session, and is releasing its leases.
		return nil, fmt.Errorf("lockring: lock %q: %w", label(names), ErrClosed)
	}
	if s.isAny {
		names = slices.Collect(maps.Keys(s.state.fences))
	}
	s.state.label = label(names)
	context.AfterFunc(s.held, func() {
		if cause := context.Cause(s.held); errors.Is(cause, ErrLost) {
			s.client.cluster.log().Warn("lockring: lock lost",
				"lock", s.state.label, "error", cause)
		}
	})
	l := &Lock{session: s, name: names[0], fence: s.state.fences[names[0]]}
	l.cleanup = runtime.AddCleanup(l, (*session).onCollected, s)
	return l, nil
}

// onCollected runs when a Lock is garbage collected without Unlock. It does not release the lock: a
// Lock can be collected right after its last use, while the protected work is still running.
func (s *session) onCollected() {
	if s.check() == nil {
		s.client.cluster.log().Warn("lockring: lock was garbage collected without Unlock; it "+
			"is renewed until the client is closed", "lock", s.state.label)
	}
	// If the lock is lost later, clean up the session, but only after another TTL, so that the
	// cluster has time to expire the session first.
	context.AfterFunc(s.held, func() {
		time.AfterFunc(s.ttl, func() { s.close(ErrUnlocked, noPeriod) })
	})
}

// label formats lock names for errors and log messages.
func label(names []string) string { return strings.Join(names, ", ") }

// Name returns the name of the lock. After [Client.LockAny], this is the lock that was granted, and
// after [Client.LockAll], it is the first name in the list.
func (l *Lock) Name() string { return l.name }

// Fence returns the fencing token of this lease, which is higher than the token of every earlier
// lease. Send the token with each write, and have the protected resource reject any token lower
// than the highest that it has seen. After [Client.LockAll], Fence returns the token for the first
// name in the list.
//
// The concurrent holders of a shared lock have different tokens, so a resource cannot check their
// tokens in this way.
func (l *Lock) Fence() uint64 { return l.fence }

// FenceOf returns the fencing token of one of the locks acquired by [Client.LockAll], or 0 if name
// is not one of those locks.
func (l *Lock) FenceOf(name string) uint64 {
	l.session.state.mu.Lock()
	defer l.session.state.mu.Unlock()
	return l.session.state.fences[name]
}

// Index returns the permit index of a lock that was acquired with Permits(1, n): a number from 0 to
// n-1 that no other holder has. In all other modes, ok is false. After [Client.LockAll], Index
// returns the index for the first name in the list.
//
// Use the index to select an item of a resource pool, and check fencing tokens separately for each
// item.
func (l *Lock) Index() (index int, ok bool) { return l.IndexOf(l.name) }

// IndexOf is like [Lock.Index], for one of the locks acquired by [Client.LockAll].
func (l *Lock) IndexOf(name string) (index int, ok bool) {
	l.session.state.mu.Lock()
	defer l.session.state.mu.Unlock()
	index, ok = l.session.state.indexes[name]
	return index, ok
}

// Context returns a copy of parent that is also canceled when the lock is lost or released. After a
// loss, [context.Cause] returns an error that matches [ErrLost]. Call Context once rather than for
// each step of the work, because each returned context uses memory until it is canceled.
//
// The context is canceled before another client can acquire the lock, even if the cluster is
// unreachable. The exceptions are when this process is paused, and when an operator breaks the lock
// or terminates its session. In those cases, only the fencing token protects your data.
func (l *Lock) Context(parent context.Context) context.Context {
	l.session.check() // Cancels session.held if a deadline has passed and the timer is late.
	ctx, cancel := mergeCancel(parent, l.session.held)
	context.AfterFunc(ctx, cancel)
	return ctx
}

// Err returns nil while the lock is held. Afterwards, it returns an error that matches [ErrLost] or
// [ErrUnlocked]. Err does not send a request. It compares the lease's deadline with the local
// clock, so it detects an expiry even immediately after a process pause.
func (l *Lock) Err() error { return l.session.check() }

// A Revocation is an operator's request to release a lock by a deadline.
type Revocation struct {
	// Reason is the explanation that the operator gave.
	Reason string
	// Deadline is when the lock is lost if it has not been released.
	Deadline time.Time
}

// Revoked returns a channel that is closed when the client learns that an operator has revoked the
// lock. The client learns this at its next renewal, which takes up to a third of the TTL. Finish
// the work and release the lock before the deadline that [Lock.Revocation] reports.
func (l *Lock) Revoked() <-chan struct{} { return l.session.revoked }

// Revocation returns the reason and the deadline of a revocation, or the zero value until the
// [Lock.Revoked] channel is closed. An operator can later move the deadline to an earlier time.
func (l *Lock) Revocation() Revocation {
	l.session.state.mu.Lock()
	defer l.session.state.mu.Unlock()
	return l.session.state.revocation
}

// Unlock releases the lock. Call it even if the lock has been lost. During an outage, Unlock waits
// for the TTL, but at least 10 s, and then fails with [ErrUnavailable].
//
// Unlock first completes the calls of [Lock.Save] that are waiting. If the newest one fails, Unlock
// still releases the lock, and returns that error.
//
// The error matches [ErrLost] if the lease had already ended, which means that another client may
// have held the lock in the meantime, or if the cluster no longer knows how the lease ended. After
// any other error, the lease ends no later than when its TTL expires.
func (l *Lock) Unlock() error { return l.release(noPeriod) }

// Complete releases the lock after a successful run of a job that must run only once per period. It
// is like [Lock.Unlock], except that no client can acquire the lock again until period has passed
// since the lock was granted. If the period is not between 1 ms and 366 days, or if a waiting save
// fails, Complete unlocks the lock without a period, and fails.
//
// If the job has failed, call Unlock instead, so that the job can be retried.
func (l *Lock) Complete(period time.Duration) error {
	if err := periodRange.check(period); err != nil {
		err = fmt.Errorf("lockring: complete %q: %w", l.session.state.label, err)
		return errors.Join(err, l.Unlock())
	}
	return l.release(period)
}

func (l *Lock) release(period time.Duration) error {
	l.cleanup.Stop()
	s := l.session
	isFirst := s.close(ErrUnlocked, period)
	err := context.Cause(s.held)
	if isFirst && err == ErrUnlocked {
		// This is the result if the cluster serves no request for too long before the release ends.
		err = ErrUnavailable
		if s.client.cluster.await(s.closing.done, max(s.ttl, retryTimeout)) {
			err = s.closing.err
		}
	} else if isFirst && s.client.active.Err() != nil {
		// Close no longer waits for this release, and the process is probably about to exit.
		s.client.cluster.await(s.closing.done, retryTimeout)
	}
	if err != nil {
		return fmt.Errorf("lockring: unlock %q: %w", s.state.label, err)
	}
	return nil
}
