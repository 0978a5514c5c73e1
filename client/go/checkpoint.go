package lockring

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"strings"
	"unicode/utf8"
)

const checkpointBytesMax = 4096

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
// If multiple calls are waiting, only the newest text is written, and all of them return its
// result. [Lock.Unlock], [Lock.Complete] and [Client.Close] first complete the calls that are
// waiting.
//
// The error matches [ErrLost] if the lease has ended, and is an [Error] with the code "limit" if
// the storage quota is full. During an outage, a write fails with [ErrUnavailable] after 10 s.
// After ErrLost or ErrUnavailable, or if ctx is done first, the text may or may not have been
// saved, but it never overwrites a later one.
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
	call := &save{text: text, newRequest: func(change map[string]any) *request {
		change["session"], change["fence"] = s.id, l.FenceOf(name)
		return &request{method: "PUT", path: lockPath(name) + "/checkpoint", body: change}
	}}

	err := cmp.Or(l.checkWrite(name, text), context.Cause(ctx))
	if err == nil {
		s.state.mu.Lock()
		err = s.enqueue(name, call)
		s.state.mu.Unlock()
	}
	if err == nil {
		err = s.awaitSave(ctx, name, call)
	}
	if err != nil {
		return fmt.Errorf("lockring: save the checkpoint of %q: %w", name, err)
	}
	return nil
}

// SaveAndUnlock is like [Lock.Save] followed by [Lock.Unlock], but takes one commit, and is only
// for a single lock. Finish the work first, because the next holder can start before SaveAndUnlock
// returns. The text replaces those of the saves that are waiting.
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
	last := new(request)
	call := &save{text: &text, newRequest: func(change map[string]any) *request {
		body := map[string]any{"session": s.id, "fence": l.fence, "checkpoint": change}
		last = &request{method: "POST", path: lockPath(l.name) + "/release", body: body}
		return last
	}}
	if err := s.beginLastWrite(l.name, call); err != nil {
		return err
	}

	<-call.done
	if s.endLastWrite(last) {
		l.cleanup.Stop()
		s.close(ErrUnlocked, noPeriod)
	}
	return call.err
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

func (s *session) beginLastWrite(name string, call *save) error {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	if len(s.state.fences) > 1 {
		return errors.New("there are multiple locks; call SaveTo and then Unlock")
	}
	if err := s.enqueue(name, call); err != nil {
		return err
	}
	s.state.hasLastWrite = true
	return nil
}

// endLastWrite reports whether the Lock counts as released after a release with a checkpoint. The
// Lock stays valid only if no attempt can have released it.
func (s *session) endLastWrite(last *request) (isReleased bool) {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	s.state.hasLastWrite = false
	if last.doubts > 0 {
		s.endHeld(ErrUnlocked)
	}
	return context.Cause(s.held) == ErrUnlocked
}
