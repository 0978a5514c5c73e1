package lockring

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"sync"
	"time"
)

// The most leases that the answer to the closing of a session lists.
const listedMax = 100

// A session holds the locks of one call, or waits for them.
//
// A session could hold the locks of many calls. But with one for each, goroutines exclude each
// other. And to undo all that a cancelled call has done, or will do when a delayed request arrives,
// it is enough to end the session. So it does no harm if the cluster runs a request twice.
type session struct {
	client *Client
	id     string
	settings
	// Done when the locks are lost or released. The cause says why, and never changes.
	held context.Context
	end  context.CancelCauseFunc
	// Closed when an operator has revoked a lease.
	revoked chan struct{}
	// Closed when the client has stopped trying to close the session, with this result.
	closed      chan struct{}
	closeResult error
	closing     sync.Once
	endLife     func() // removes the session from the life file

	mu     sync.Mutex
	fences map[string]uint64
	// When the session ends without another renewal. All times are by the clock of leases.
	expires time.Duration
	// When a lease ends in spite of renewals, and why.
	limit      time.Duration
	limitCause error
	revocation Revocation
	timer      *time.Timer // reports the loss
	isUsed     bool        // whether the program has got the locks
}

// open opens a session, and begins to renew it.
func (c *Client) open(ctx context.Context, settings settings) (*session, error) {
	var opened struct {
		Session     string
		ExpiresInMS int64 `json:"expires_in_ms"`
	}
	r := request{method: "POST", path: "/v1/sessions", answer: &opened, patience: patience}
	r.body = map[string]any{
		"owner":         cmp.Or(settings.member, c.config.Owner),
		"ttl_ms":        milliseconds(settings.ttl),
		"lock_delay_ms": milliseconds(settings.lockDelay),
	}
	if settings.waits {
		r.patience = c.cluster.longPatience()
	}
	if err := c.cluster.call(ctx, &r); err != nil {
		return nil, err
	}
	s := newSession(c, opened.Session, settings, deadline(r.sent, opened.ExpiresInMS))
	s.endLife = c.life.add(c.cluster.id(), s.id)
	c.mu.Lock()
	c.sessions[s] = struct{}{}
	c.mu.Unlock()
	if c.active.Err() != nil {
		// Close may have missed this session.
		s.close(ErrClosed, 0)
		return nil, ErrClosed
	}
	c.renewer.add(s, r.sent)
	return s, nil
}

func newSession(c *Client, id string, settings settings, expires time.Duration) *session {
	s := &session{
		client: c, id: id, settings: settings, expires: expires, limit: forever,
		revoked: make(chan struct{}), closed: make(chan struct{}), fences: make(map[string]uint64),
	}
	s.held, s.end = context.WithCancelCause(context.Background())
	s.timer = time.AfterFunc(forever, s.watch)
	if s.member == "" {
		s.watch()
	}
	return s
}

// check returns nil while the session and its leases certainly exist, and then the reason why not.
func (s *session) check() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.expire()
	return context.Cause(s.held)
}

// remaining returns for how long the session certainly exists.
func (s *session) remaining() time.Duration {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.held.Err() != nil {
		return 0
	}
	return max(s.expires-now(), 0)
}

// watch reports the loss when it is time.
func (s *session) watch() {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.setTimer()
}

// expire ends the session if its time is over. The caller holds the mutex.
func (s *session) expire() {
	if at := now(); s.limit <= min(at, s.expires) {
		s.end(s.limitCause)
	} else if s.expires <= at && s.member == "" {
		s.end(errExpired)
	}
}

// setTimer calls watch at the end of the session, or earlier. The caller holds the mutex.
func (s *session) setTimer() {
	if s.expire(); s.held.Err() == nil {
		s.timer.Reset(min(min(s.expires, s.limit)-now(), checkEvery))
	}
}

// shorten sets an end that no renewal postpones. The caller holds the mutex.
func (s *session) shorten(limit time.Duration, cause error) {
	if limit < s.limit {
		s.limit, s.limitCause = limit, cause
		s.setTimer()
	}
}

// leases returns the number of leases that the client knows of.
func (s *session) leases() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return len(s.fences)
}

// granted notes the answer to an acquire that was sent at this time. It does not extend the
// session, because only the answer to a renewal lists revoked leases.
func (s *session) granted(sent time.Duration, answer grant) {
	s.mu.Lock()
	defer s.mu.Unlock()
	for _, lease := range answer.Leases {
		s.fences[lease.Lock] = lease.Fence
	}
	if answer.HoldEndsInMS != nil {
		s.shorten(deadline(sent, *answer.HoldEndsInMS), errMaxHold)
	}
}

// renewed notes the answer to a renewal. When that was sent, the client knew of so many leases.
func (s *session) renewed(sent time.Duration, leases int, answer renewal) {
	s.mu.Lock()
	defer s.mu.Unlock()
	// If this ends the session, the answer is too late: the holder may have stopped its work.
	s.expire()
	// The answer to the acquire may still be on its way, so this also concerns unknown leases.
	for _, lease := range answer.Revoked {
		cause := fmt.Errorf("%w: an operator has revoked it: %s", ErrLost, lease.Reason)
		s.shorten(deadline(sent, lease.EndsInMS), cause)
		if s.revocation.Deadline.IsZero() {
			close(s.revoked)
		}
		s.revocation = Revocation{Reason: lease.Reason, Deadline: time.Now().Add(s.limit - now())}
	}
	switch {
	case answer.Cause != "":
		s.end(fmt.Errorf("%w: the session has ended: %s", ErrLost, answer.Cause))
	case answer.Leases != nil && *answer.Leases < leases:
		s.end(errBroken)
	default:
		s.expires = max(s.expires, deadline(sent, answer.ExpiresInMS))
	}
}

// close ends the session in the background, and with it all that it holds or waits for. With a
// period, its locks stay closed until that is over. It returns false if it was called before.
func (s *session) close(cause error, period time.Duration) (isFirst bool) {
	s.closing.Do(func() {
		isFirst = true
		s.mu.Lock()
		defer s.mu.Unlock()
		s.expire()
		s.end(cause)
		s.timer.Stop()
		fences, isLost := maps.Clone(s.fences), context.Cause(s.held) != cause
		if isLost {
			fences = nil
		}
		query := ""
		if isLost && s.isUsed {
			// Without this, the loss would count as a release, and skip the lock delay.
			query = "?expired=true"
		}
		go func() {
			s.closeResult = s.release(fences, period, query)
			s.endLife()
			s.client.mu.Lock()
			delete(s.client.sessions, s)
			s.client.mu.Unlock()
			close(s.closed)
		}()
	})
	return isFirst
}

// release closes the session at the cluster. It fails if one of these leases had ended before.
func (s *session) release(fences map[string]uint64, period time.Duration, query string) error {
	var result error
	call := func(method, path string, body, answer any) error {
		return s.client.cluster.call(s.client.releasing, &request{
			kind: kindRelease, method: method, path: path, body: body, answer: answer,
			patience: s.ttl + patience,
		})
	}
	if periodMS := milliseconds(period); periodMS > 0 {
		for name, fence := range fences {
			body := map[string]any{"session": s.id, "fence": fence, "once_per_ms": periodMS}
			result = cmp.Or(result, call("POST", lockPath(name)+"/release", body, nil))
		}
	}
	var ended struct {
		Released []any
		Replayed bool
	}
	err := call("DELETE", "/v1/sessions/"+s.id+query, nil, &ended)
	var refusal *Error
	switch {
	case period > 0:
		return result
	case errors.As(err, &refusal) && (refusal.Cause == "expired" || refusal.Cause == "closed"):
		// This has happened while the request was on its way, after the end of the work.
		return nil
	case err == nil && len(ended.Released) < min(len(fences), listedMax) && !ended.Replayed:
		return errBroken
	}
	return err
}
