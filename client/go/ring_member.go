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

var (
	// ErrNotServed indicates that this member must not serve the key at the moment. [Table.Owner]
	// returns the member to which the key is assigned.
	ErrNotServed = errors.New("this ring member is not currently serving the key")
	// ErrMoved indicates that a request's slot has started to migrate to another member, or has
	// been lost.
	ErrMoved = errors.New("the slot is migrating to another member or was lost")
	// ErrDrained indicates that a member has left its ring after a complete drain, which either
	// [Member.Drain] or an operator requested.
	ErrDrained = errors.New("the ring member was drained")
	// ErrSlotsLost indicates that a member has left its ring because its session ended during a
	// drain. The data of some slots may not have been saved.
	ErrSlotsLost = errors.New("the session was lost before the drain completed; slot data " +
		"may not have been saved")
	// ErrStalled indicates that a member has left its ring because it made no progress within
	// [MemberConfig.StallTimeout].
	ErrStalled = errors.New("the ring member stalled: a callback or request did not finish " +
		"within the stall timeout")
)

// MemberConfig contains the settings and callbacks of a [Member]. Only Name is required.
//
// At most one callback runs for a slot at a time, and never while the slot has a [Guard]. Callbacks
// for different slots can run concurrently. A callback that returns an error is retried, and its
// slots remain unavailable in the meantime. The context of a callback is canceled when the member's
// session ends.
type MemberConfig struct {
	// Name identifies the member, and determines which slots it is assigned. It must be unique in
	// the ring.
	Name string
	// Addresses tells other processes how to reach this member. The map is keyed by purpose.
	// [Member.Handler] requires an "http" entry of the form HOST:PORT or http[s]://HOST:PORT.
	Addresses map[string]string
	// Weight determines the member's share of the slots relative to other members. It must be
	// between 1 and 16. The default is 1.
	Weight int
	// TTL is the TTL of the member's session, and therefore how long other members wait for the
	// slots if this host fails. The default is the client's [Config.TTL].
	TTL time.Duration
	// StallTimeout is how long the ring can report the member as stalled (see [MemberInfo.Stalled])
	// before the member leaves with [ErrStalled]. The default is 20 s.
	StallTimeout time.Duration

	// TakeOver is called before the member starts serving slots. It should first write the slots'
	// epoch to the data store, and only then load their data. Until the store has the new epoch, a
	// late write from the previous member can still change the data.
	TakeOver func(context.Context, Slots) error
	// GiveUp is called when slots migrate to another member. It should save the slots' data and
	// remove the data from memory. The next member takes over after GiveUp has returned.
	GiveUp func(context.Context, Slots) error
	// Lose is called instead of GiveUp when the member has lost slots. It should discard the slots'
	// data without saving it, because another member may already be serving them.
	Lose func(Slots)
}

// A MemberState describes whether a member is currently part of its ring.
type MemberState string

const (
	// MemberJoined means that the member is part of the ring.
	MemberJoined MemberState = "joined"
	// MemberLost means that the member's session has ended or could not be renewed within the TTL.
	// The member serves no keys, and recovers automatically when it can reach the cluster.
	MemberLost MemberState = "lost"
	// MemberLeft means that the member has left the ring permanently. [Member.Err] returns the
	// reason.
	MemberLeft MemberState = "left"
)

// A Member is a participant in a ring, and serves a share of the ring's keys. If it loses its
// session, it rejoins automatically. Create a Member with [Ring.Join].
type Member struct {
	ring   *Ring
	config MemberConfig
	// active is canceled when the member leaves the ring. Its cause is the reason.
	active context.Context
	leave  context.CancelCauseFunc
	done   chan struct{} // closed once the member has left and closed its session
	wake   chan struct{} // makes run call step again

	mu         sync.Mutex
	changed    chan struct{} // closed and replaced after each step
	membership *membership
	slots      ownedSlots
	wantsDrain bool // whether Drain has been called
	// valid is canceled when the in-flight requests lose their slots. Serve creates it on demand.
	valid      context.Context
	invalidate context.CancelCauseFunc
}

// Join adds this process to the ring as a member. It keeps waiting during an outage, and while
// another session is using the member's name. After a restart, that can be the session of the
// previous process. The context applies only to this wait.
func (r *Ring) Join(ctx context.Context, config MemberConfig) (*Member, error) {
	if config.Name == "" {
		return nil, fmt.Errorf("lockring: join ring %q: the member name must not be empty", r.name)
	}
	config.Addresses = maps.Clone(config.Addresses)
	config.Weight = cmp.Or(config.Weight, 1)
	config.TTL = cmp.Or(config.TTL, r.client.config.TTL)
	if err := ttlRange.check(config.TTL); err != nil {
		return nil, fmt.Errorf("lockring: join ring %q: %w", r.name, err)
	}
	config.StallTimeout = min(cmp.Or(config.StallTimeout, 20*time.Second), forever)
	m := &Member{
		ring: r, config: config,
		done: make(chan struct{}), wake: make(chan struct{}, 1), changed: make(chan struct{}),
	}
	s, err := m.join(ctx)
	for errors.Is(err, ErrLost) {
		s, err = m.join(ctx)
	}
	if err != nil {
		return nil, fmt.Errorf("lockring: join ring %q: %w", r.name, err)
	}
	m.membership = &membership{session: s}
	m.active, m.leave = context.WithCancelCause(context.Background())
	go m.run()
	return m, nil
}

// Serve starts a request for a key and returns its [Guard], which the caller must release. It
// returns [ErrNotServed] if this member must not serve the key at the moment.
//
// No other member serves the key until the guard is released or becomes invalid. Slots migrate in
// batches, so one long request delays the migration of many keys.
func (m *Member) Serve(key string) (*Guard, error) {
	number := SlotOf(key)
	m.mu.Lock()
	defer m.mu.Unlock()
	s := m.slots[number]
	if s == nil || s.phase != phaseOpen || !m.isValid(s.session) {
		return nil, ErrNotServed
	}
	if m.valid == nil {
		m.valid, m.invalidate = context.WithCancelCause(context.Background())
	}
	if s.serving == nil || s.serving.Err() != nil {
		s.serving, s.stopServing = context.WithCancelCause(m.valid)
	}
	s.requests++
	g := &Guard{member: m, session: s.session, slot: number, epoch: s.epoch, lost: m.valid.Done()}
	g.serving, g.end = context.WithCancelCause(s.serving)
	return g, nil
}

// Drain hands off all of the member's slots to other members, and then leaves the ring. If ctx is
// done first, Drain returns an error and the drain continues in the background. If the member
// leaves before the handoff is complete, the error wraps [Member.Err].
func (m *Member) Drain(ctx context.Context) error {
	m.update(func() { m.wantsDrain = true })
	var err error
	select {
	case <-m.done:
		err = m.Err()
	case <-ctx.Done():
		err = context.Cause(ctx)
	}
	if err != ErrDrained {
		return fmt.Errorf("lockring: drain %q: %w", m.config.Name, err)
	}
	return nil
}

// Close leaves the ring without handing off the slots, and starts no more callbacks. The slots are
// reassigned to other members immediately. Use [Member.Drain] for a graceful shutdown.
func (m *Member) Close() {
	m.leave(ErrClosed)
	<-m.done
}

// Done returns a channel that is closed when the member has left the ring permanently. If this
// happens without a call to [Member.Drain] or [Member.Close], the application should exit.
func (m *Member) Done() <-chan struct{} { return m.done }

// Err returns nil until the member has left the ring. Afterwards, it returns the reason:
// [ErrDrained], [ErrSlotsLost], [ErrStalled] or [ErrClosed].
func (m *Member) Err() error { return context.Cause(m.active) }

// State returns the member's current state. It compares the session's deadline with the local
// clock, so it detects an expiry even immediately after a process pause.
func (m *Member) State() MemberState {
	m.mu.Lock()
	defer m.mu.Unlock()
	switch {
	case m.active.Err() != nil:
		return MemberLeft
	case m.membership.session.remaining() == 0:
		return MemberLost
	}
	return MemberJoined
}

func (m *Member) isValid(s *session) bool { return m.active.Err() == nil && s.remaining() > 0 }

// invalidateGuards notifies all in-flight requests that their slots are lost. m.mu must be held.
func (m *Member) invalidateGuards() {
	if m.valid != nil {
		m.invalidate(ErrMoved)
		m.valid = nil
	}
}

// update calls change with m.mu held, and then triggers another step.
func (m *Member) update(change func()) {
	m.mu.Lock()
	defer m.mu.Unlock()
	change()
	m.wakeUp()
}

func (m *Member) wakeUp() {
	select {
	case m.wake <- struct{}{}:
	default:
	}
}

// A Guard represents the right to serve one request for a key. The key's slot does not migrate to
// another member while the guard is valid. A Guard is safe for concurrent use.
type Guard struct {
	member     *Member
	session    *session
	slot       int
	epoch      uint64
	lost       <-chan struct{} // closed when the slot is lost, but not when it migrates
	serving    context.Context // see [Guard.Context]
	end        context.CancelCauseFunc
	isBorrowed bool // whether Member.Handler owns and releases the guard
	isReleased bool // protected by member.mu
}

// Slot returns the slot of the key.
func (g *Guard) Slot() int { return g.slot }

// Epoch returns the slot's epoch, which serves as a fencing token. Send it with each write, and
// have the protected resource reject any epoch lower than the highest that it has seen.
func (g *Guard) Epoch() uint64 { return g.epoch }

// Valid reports whether this member may still serve the key. Check it before each response and each
// write. It compares the session's deadline with the local clock, so it detects an expiry even
// immediately after a process pause.
func (g *Guard) Valid() bool {
	g.member.mu.Lock()
	defer g.member.mu.Unlock()
	return !g.isReleased && g.member.isValid(g.session)
}

// Context returns a context that is canceled with the cause [ErrMoved] when the slot starts to
// migrate or is lost. [Guard.Release] also cancels the context.
//
// When the context is canceled, a long-running request should stop and tell its client to
// reconnect. A short request can run to completion, because a migration waits for it.
func (g *Guard) Context() context.Context { return g.serving }

// Release marks the request as finished, which allows the slot to migrate. Release is idempotent.
// It has no effect on a guard from [GuardFrom], which the handler releases itself.
func (g *Guard) Release() {
	if !g.isBorrowed {
		g.release()
	}
}

func (g *Guard) release() {
	m := g.member
	m.mu.Lock()
	defer m.mu.Unlock()
	if g.isReleased {
		return
	}
	g.isReleased = true
	g.end(nil)
	s := m.slots[g.slot]
	s.requests--
	if s.requests == 0 && s.phase == phaseClosed {
		m.wakeUp()
	}
}
