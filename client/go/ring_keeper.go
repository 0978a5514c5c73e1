package lockring

// This file contains the reconciliation loop of a ring member, which runs in one goroutine.
// Whenever the table, the session or a slot changes, the loop calls step, which starts all the work
// that is due. Requests and callbacks run in separate goroutines, so that a hanging request or
// callback delays neither other work nor the stall timeout. ring_slots.go decides what is due for
// each slot.

import (
	"context"
	"errors"
	"log/slog"
	"net/url"
	"time"
)

const (
	// How often a member that has passed its local deadline checks whether a renewal has succeeded.
	lapsedCheckInterval = 50 * time.Millisecond
	// How long a member waits for its session to be closed. After that, closing continues in the
	// background.
	closeTimeout = 3 * time.Second
)

// A membership is the state of a member that is tied to one session. A member that rejoins the ring
// gets a new membership.
type membership struct {
	session *session
	// Whether the member was draining in the last table that listed it.
	wasDraining bool
	// Whether the cluster has confirmed that the drain is complete.
	isDrained bool
	// The value of now() when the table first showed the member as stalled, or 0 if it is not
	// stalled.
	stalledSince time.Duration
	// These flags prevent duplicate requests. Each is set while its request is in flight.
	// hasRequestedDrain and isRejoining also stay set after a success.
	isTaking, isReleasing, isConfirming               bool
	hasRequestedDrain, isCheckingSession, isRejoining bool
}

// run calls step after each change until the member has left, and then closes the session.
func (m *Member) run() {
	for m.active.Err() == nil {
		m.mu.Lock()
		// Read the table while holding m.mu. A membership is installed only after the table lists
		// it, so a table that was read earlier could predate the membership, and the member would
		// appear to have been removed.
		table := m.ring.Table()
		ended := m.membership.session.held.Done()
		if m.membership.session.held.Err() != nil {
			ended = nil // The channel is already closed, and would make this loop spin.
		}
		next := m.step(table)
		close(m.changed)
		m.changed = make(chan struct{})
		m.mu.Unlock()

		select {
		case <-m.wake:
		case <-table.replaced:
		case <-ended:
		case <-time.After(next):
		case <-m.active.Done():
		case <-m.ring.active.Done():
			m.leave(ErrClosed)
		}
	}

	m.mu.Lock()
	m.invalidateGuards()
	s := m.membership.session
	m.mu.Unlock()
	closeSession(s)
	close(m.done)
}

// step starts the requests and callbacks that are due, and returns the maximum delay until the next
// step. m.mu must be held.
func (m *Member) step(table *Table) time.Duration {
	if m.ring.active.Err() != nil {
		return 0
	}

	current := m.membership
	hasEnded := current.session.held.Err() != nil
	left := current.session.remaining()
	info := table.Members[m.config.Name]
	isOnRing := !hasEnded && info.Session == shortID(current.session) && info.State != "lost"
	if isOnRing {
		current.wasDraining = info.State == "draining"
	}

	next := min(clockCheckInterval, m.watchStall(isOnRing && info.Stalled))
	if left == 0 {
		m.invalidateGuards()
	} else {
		next = min(next, left)
	}

	switch {
	case m.active.Err() != nil:
		return 0
	case isOnRing && left == 0:
		// The local deadline has passed, so another member may already have the slots. Do nothing
		// until a renewal shows whether the session still exists.
		return lapsedCheckInterval
	case isOnRing:
		m.stepOnRing(table, info)
		return next
	}

	m.startCalls(m.slots.update(table, m.config.Name, nil))
	switch {
	case current.isDrained:
		if m.slots.isEmpty() {
			m.leave(ErrDrained)
		}
	case hasEnded && (m.wantsDrain || current.wasDraining):
		if m.slots.isEmpty() {
			m.leave(ErrSlotsLost)
		}
	case hasEnded && !current.isRejoining:
		current.isRejoining = true
		go m.rejoin(current.session)
	case !hasEnded && !current.isCheckingSession:
		current.isCheckingSession = true
		go m.checkDrained(current)
	}
	return next
}

// watchStall makes the member leave the ring once it has been stalled for StallTimeout. It returns
// the time that remains until then.
func (m *Member) watchStall(isStalled bool) time.Duration {
	current := m.membership
	if !isStalled {
		current.stalledSince = 0
		return forever
	}
	if current.stalledSince == 0 {
		current.stalledSince = now()
	}
	left := current.stalledSince + m.config.StallTimeout - now()
	if left <= 0 {
		m.log().Error("lockring: leaving the ring", "error", ErrStalled)
		m.leave(ErrStalled)
	}
	return left
}

// stepOnRing starts the callbacks and requests of a member that the table lists with a valid
// session. m.mu must be held.
func (m *Member) stepOnRing(table *Table, info MemberInfo) {
	current := m.membership
	due := m.slots.update(table, m.config.Name, current.session)
	m.startCalls(due)

	// Allow only one request of each kind in flight. Slots that become due in the meantime go into
	// the next request, so a loaded cluster receives fewer and larger requests.
	if len(due.take) > 0 && !current.isTaking {
		current.isTaking = true
		body := map[string]any{"epoch": table.Epoch, "ranges": rangesOf(due.take)}
		go m.requestChange(current.session, "take", body, func(error) {
			current.isTaking = false
		})
	}
	if len(due.release) > 0 && !current.isReleasing {
		current.isReleasing = true
		body := map[string]any{"epoch": table.Epoch, "ranges": rangesOf(due.release)}
		go m.requestChange(current.session, "release", body, func(error) {
			current.isReleasing = false
		})
	}
	if info.Loading && due.isLoaded && !current.isConfirming {
		current.isConfirming = true
		body := map[string]any{"epoch": table.Epoch}
		go m.requestChange(current.session, "confirm", body, func(error) {
			current.isConfirming = false
		})
	}
	if m.wantsDrain && !current.hasRequestedDrain {
		current.hasRequestedDrain = true
		go m.requestChange(current.session, "drain", map[string]any{}, func(err error) {
			current.hasRequestedDrain = err == nil
		})
	}
}

// startCalls runs each callback that is due in its own goroutine.
func (m *Member) startCalls(due slotActions) {
	for call, slots := range due.calls {
		go func() {
			ctx := call.session.held
			config := &m.config
			var err error
			switch {
			case call.callback == callTakeOver && config.TakeOver != nil:
				err = config.TakeOver(ctx, slots)
			case call.callback == callGiveUp && config.GiveUp != nil:
				err = config.GiveUp(ctx, slots)
			case call.callback == callLose && config.Lose != nil:
				config.Lose(slots)
			}
			if err != nil && ctx.Err() == nil {
				m.log().Warn("lockring: ring callback failed, retrying", "error", err)
				sleep(ctx, ringRetryDelay)
			}
			m.update(func() { m.slots.finish(call, slots, err) })
		}()
	}
}

// requestChange sends a ring update for this member, and then calls finish with m.mu held. A
// delayed request is harmless, because the cluster ignores it for slots that were taken after the
// epoch in the request.
func (m *Member) requestChange(s *session, action string, body map[string]any, finish func(error)) {
	err := m.sendChange(s.held, s, "POST", "/"+action, body)
	if err != nil && s.held.Err() == nil {
		m.log().Warn("lockring: ring update failed", "request", action, "error", err)
		sleep(s.held, ringRetryDelay)
	}
	m.update(func() { finish(err) })
}

// sendChange sends a request for this member, and waits until the local table reflects the result.
func (m *Member) sendChange(
	ctx context.Context, s *session, method, suffix string, body map[string]any,
) error {
	body["session"] = s.id
	var changed struct{ Epoch uint64 }
	err := m.ring.client.cluster.call(ctx, &request{
		method: method, path: m.ring.path() + "/members/" + url.PathEscape(m.config.Name) + suffix,
		body: body, result: &changed, retryTimeout: forever,
	})
	if err == nil {
		// Wait for an epoch of at least changed.Epoch. max prevents an underflow at epoch 0.
		_, err = m.ring.NewerThan(ctx, max(changed.Epoch, 1)-1)
	}
	return err
}

// join opens a new session and joins the ring with it. It returns an ErrLost if the session ends
// before the member has joined.
func (m *Member) join(ctx context.Context) (*session, error) {
	c := m.ring.client
	config := &m.config
	ctx, cancel := mergeCancel(ctx, c.active)
	defer cancel()

	s, err := c.openSession(ctx, settings{
		kind: memberSession, owner: config.Name, ttl: config.TTL, waits: true,
	})
	if err != nil {
		return nil, err
	}
	c.awaitDeathReports(ctx)
	ctx, cancel = mergeCancel(ctx, s.held)
	defer cancel()

	body := map[string]any{"weight": config.Weight}
	if config.Addresses != nil {
		body["addresses"] = config.Addresses
	}
	if err = m.sendChange(ctx, s, "PUT", "", body); errors.Is(err, ErrHeld) {
		m.log().Warn("lockring: member name is in use, waiting until it is free")
	}
	for errors.Is(err, ErrHeld) {
		sleep(ctx, ringRetryDelay)
		err = m.sendChange(ctx, s, "PUT", "", body)
	}

	if err != nil {
		// The request may have succeeded despite the error. Close the session, which would
		// otherwise keep the member's name in use.
		closeSession(s)
		return nil, err
	}
	return s, nil
}

// rejoin joins the ring again after the session was lost, retrying until it succeeds or the member
// leaves. It discards the new session if the member has left or started to drain in the meantime.
func (m *Member) rejoin(lost *session) {
	m.log().Warn("lockring: ring member lost its session, "+
		"rejoining", "error", context.Cause(lost.held))
	lost.close(ErrClosed, noPeriod)
	s, err := m.join(m.active)
	for ; err != nil; s, err = m.join(m.active) {
		sleep(m.active, time.Second)
		if m.active.Err() != nil {
			return
		}
		m.log().Warn("lockring: cannot join the ring, retrying", "error", err)
	}
	m.update(func() {
		if m.active.Err() != nil || m.wantsDrain {
			s.close(ErrClosed, noPeriod)
		} else {
			m.membership = &membership{session: s}
		}
	})
}

// checkDrained determines why the table no longer lists this member. The table alone cannot tell,
// because both drained and lost members are removed from it. If the session still exists, the
// member was drained and has released all of its slots.
func (m *Member) checkDrained(current *membership) {
	s := current.session
	err := m.ring.client.cluster.call(s.held, &request{
		method: "GET", path: "/v1/sessions/" + s.id, retryTimeout: forever,
	})
	if errors.Is(err, ErrLost) {
		s.end(err)
	} else if err != nil {
		sleep(s.held, ringRetryDelay)
	}
	m.update(func() {
		current.isDrained = err == nil
		current.isCheckingSession = false
	})
}

func (m *Member) log() *slog.Logger {
	return m.ring.client.cluster.log().With("ring", m.ring.name, "member", m.config.Name)
}

// closeSession closes s, and waits up to closeTimeout for the response.
func closeSession(s *session) {
	s.close(ErrClosed, noPeriod)
	select {
	case <-s.closing.done:
	case <-time.After(closeTimeout):
	}
}

// shortID returns the prefix of the session ID that identifies the session in a ring's table.
func shortID(s *session) string { return s.id[:min(len(s.id), 8)] }
