package lockring

import (
	"context"
	"errors"
	"fmt"
	"strings"
	"time"
	"unicode/utf8"
)

const checkpointBytesMax = 4096

// A checkpoint is what the holder knows of a lock's checkpoint.
type checkpoint struct {
	text *string // nil if there is none; protected by sessionState.mu
	// turn admits one write at a time, and protects version.
	turn    chan struct{}
	version uint64
}

// Checkpoint returns the text that was last saved for the lock, by this holder or an earlier one.
// If there is none, ok is false. After [Client.LockAll], Checkpoint returns the text for the first
// name in the list.
func (l *Lock) Checkpoint() (text string, ok bool) { return l.CheckpointOf(l.name) }

// CheckpointOf is like [Lock.Checkpoint], for one of the locks acquired by [Client.LockAll].
func (l *Lock) CheckpointOf(name string) (text string, ok bool) {
	l.session.state.mu.Lock()
	defer l.session.state.mu.Unlock()
	if c := l.session.state.checkpoints[name]; c != nil && c.text != nil {
		return *c.text, true
	}
	return "", false
}

// Save stores a checkpoint for the next holder of the lock, and returns once it is durable. A
// checkpoint is up to 4,096 bytes of UTF-8 without NUL. The lock must be exclusive.
//
// The error matches [ErrLost] if the lease has ended, and is an [Error] with the code "limit" if
// the storage quota is full. During an outage, Save fails with [ErrUnavailable] after 10 s. In that
// case, or if ctx is done first, the text may or may not have been saved, but it never overwrites a
// later one.
func (l *Lock) Save(ctx context.Context, text string) error { return l.save(ctx, l.name, &text) }

// SaveTo is like [Lock.Save], for one of the locks acquired by [Client.LockAll].
func (l *Lock) SaveTo(ctx context.Context, name, text string) error {
	return l.save(ctx, name, &text)
}

// ClearCheckpoint deletes the checkpoint. Its errors are those of [Lock.Save].
func (l *Lock) ClearCheckpoint(ctx context.Context) error { return l.save(ctx, l.name, nil) }

// ClearCheckpointOf is like [Lock.ClearCheckpoint], for one of the locks acquired by
// [Client.LockAll].
func (l *Lock) ClearCheckpointOf(ctx context.Context, name string) error {
	return l.save(ctx, name, nil)
}

func (l *Lock) save(ctx context.Context, name string, text *string) error {
	s := l.session
	ctx, cancel := mergeCancel(ctx, s.held)
	defer cancel()

	err := l.checkWrite(name, text)
	if err == nil {
		err = s.write(ctx, name, text, func(change map[string]any) *request {
			change["session"], change["fence"] = s.id, l.FenceOf(name)
			return &request{method: "PUT", path: lockPath(name) + "/checkpoint", body: change}
		})
	}
	if err != nil {
		return fmt.Errorf("lockring: save the checkpoint of %q: %w", name, err)
	}
	return nil
}

// SaveAndUnlock is like [Lock.Save] followed by [Lock.Unlock], but takes one commit, and is only
// for a single lock. Finish the work first, because the next holder can start before SaveAndUnlock
// returns.
//
// If the text is refused, the lock stays held. If the outcome is unknown, the lease ends.
func (l *Lock) SaveAndUnlock(text string) error {
	err := l.checkWrite(l.name, &text)
	if err == nil {
		err = l.releaseWith(text)
	}
	if errors.Is(l.Err(), ErrLost) {
		_ = l.Unlock() // This closes the session, and can only report the loss again.
	}
	if err != nil {
		return fmt.Errorf("lockring: save and unlock %q: %w", l.session.state.label, err)
	}
	return nil
}

func (l *Lock) releaseWith(text string) error {
	s := l.session
	if err := s.beginLastWrite(); err != nil {
		return err
	}
	defer s.endLastWrite()

	var last *request
	// Like any release, this one continues while the client is closing.
	err := s.write(context.Background(), l.name, &text, func(change map[string]any) *request {
		body := map[string]any{"session": s.id, "fence": l.fence, "checkpoint": change}
		last = &request{method: "POST", path: lockPath(l.name) + "/release", body: body}
		return last
	})
	// The Lock stays valid only if no attempt can have released it.
	if last.doubts > 0 {
		l.cleanup.Stop()
		s.close(ErrUnlocked, noPeriod)
	}
	return err
}

// checkWrite returns why a write must not be sent. It does not quote the text, which may be a
// secret.
func (l *Lock) checkWrite(name string, text *string) error {
	switch {
	case l.session.mode != nil:
		return errors.New("the lock is not held exclusively, so its checkpoint is read-only")
	case l.FenceOf(name) == 0:
		return fmt.Errorf("the name must be one of %q", l.session.state.label)
	case text != nil && len(*text) > checkpointBytesMax:
		return fmt.Errorf("a checkpoint must be at most %d bytes, got %d",
			checkpointBytesMax, len(*text))
	case text != nil && (!utf8.ValidString(*text) || strings.ContainsRune(*text, 0)):
		return errors.New("a checkpoint must be UTF-8 without NUL; encode binary data as text")
	}
	return l.Err()
}

func (s *session) beginLastWrite() error {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	switch {
	case len(s.state.fences) > 1:
		return errors.New("there are multiple locks; call SaveTo and then Unlock")
	case s.held.Err() != nil:
		return context.Cause(s.held)
	case s.state.lastWrite != nil:
		return ErrUnlocked
	}
	s.state.lastWrite = make(chan struct{})
	return nil
}

func (s *session) endLastWrite() {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	close(s.state.lastWrite)
	s.state.lastWrite = nil
}

// write stores text, or deletes the checkpoint if text is nil, after all earlier writes have ended.
// newRequest builds the request that carries the change. A write that fails or is canceled may
// still arrive, but names a version that the next write replaces.
func (s *session) write(
	ctx context.Context, name string, text *string, newRequest func(map[string]any) *request,
) error {
	s.state.mu.Lock()
	c := s.state.checkpoints[name]
	if c == nil {
		c = s.addCheckpoint(name, nil, 0)
	}
	s.state.mu.Unlock()

	select {
	case c.turn <- struct{}{}:
		defer func() { <-c.turn }()
	case <-ctx.Done():
		return context.Cause(ctx)
	}

	var spent time.Duration
	for {
		change := map[string]any{"version": c.version, "text": text}
		if text == nil {
			change = map[string]any{"version": c.version, "delete": true}
		}
		var response struct{ Version uint64 }
		r := newRequest(change)
		r.result, r.retryTimeout, r.spent, r.stopsAtQuota = &response, retryTimeout, &spent, true

		err := s.client.cluster.call(ctx, r)
		switch {
		case hasCode(err, "version_stale"):
			c.version = err.(*Error).version
			continue
		case hasCode(err, "fence_stale", "session_gone"):
			s.end(fmt.Errorf("%w: %w", ErrLost, err))
		case err == nil:
			c.version = response.Version
			s.state.mu.Lock()
			c.text = text
			s.state.mu.Unlock()
		}
		return err
	}
}

// addCheckpoint records the checkpoint of a lock. s.state.mu must be held.
func (s *session) addCheckpoint(name string, text *string, version uint64) *checkpoint {
	if s.state.checkpoints == nil {
		s.state.checkpoints = make(map[string]*checkpoint)
	}
	c := &checkpoint{text: text, turn: make(chan struct{}, 1), version: version}
	s.state.checkpoints[name] = c
	return c
}
