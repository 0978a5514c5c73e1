package lockring

import (
	"cmp"
	"context"
	"crypto/rand"
	"encoding/hex"
	"errors"
	"fmt"
	"maps"
	"sync"
	"sync/atomic"
	"time"
)

// sessionIDBytes is the length of a session ID in hexadecimal digits.
const sessionIDBytes = 32

// noPeriod is the period of an ordinary release, after which the lock is free immediately.
const noPeriod time.Duration = 0

var errGrantedByRenewal = errors.New("a renewal has reported the grant")

// A session is the client's view of a cluster session, which holds or waits for the locks of one
// call.
//
// The cluster would allow many calls to share a session, but a session per call has two advantages.
// First, goroutines exclude each other like separate processes. Second, closing the session undoes
// everything that a canceled call has done, including the effect of a delayed request that arrives
// later, so it is harmless if the cluster executes a request twice.
//
// The fields are grouped by how they are synchronized.
type session struct {
	// These fields are set before the session is shared, and are read without locking.
	client *Client
	id     string
	settings

	// Whether a response has shown that the session was opened.
	isOpen atomic.Bool
	// Whether the session may exist in the cluster, and must therefore be closed.
	mayExist atomic.Bool

	sessionSignals
	closing sessionClosing
	state   sessionState
}

// A sessionKind is the purpose of a session.
type sessionKind int

const (
	// lockSession is lost as soon as its local deadline passes.
	lockSession sessionKind = iota
	// campaignSession is like lockSession, but an operator cannot cancel the call that uses it.
	campaignSession
	// memberSession belongs to a ring member. It remains usable after its local deadline, because a
	// later successful renewal proves that no other member has taken over the slots.
	memberSession
)

// sessionSignals notifies other goroutines of events. The fields never change.
type sessionSignals struct {
	// held is canceled when the locks are lost or released. Its cause is the reason, and never
	// changes.
	held    context.Context
	endHeld context.CancelCauseFunc
	// live is canceled together with held, except that a release first completes the writes of
	// checkpoints. The session is renewed until then.
	live    context.Context
	endLive context.CancelCauseFunc
	// Closed when an operator has revoked a lease.
	revoked chan struct{}
}

// sessionClosing tracks the closing of a session, which starts at most once.
type sessionClosing struct {
	once sync.Once
	// Closed when the client has stopped trying to close the session.
	done chan struct{}
	// The result of closing the session. It must not be read before done is closed.
	err error
}

// sessionState contains the fields that mu protects. Some readers of label and
// removeFromLivenessFile do not lock mu, because they run after the last write.
type sessionState struct {
	mu     sync.Mutex
	fences map[string]uint64
	// The indexes of the leases that have exactly one permit.
	indexes map[string]int
	// The checkpoints that a grant has included or that the holder has written, or nil.
	checkpoints map[string]*checkpoint
	// Whether a release with a checkpoint is in progress.
	hasLastWrite bool
	// The lock that a request is waiting for, if any, and the function that cancels that request.
	// For LockAny, this is the first lock of the list.
	awaited string
	endWait context.CancelCauseFunc
	// The local deadline: when the session expires unless it is renewed. This and hardDeadline are
	// values of now().
	expires time.Duration
	// When a lease ends regardless of renewals, because of MaxHold or a revocation, and the error
	// to report at that time.
	hardDeadline      time.Duration
	hardDeadlineCause error
	revocation        Revocation
	timer             *time.Timer // calls onTimer to detect the expiry
	label             string      // the lock names for messages; empty until a Lock is returned
	isClosing         bool        // whether close has been called

	removeFromLivenessFile func()
}

// sessionRequest contains the settings of a new session in a request.
type sessionRequest struct {
	Owner       string `json:"owner"`
	TTLMS       int64  `json:"ttl_ms"`
	LockDelayMS int64  `json:"lock_delay_ms,omitempty"`
}

func (s *settings) sessionRequest() *sessionRequest {
	return &sessionRequest{s.owner, milliseconds(s.ttl), milliseconds(s.lockDelay)}
}

// openSession opens a session without a lock, and starts renewing it.
func (c *Client) openSession(ctx context.Context, settings settings) (*session, error) {
	var opened struct {
		Session     string
		ExpiresInMS int64 `json:"expires_in_ms"`
	}
	body := settings.sessionRequest()
	r := request{method: "POST", path: "/v1/sessions", body: body, result: &opened}
	settings.limitRetries(&r)
	if err := c.cluster.call(ctx, &r); err != nil {
		return nil, err
	}

	s := c.addSession(opened.Session, settings)
	s.start(r.sent, opened.ExpiresInMS)
	if s.held.Err() != nil {
		s.close(ErrClosed, noPeriod)
		return nil, ErrClosed
	}
	return s, nil
}

func newSessionID() string {
	var id [sessionIDBytes / 2]byte
	rand.Read(id[:])
	return hex.EncodeToString(id[:])
}

// addSession returns a session that has not started yet. The caller must close it.
func (c *Client) addSession(id string, settings settings) *session {
	s := newSession(c, id, settings, forever)
	c.mu.Lock()
	defer c.mu.Unlock()
	c.sessions[s] = struct{}{}
	if c.active.Err() != nil {
		// A concurrent Close may have listed the sessions before this one was added.
		s.end(ErrClosed)
	}
	return s
}

func newSession(c *Client, id string, settings settings, expires time.Duration) *session {
	s := &session{
		client:         c,
		id:             id,
		settings:       settings,
		sessionSignals: sessionSignals{revoked: make(chan struct{})},
		closing:        sessionClosing{done: make(chan struct{})},
		state: sessionState{
			fences:       make(map[string]uint64),
			indexes:      make(map[string]int),
			expires:      expires,
			hardDeadline: forever,
		},
	}
	s.held, s.endHeld = context.WithCancelCause(context.Background())
	s.live, s.endLive = context.WithCancelCause(context.Background())
	s.state.timer = time.AfterFunc(forever, s.onTimer)
	return s
}

// start starts renewing the session, which a request has opened that was sent at the given time.
func (s *session) start(sent time.Duration, expiresInMS int64) {
	c := s.client
	remove := c.liveness.add(c.cluster.id(), s.id)
	s.state.mu.Lock()
	s.state.removeFromLivenessFile = remove
	s.state.expires = localDeadline(sent, expiresInMS)
	if s.kind != memberSession {
		s.setTimer()
	}
	s.state.mu.Unlock()

	s.mayExist.Store(true)
	s.isOpen.Store(true)
	// Part of the TTL has passed if the request has waited or was retried.
	c.renewer.add(s, sent-max(s.ttl-time.Duration(expiresInMS)*time.Millisecond, 0))
}

// check returns nil while the session and its leases are guaranteed to exist. After that, it
// returns the reason why they ended.
func (s *session) check() error {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	s.endIfExpired()
	return context.Cause(s.held)
}

// remaining returns how much longer the session is guaranteed to exist without another renewal.
func (s *session) remaining() time.Duration {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	if s.held.Err() != nil {
		return 0
	}
	return max(s.state.expires-now(), 0)
}

// onTimer ends the session if a deadline has passed, and otherwise resets the timer.
func (s *session) onTimer() {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	s.setTimer()
}

// end makes the leases invalid, and stops their renewals and writes.
func (s *session) end(cause error) {
	s.endHeld(cause)
	s.endLive(cause)
}

// lose ends the session because of a deadline or a renewal. Once a release has been called, neither
// is a loss, because only the response to the release decides. s.state.mu must be held.
func (s *session) lose(cause error) {
	if s.state.hasLastWrite {
		s.endHeld(ErrUnlocked)
	} else if s.held.Err() == nil {
		s.end(cause)
	}
}

// endIfExpired cancels s.held if the local deadline or the hard deadline has passed. s.state.mu
// must be held.
func (s *session) endIfExpired() {
	if at := now(); s.state.hardDeadline <= min(at, s.state.expires) {
		s.lose(s.state.hardDeadlineCause)
	} else if s.state.expires <= at && s.kind != memberSession {
		s.lose(errExpired)
	}
}

// setTimer checks the deadlines, and schedules onTimer for the nearest deadline or after
// clockCheckInterval, whichever comes first. s.state.mu must be held.
func (s *session) setTimer() {
	s.endIfExpired()
	if s.held.Err() == nil {
		deadline := min(s.state.expires, s.state.hardDeadline)
		s.state.timer.Reset(min(deadline-now(), clockCheckInterval))
	}
}

// shorten moves the hard deadline, which renewals do not extend, to the given time if that is
// earlier. s.state.mu must be held.
func (s *session) shorten(deadline time.Duration, cause error) {
	if deadline < s.state.hardDeadline {
		s.state.hardDeadline = deadline
		s.state.hardDeadlineCause = cause
		s.setTimer()
	}
}

// leaseCheck returns the leases that the next renewal looks up.
func (s *session) leaseCheck() leaseCheck {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	check := leaseCheck{Awaited: s.state.awaited}
	if s.isAny {
		check = leaseCheck{AwaitsAny: s.state.awaited != ""}
	}
	for name, fence := range s.state.fences {
		check.Held = append(check.Held, heldLease{name, fence})
	}
	return check
}

// awaitGrant makes renewals look up the named lock until stop is called. If a renewal reports the
// grant, it records the lease and cancels the returned context with errGrantedByRenewal.
func (s *session) awaitGrant(ctx context.Context, name string) (_ context.Context, stop func()) {
	ctx, cancel := context.WithCancelCause(ctx)
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	s.state.awaited, s.state.endWait = name, cancel
	return ctx, func() {
		cancel(nil)
		s.state.mu.Lock()
		defer s.state.mu.Unlock()
		s.state.awaited, s.state.endWait = "", nil
	}
}

// granted records the response to an acquire request that was sent at the given time. It does not
// extend the local deadline, because only the response to a renewal reports revocations.
func (s *session) granted(sent time.Duration, response grant) {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	s.addLeases(sent, response)
}

// addLeases implements granted. s.state.mu must be held.
func (s *session) addLeases(sent time.Duration, response grant) {
	for _, lease := range response.Leases {
		s.state.fences[lease.Lock] = lease.Fence
		if lease.Index != nil {
			s.state.indexes[lease.Lock] = *lease.Index
		}
		if lease.CheckpointVersion != 0 {
			s.addCheckpoint(lease.Lock, lease.Checkpoint, lease.CheckpointVersion)
		}
	}
	if response.HoldEndsInMS != nil {
		s.shorten(localDeadline(sent, *response.HoldEndsInMS), errMaxHold)
	}
}

// renewed applies the response to a renewal that was sent at the given time.
func (s *session) renewed(sent time.Duration, response renewal) {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()

	// Check the deadline first. A late response must not revive an expired session, because the
	// holder may already have stopped its work.
	s.endIfExpired()
	if s.held.Err() != nil {
		return
	}

	// Apply revocations even for leases that the client does not know yet, because the response to
	// the acquire request may still be in flight.
	for _, lease := range response.Revoked {
		cause := fmt.Errorf("%w: the lease was revoked: %s", ErrLost, lease.Reason)
		s.shorten(localDeadline(sent, lease.EndsInMS), cause)
		if s.state.revocation.Deadline.IsZero() {
			close(s.revoked)
		}
		s.state.revocation = Revocation{
			Reason:   lease.Reason,
			Deadline: time.Now().Add(s.state.hardDeadline - now()),
		}
	}

	switch {
	case response.Cause == errEndedByOperator.Cause:
		s.lose(fmt.Errorf("%w: %w", ErrLost, errEndedByOperator))
	case response.Cause != "":
		s.lose(fmt.Errorf("%w: the session ended: %s", ErrLost, response.Cause))
	case len(response.Missing) > 0 && !s.state.hasLastWrite:
		s.lose(errBroken)
	default:
		s.state.expires = max(s.state.expires, localDeadline(sent, response.ExpiresInMS))
		it := response.Granted
		if it != nil && s.state.awaited != "" && (s.isAny || it.Lock == s.state.awaited) {
			s.addLeases(sent, grant{Leases: []lease{it.lease}, HoldEndsInMS: it.HoldEndsInMS})
			s.state.endWait(errGrantedByRenewal)
		}
	}
}

// loseIfHeld ends s.held because the client is closing. It reports whether the application has a
// Lock that it has not unlocked. The holder may then still be working, so the session must stay in
// the cluster.
func (s *session) loseIfHeld() bool {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	s.endIfExpired()
	if s.state.label == "" || s.state.isClosing || s.state.hasLastWrite {
		s.endHeld(ErrClosed)
		return false
	}
	s.end(errLostByClose)
	return true
}

// close asynchronously completes the saves that are waiting, and then releases the session's locks
// and cancels its queued requests. If period > 0 and the saves succeed, the locks cannot be
// acquired again until period has passed since they were granted (once_per_ms). close is
// idempotent; it reports whether this was the first call.
func (s *session) close(cause error, period time.Duration) (isFirst bool) {
	s.closing.once.Do(func() {
		isFirst = true
		s.state.mu.Lock()
		defer s.state.mu.Unlock()
		s.state.isClosing = true
		s.endIfExpired()
		s.endHeld(cause)
		s.state.timer.Stop()

		fences := maps.Clone(s.state.fences)
		saves := s.waitingSaves()
		// s.held keeps its first cause, so a different cause means that the session had already
		// ended.
		isLost := context.Cause(s.held) != cause
		query := ""
		if isLost && s.state.label != "" {
			// Without this parameter, the cluster would treat the loss as a normal release and skip
			// the lock delay.
			query = "?gave_up=true"
		}

		go func() {
			err := saves.await(context.Background())
			s.endLive(cause)
			// Deleting the session also releases its locks, but cannot start a period.
			if period > 0 && !isLost && err == nil {
				err = s.complete(fences, period)
				_ = s.delete(query) // The result of the release is the one to report.
			} else if s.mayExist.Load() {
				err = errors.Join(err, s.delete(query))
			}
			s.closing.err = err
			if s.isOpen.Load() {
				s.state.removeFromLivenessFile()
			}

			s.client.mu.Lock()
			delete(s.client.sessions, s)
			s.client.mu.Unlock()
			close(s.closing.done)
		}()
	})
	return isFirst
}

// complete releases the given leases with a period. It returns an error if a lease or the session
// had already ended, because the period has then not started.
func (s *session) complete(fences map[string]uint64, period time.Duration) (result error) {
	for name, fence := range fences {
		body := map[string]any{"session": s.id, "fence": fence, "once_per_ms": milliseconds(period)}
		result = cmp.Or(result, s.sendRelease("POST", lockPath(name)+"/release", body, nil))
	}
	return result
}

// delete closes the session in the cluster. The error matches ErrLost unless the cluster confirms
// that no lease was taken away. A session that has expired or was closed is no loss: its leases
// were valid when the release was called, and the protected work had finished by then.
func (s *session) delete(query string) error {
	var closed struct {
		BrokenFence *uint64 `json:"broken_fence"`
	}
	err := s.sendRelease("DELETE", "/v1/sessions/"+s.id+query, nil, &closed)
	refusal, isRefusal := err.(*Error)
	switch {
	case closed.BrokenFence != nil, isRefusal && refusal.isBroken:
		return errBroken
	case hasCode(err, "session_gone") && (refusal.Cause == "expired" || refusal.Cause == "closed"):
		return nil
	}
	return err
}

func (s *session) sendRelease(method, path string, body, result any) error {
	return s.client.cluster.call(context.Background(), &request{
		method: method, path: path, body: body, result: result, retryTimeout: s.ttl + retryTimeout,
	})
}
