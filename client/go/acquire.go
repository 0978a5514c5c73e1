package lockring

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net/url"
	"slices"
	"sync"
	"time"
	"unicode/utf8"
)

const (
	// waitMax is the longest wait time that the cluster accepts. A call that waits longer sends a
	// new request.
	waitMax = 24 * time.Hour
	// pollIntervalMin prevents a busy loop with a node that is shutting down, which responds
	// immediately that a request is still queued.
	pollIntervalMin = 50 * time.Millisecond
	// recheckInterval is how often a call without a connection asks whether it is still queued.
	// Renewals do not report a lease that has started and ended between two of them.
	recheckInterval = 25 * time.Second
	// sessionsPerTryMax is how many sessions a non-waiting call opens before it fails, if each
	// session is lost before the lock is granted.
	sessionsPerTryMax = 3
	// A call with a deadline leaves the lock's queue early, by min(timeLeft/marginDivisor,
	// marginMax). For example, a call with 4 s left leaves after 3 s. The reason is that the
	// cluster grants a lock to the oldest waiter. Under contention, that waiter would often be
	// about to time out, and most grants would be wasted.
	marginDivisor = 4
	marginMax     = 2 * time.Second
	// The hold time is refreshed if the grant took at least hold/holdRefreshDivisor to arrive.
	holdRefreshDivisor = 100
	// A call that has waited this long for a lock logs the lock's holders.
	logHoldersAfter = 30 * time.Second

	acquireAnyPath = "/v1/acquire-any"
	anyLocksMax    = 128
)

// waitPermits is a process-wide semaphore that limits queued requests, which use one connection
// each, to half of the file descriptor limit. The other half is left for renewals and for the
// application.
var waitPermits = sync.OnceValue(func() chan struct{} {
	return make(chan struct{}, descriptorsMax()/2)
})

// An Option configures how a lock is acquired and held.
type Option func(*settings)

type settings struct {
	kind                    sessionKind
	owner                   string // Config.Owner, or the name of a ring member
	ttl, lockDelay, maxHold time.Duration
	hasMaxHold              bool
	mode                    any // the request's JSON "mode" field; nil for an exclusive lock
	value                   string
	waits                   bool // false for TryLock, TryLockAll and TryLockAny
	isAny                   bool // true for LockAny and TryLockAny
	// waitDeadline is when a waiting call leaves the lock's queue. Like the deadline of a context,
	// it uses the clock of package time.
	waitDeadline time.Time
	// spent is how much of the retry timeout a non-waiting call has used. All requests of the call
	// share it.
	spent *time.Duration
}

func (s *settings) checkDurations() error {
	err := cmp.Or(ttlRange.check(s.ttl), lockDelayRange.check(s.lockDelay))
	if err == nil && s.hasMaxHold {
		return maxHoldRange.check(s.maxHold)
	}
	return err
}

// limitRetries sets the retry timeout of r. A waiting call retries until its context is done, while
// the requests of a non-waiting call share one retryTimeout.
func (s *settings) limitRetries(r *request) {
	if s.waits {
		r.retryTimeout = forever
		return
	}
	r.retryTimeout = retryTimeout
	r.spent = s.spent
}

// waitLeft returns how much longer the call may wait in a lock's queue.
func (s *settings) waitLeft() time.Duration {
	if !s.waits {
		return 0
	}
	return max(time.Until(s.waitDeadline), 0)
}

// queueDeadline returns when a call should leave the lock's queue. This is early enough that a
// last-moment grant still arrives before the deadline of ctx.
func queueDeadline(ctx context.Context) time.Time {
	left := forever
	if deadline, hasDeadline := ctx.Deadline(); hasDeadline {
		left = min(time.Until(deadline), forever)
	}
	return time.Now().Add(left - min(left/marginDivisor, marginMax))
}

// Shared acquires the lock in shared mode, which is the read side of a read-write lock. Multiple
// clients can hold a lock in shared mode at the same time, but not while a client holds it
// exclusively.
func Shared() Option {
	return func(s *settings) { s.mode = "shared" }
}

// Permits treats the lock as a semaphore. For example, Permits(2, 10) acquires 2 of 10 permits. If
// the request and the current holders specify different totals, the lowest total applies.
func Permits(count, total int) Option {
	return func(s *settings) { s.mode = map[string]int{"permits": count, "of": total} }
}

// Value attaches a string of up to 1 KiB to the lease, such as the holder's address. Other clients
// can read the string with [Client.Holders].
func Value(text string) Option {
	return func(s *settings) { s.value = text }
}

// TTL overrides [Config.TTL] for this lock.
func TTL(ttl time.Duration) Option {
	return func(s *settings) { s.ttl = ttl }
}

// LockDelay makes the lock unavailable for the given time, up to one minute, if the lock is lost
// rather than released. The delay gives the former holder's in-flight writes time to complete. Use
// it if the protected resource cannot check fencing tokens.
func LockDelay(delay time.Duration) Option {
	return func(s *settings) { s.lockDelay = delay }
}

// MaxHold limits how long the lock can be held after it is granted, even if the client keeps
// renewing it. This prevents a holder that hangs from keeping the lock forever. The limit must be
// between 1 ms and 30 days.
func MaxHold(limit time.Duration) Option {
	return func(s *settings) { s.maxHold, s.hasMaxHold = limit, true }
}

// Lock acquires the named lock, waiting until the lock is granted or ctx is done. The context
// applies only to the wait: canceling it later does not release the lock. Locks are exclusive by
// default, and are not reentrant.
//
// If ctx has a deadline, Lock leaves the lock's queue early, so that the lock is not granted to a
// caller that is about to time out. The margin is a quarter of the available time, up to 2 s. Lock
// still returns at the deadline, or up to 1 s later if the cluster is unresponsive, with an error
// that matches [context.DeadlineExceeded]. If the cluster has responded that the lock was not free,
// the error also matches [ErrHeld]. Otherwise the cluster may be unavailable.
//
// Callers acquire the lock in the order in which their requests reach the cluster. Lock keeps
// waiting during an outage of any length, but it fails in these cases:
//   - With [ErrUnavailable] after 10 s, if ctx has no deadline and no node has ever responded to
//     this client.
//   - With [ErrOtherCluster], if the cluster has been recreated.
//   - With an [Error] whose Cause is "ended_by_operator", if an operator terminates the call's
//     session.
//
// Each waiting call uses one connection. Once these connections take up half of the process's open
// file limit, additional calls keep their places in the queue, but may learn of their grants only
// from the next renewal.
func (c *Client) Lock(ctx context.Context, name string, options ...Option) (*Lock, error) {
	return c.LockAll(ctx, []string{name}, options...)
}

// TryLock acquires the named lock without waiting. If the lock is not free, the error matches
// [ErrHeld]. During an outage, or while a quota is exhausted, TryLock retries for 10 s and then
// fails with [ErrUnavailable].
func (c *Client) TryLock(ctx context.Context, name string, options ...Option) (*Lock, error) {
	return c.TryLockAll(ctx, []string{name}, options...)
}

// LockAll is like [Client.Lock], but acquires between 1 and 128 locks. The locks are released
// together, and if one of them is lost, all are treated as lost. The options apply to each lock.
// Duplicate names are merged, except with [Permits], where they are an error.
//
// If the locks are not all free, LockAll acquires them one at a time in name order, so two calls
// cannot deadlock each other. [MaxHold] then counts from the first grant.
func (c *Client) LockAll(ctx context.Context, names []string, options ...Option) (*Lock, error) {
	return c.lock(ctx, names, settings{waits: true}, options)
}

// TryLockAll is like [Client.LockAll], but does not wait. Unless all of the locks are free, the
// error matches [ErrHeld].
func (c *Client) TryLockAll(ctx context.Context, names []string, options ...Option) (*Lock, error) {
	return c.lock(ctx, names, settings{spent: new(time.Duration)}, options)
}

// LockAny is like [Client.Lock], but acquires exactly one of up to 128 locks, exclusively. The
// caller gets the first lock in names that is free, or else waits for all of them and gets the
// first that becomes free. [Lock.Name] returns that lock.
func (c *Client) LockAny(ctx context.Context, names []string, options ...Option) (*Lock, error) {
	return c.lock(ctx, names, settings{waits: true, isAny: true}, options)
}

// TryLockAny is like [Client.LockAny], but does not wait. If none of the locks is free, the error
// matches [ErrHeld].
func (c *Client) TryLockAny(ctx context.Context, names []string, options ...Option) (*Lock, error) {
	return c.lock(ctx, names, settings{spent: new(time.Duration), isAny: true}, options)
}

// distinct returns names without their later duplicates.
func distinct(names []string) []string {
	seen := make(map[string]bool)
	return slices.DeleteFunc(slices.Clone(names), func(name string) bool {
		isDuplicate := seen[name]
		seen[name] = true
		return isDuplicate
	})
}

// lock implements all methods that acquire locks.
func (c *Client) lock(
	ctx context.Context, names []string, settings settings, options []Option,
) (*Lock, error) {
	ordered := slices.Compact(slices.Sorted(slices.Values(names)))
	isInvalid := func(name string) bool { return name == "" || !utf8.ValidString(name) }
	if len(names) == 0 || slices.ContainsFunc(names, isInvalid) {
		return nil, fmt.Errorf("lockring: lock names must be non-empty UTF-8, got %q", names)
	}

	settings.owner = c.config.Owner
	settings.ttl = c.config.TTL
	for _, option := range options {
		option(&settings)
	}
	if err := settings.checkDurations(); err != nil {
		return nil, fmt.Errorf("lockring: lock %q: %w", label(names), err)
	}
	if _, hasPermits := settings.mode.(map[string]int); hasPermits && len(ordered) < len(names) {
		return nil, fmt.Errorf("lockring: a semaphore must not be listed twice, got %q; "+
			"pass the number of permits to Permits instead", names)
	}
	if settings.isAny {
		if settings.mode != nil {
			return nil, errors.New("lockring: LockAny is exclusive; remove Shared and Permits")
		}
		if ordered = distinct(names); len(ordered) > anyLocksMax {
			return nil, fmt.Errorf("lockring: LockAny accepts at most %d locks, got %d",
				anyLocksMax, len(ordered))
		}
	}

	ctx, cancel := mergeCancel(ctx, c.active)
	defer cancel()
	settings.waitDeadline = queueDeadline(ctx)
	s, err := c.acquire(ctx, ordered, settings)
	if settings.waits && errors.Is(err, ErrHeld) {
		// The call has left the queue shortly before its deadline. Wait for the deadline anyway,
		// because a caller that loops until ctx is done would otherwise rejoin the queue.
		refused := time.Now()
		<-ctx.Done()
		if refusal := new(Error); errors.As(err, &refusal) {
			refusal.RetryAfterMS = max(refusal.RetryAfterMS-time.Since(refused).Milliseconds(), 0)
		}
		err = fmt.Errorf("%w: %w", context.Cause(ctx), err)
	}

	// A context can have a custom cause, as with context.WithTimeoutCause. Make sure that the error
	// of a timeout matches context.DeadlineExceeded in that case too.
	if errors.Is(ctx.Err(), context.DeadlineExceeded) && errors.Is(err, context.Cause(ctx)) &&
		!errors.Is(err, context.DeadlineExceeded) {
		err = fmt.Errorf("%w: %w", context.DeadlineExceeded, err)
	}
	if err != nil {
		return nil, fmt.Errorf("lockring: lock %q: %w", label(names), err)
	}
	return newLock(s, names)
}

// acquire returns a session that holds the locks. If a session is lost before the locks are
// granted, for example during an outage, acquire starts over with a new session: a late response
// for the old session could report a lease that has already ended.
func (c *Client) acquire(ctx context.Context, names []string, settings settings) (*session, error) {
	if ctx.Err() != nil {
		return nil, context.Cause(ctx)
	}

	c.awaitDeathReports(ctx)

	var delay backoff
	hasOutlastedHold := false
	for attempt := 1; ; attempt++ {
		s := c.addSession(newSessionID(), settings)
		err := s.acquireOrClose(ctx, names)
		if !errors.Is(err, ErrLost) || s.isCancelled(err) {
			return s, err
		}

		// With multiple locks, the hold time can also run out during the wait for a later one.
		isSingle := settings.isAny || len(names) == 1
		hasEnded := errors.Is(err, errMaxHold) || hasCode(err, "lease_ended")
		if settings.hasMaxHold && isSingle && hasEnded {
			if hasOutlastedHold {
				return nil, fmt.Errorf("the lease ended twice before its grant arrived; the "+
					"maximum hold time of %v is too short, so increase MaxHold", settings.maxHold)
			}
			hasOutlastedHold = true
		}
		if !settings.waits && attempt == sessionsPerTryMax {
			return nil, fmt.Errorf("%w; %v", ErrUnavailable, err)
		}
		if err := s.closeAndCheckCancelled(ctx); err != nil {
			return nil, err
		}
		delay.sleep(ctx)
	}
}

// isCancelled reports whether an acquisition failed because an operator terminated its session to
// cancel the wait. This does not apply to campaigns.
func (s *session) isCancelled(err error) bool {
	if s.kind == campaignSession {
		return false
	}
	var refusal *Error
	return errors.As(err, &refusal) && refusal.Cause == errEndedByOperator.Cause
}

// closeAndCheckCancelled closes the lost session of a waiting call before the call starts over, and
// returns an error if the response shows that an operator terminated the session. The client may
// have missed the termination while it was paused or partitioned.
func (s *session) closeAndCheckCancelled(ctx context.Context) error {
	if !s.waits || s.kind == campaignSession {
		return nil
	}
	r := request{method: "DELETE", path: "/v1/sessions/" + s.id}
	s.limitRetries(&r)
	err := s.client.cluster.call(ctx, &r)
	if s.isCancelled(err) || !isFinal(err) {
		return err
	}
	return nil
}

// acquireOrClose acquires the named locks in this session, and closes the session if that fails.
func (s *session) acquireOrClose(ctx context.Context, names []string) error {
	err := s.acquireAll(ctx, names)
	if err == nil {
		return nil
	}
	// The cluster may have granted a lock in the meantime, and closing the session releases it.
	// Wait briefly for the close, because the process may exit as soon as this call returns.
	s.close(ErrUnlocked, noPeriod)
	if errors.Is(err, ErrUnavailable) || errors.Is(err, errExpired) {
		return err // The cluster is unavailable, so waiting would be pointless.
	}
	select {
	case <-s.closing.done:
	case <-time.After(time.Second):
	}
	return err
}

type lease struct {
	Lock              string
	Fence             uint64
	Index             *int // if the lease has exactly one permit
	Checkpoint        *string
	CheckpointVersion uint64 `json:"checkpoint_version"`
}

type acquireRequest struct {
	Session   string          `json:"session"`
	Open      *sessionRequest `json:"open,omitempty"`
	Locks     any             `json:"locks,omitempty"`
	Mode      any             `json:"mode,omitempty"`
	Value     string          `json:"value,omitempty"`
	WaitMS    int64           `json:"wait_ms,omitempty"`
	MaxHoldMS int64           `json:"max_hold_ms,omitempty"`
}

// A grant is the response to an acquire request. Only Opened is set while the request is queued.
type grant struct {
	lease                // in the response for a single lock
	Leases       []lease // in the response for multiple locks
	HoldEndsInMS *int64  `json:"hold_ends_in_ms"`
	Opened       struct {
		ExpiresInMS int64 `json:"expires_in_ms"`
	}
}

// acquireAll acquires the named locks in this session. It returns an ErrLost if the session or one
// of its leases ends first.
func (s *session) acquireAll(ctx context.Context, names []string) error {
	ctx, cancel := mergeCancel(ctx, s.held)
	defer cancel()
	if s.isAny {
		return s.acquireOne(ctx, acquireAnyPath, names[0], acquireRequest{Locks: names})
	}
	// POST /v1/acquire takes all locks in one request, but it cannot wait or set a value.
	if len(names) > 1 && s.value == "" {
		var locks []any
		for _, name := range names {
			locks = append(locks, map[string]any{"lock": name, "mode": s.mode})
		}
		err := s.request(ctx, "/v1/acquire", "", acquireRequest{Locks: locks})
		if !s.shouldWait(err) {
			return err
		}
	}
	for _, name := range names {
		err := s.acquireOne(ctx, lockPath(name)+"/acquire", name, acquireRequest{Mode: s.mode})
		if err != nil {
			return err
		}
	}
	return nil
}

// shouldWait reports whether err means that a lock is not free and the call still has time to wait.
func (s *session) shouldWait(err error) bool {
	return errors.Is(err, ErrHeld) && s.waitLeft() > 0
}

// acquireOne acquires one lock in this session, and waits for the lock if the call has time left.
// The cluster ends a wait after waitMax, so this can take multiple requests.
func (s *session) acquireOne(ctx context.Context, path, name string, body acquireRequest) error {
	for delay := backoff(0); ; delay.sleep(ctx) {
		body.Value, body.WaitMS = s.value, milliseconds(min(s.waitLeft(), waitMax))
		if err := s.request(ctx, path, name, body); !s.shouldWait(err) {
			return err
		}
	}
}

// request sends an acquire request, which also opens the session if that is not open yet, and
// records the grant. name is the first lock for LockAny, and empty for POST /v1/acquire.
func (s *session) request(ctx context.Context, path, name string, body acquireRequest) (err error) {
	c := s.client
	var response grant
	r := request{method: "POST", path: path, body: &body, result: &response}
	s.limitRetries(&r)
	body.Session, body.MaxHoldMS = s.id, milliseconds(s.maxHold)
	hasPermit := false
	if body.WaitMS > 0 {
		r.kind = kindJoin
		// Take the permit early, because later requests may be confirmed before this one.
		select {
		case waitPermits() <- struct{}{}:
			hasPermit = true
			defer func() { <-waitPermits() }()
		default:
		}
	}
	if !s.isOpen.Load() {
		body.Open = s.sessionRequest()
		defer func() {
			leftNothing := hasCode(err, "held", "delayed", "wait_timeout", "session_gone")
			s.mayExist.Store(r.doubts > 0 && !leftNothing)
		}()
	}

	err = c.cluster.call(ctx, &r)
	if body.Open != nil && (err == nil || err == errQueued) {
		s.start(r.sent, response.Opened.ExpiresInMS)
	}
	if err == errQueued {
		if err = s.waitInQueue(ctx, &r, name, hasPermit); errors.Is(err, errGrantedByRenewal) {
			return s.check()
		}
	}
	if err == nil && response.HoldEndsInMS != nil {
		err = s.refreshHold(ctx, &r, &response)
	}
	if err != nil {
		return err
	}

	if name != "" {
		response.Leases = []lease{response.lease}
	}
	s.granted(r.sent, response)
	return s.check()
}

// refreshHold resends the granted request r if the grant was slow to arrive, and updates r.sent and
// the hold time in response. The client counts the hold time from when it sent the request, so time
// spent waiting would shorten the lease locally. With the same idempotency key, the cluster
// responds immediately with the time that remains. The first grant stays in effect unless the
// cluster responds that the lease has ended.
func (s *session) refreshHold(ctx context.Context, r *request, response *grant) error {
	hold := time.Duration(*response.HoldEndsInMS) * time.Millisecond
	if now()-r.sent < hold/holdRefreshDivisor {
		return nil
	}

	var refreshed grant
	again := *r
	again.kind, again.result, again.retryTimeout = kindPlain, &refreshed, retryTimeout
	err := s.client.cluster.call(ctx, &again)
	if err == nil {
		r.sent, response.HoldEndsInMS = again.sent, refreshed.HoldEndsInMS
	} else if hasCode(err, "lease_ended", "session_gone") {
		return err
	}
	return nil
}

// waitInQueue resends a request that has joined the queue of a lock, until it has a result.
func (s *session) waitInQueue(ctx context.Context, r *request, name string, hasPermit bool) error {
	c := s.client
	// The request may get stuck at a frozen node, which the health probes cannot detect behind a
	// load balancer, or get no permit. A renewal then reports the grant.
	ctx, stop := s.awaitGrant(ctx, name)
	defer stop()

	// Log the holders after a long wait, which helps to diagnose deadlocks between clients.
	logHolders := time.AfterFunc(logHoldersAfter, func() {
		holders, err := c.Holders(ctx, name)
		c.cluster.log().Info("lockring: still waiting for the lock",
			"lock", name, "holders", holders, "error", err)
	})
	defer logHolders.Stop()

	if !hasPermit {
		if err := s.awaitPermit(ctx, r); err != errQueued {
			return err
		}
	}

	r.kind = kindWait
	for {
		started := now()
		if err := c.cluster.call(ctx, r); err != errQueued {
			return err
		}
		sleep(ctx, started+pollIntervalMin-now())
	}
}

// awaitPermit returns errQueued when r may use a connection until ctx is done, or else r's result.
func (s *session) awaitPermit(ctx context.Context, r *request) error {
	// This goroutine keeps the call's place in the queue for permits during the rechecks.
	ready := make(chan struct{})
	timedOut := time.After(s.waitLeft())
	go func() {
		select {
		case waitPermits() <- struct{}{}:
			context.AfterFunc(ctx, func() { <-waitPermits() })
		case <-timedOut: // The node now responds immediately.
		case <-ctx.Done():
		}
		close(ready)
	}()
	for {
		select {
		case <-ready:
			return errQueued
		case <-time.After(recheckInterval):
			if err := s.client.cluster.call(ctx, r); err != errQueued {
				return err
			}
		}
	}
}

func lockPath(name string) string { return "/v1/locks/" + url.PathEscape(name) }
