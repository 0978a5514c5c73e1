package lockring

import (
	"slices"
	"time"
)

// sessionIdleTimeout is how long a session stays in the idle pool before it is closed.
const sessionIdleTimeout = time.Second

// A poolKey contains the settings that are fixed when a session is opened, and that must therefore
// match for a call to reuse the session. The owner is omitted because all pooled sessions of a
// client have the same owner.
type poolKey struct{ ttl, lockDelay time.Duration }

// keepIdle puts a session that holds no leases into the idle pool. Reusing the session saves the
// next call one Raft commit. keepIdle returns false if the client is closed.
//
// The pool gets a new session struct with the same ID. The previous Lock and any in-flight renewals
// refer only to the old struct, so they cannot affect the next call. Idle sessions are not renewed.
func (c *Client) keepIdle(old *session) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.active.Err() != nil {
		return false
	}

	old.state.mu.Lock()
	s := newSession(c, old.id, old.settings, old.state.expires)
	s.released = old.released
	for _, fence := range old.state.fences {
		s.released = max(s.released, fence)
	}
	old.state.mu.Unlock()
	s.removeFromLivenessFile = old.removeFromLivenessFile
	s.state.isIdle = true
	s.reuse.wasIdle.Store(true)

	key := poolKey{s.ttl, s.lockDelay}
	c.sessions[s] = struct{}{}
	c.idle[key] = append(c.idle[key], s)
	time.AfterFunc(sessionIdleTimeout, func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if i := slices.Index(c.idle[key], s); i >= 0 {
			c.idle[key] = slices.Delete(c.idle[key], i, i+1)
			s.close(ErrClosed, noPeriod)
		}
		if len(c.idle[key]) == 0 {
			delete(c.idle, key)
		}
	})
	return true
}

// takeIdle removes a matching session with at least half of its TTL left from the idle pool, and
// starts renewing it. It returns nil if there is no such session. It prefers the most recently used
// session, so that the surplus sessions after a burst stay idle and are closed.
func (c *Client) takeIdle(settings settings) *session {
	c.mu.Lock()
	defer c.mu.Unlock()
	key := poolKey{settings.ttl, settings.lockDelay}
	for i, s := range slices.Backward(c.idle[key]) {
		if left := s.remaining(); left >= s.ttl/2 && c.active.Err() == nil {
			c.idle[key] = slices.Delete(c.idle[key], i, i+1)
			s.state.mu.Lock()
			s.settings = settings
			s.state.isIdle = false
			s.state.mu.Unlock()
			// Derive the time of the last renewal from the part of the TTL that has elapsed.
			c.renewer.add(s, now()-(s.ttl-left))
			return s
		}
	}
	return nil
}

// closeIdleSessions closes all idle sessions in the background.
func (c *Client) closeIdleSessions() {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, sessions := range c.idle {
		for _, s := range sessions {
			s.close(ErrClosed, noPeriod)
		}
	}
	clear(c.idle)
}
