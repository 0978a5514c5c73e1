package lockring

// This file orders the writes of a lock's checkpoint. One write is in flight at a time. When it has
// ended, the next write carries the text of the newest call that is still waiting, and completes
// all calls that were waiting. See "Checkpoints" in docs/internals/client-specification.md.

import (
	"cmp"
	"context"
	"fmt"
	"slices"
	"time"
)

// A checkpoint is what the holder knows of a lock's checkpoint. sessionState.mu protects all fields
// except for version, which belongs to the goroutine that is writing.
type checkpoint struct {
	text      *string // nil if there is none
	version   uint64
	waiting   []*save // the calls that have not ended, oldest first
	isWriting bool
}

// A save is a call that waits until its text, or a newer one, has been written.
type save struct {
	text *string // nil deletes the checkpoint
	// newRequest builds the request that carries the change.
	newRequest func(change map[string]any) *request

	// done is closed when the call has ended. The fields below must not be read before that.
	done        chan struct{}
	err         error
	isAbandoned bool // whether the caller stopped waiting
}

func (s *save) hasEnded() bool {
	select {
	case <-s.done:
		return true
	default:
		return false
	}
}

// addCheckpoint records the checkpoint of a lock. s.state.mu must be held.
func (s *session) addCheckpoint(name string, text *string, version uint64) *checkpoint {
	if s.state.checkpoints == nil {
		s.state.checkpoints = make(map[string]*checkpoint)
	}
	c := &checkpoint{text: text, version: version}
	s.state.checkpoints[name] = c
	return c
}

// enqueue adds a call for the checkpoint of the named lock. It fails if the lease has ended or its
// release has been called. s.state.mu must be held.
func (s *session) enqueue(name string, call *save) error {
	s.endIfExpired()
	if s.held.Err() != nil {
		return context.Cause(s.held)
	}
	if s.state.hasLastWrite {
		return ErrUnlocked
	}

	c := s.state.checkpoints[name]
	if c == nil {
		c = s.addCheckpoint(name, nil, 0)
	}
	call.done = make(chan struct{})
	c.waiting = append(c.waiting, call)
	if !c.isWriting {
		c.isWriting = true
		go s.writeAll(c)
	}
	return nil
}

// awaitSave returns the result of an enqueued call, or abandons the call when ctx is done.
func (s *session) awaitSave(ctx context.Context, name string, call *save) error {
	select {
	case <-call.done:
	case <-ctx.Done():
		s.state.mu.Lock()
		defer s.state.mu.Unlock()
		if !call.hasEnded() {
			call.isAbandoned = true
			s.state.checkpoints[name].finish([]*save{call}, context.Cause(ctx))
		}
	}
	return call.err
}

// finish ends those of the calls that have not ended yet. sessionState.mu must be held.
func (c *checkpoint) finish(calls []*save, err error) {
	for _, call := range calls {
		if !call.hasEnded() {
			call.err = err
			close(call.done)
		}
	}
	c.waiting = slices.DeleteFunc(c.waiting, (*save).hasEnded)
}

// writeAll sends one write after the other, until no call is waiting.
func (s *session) writeAll(c *checkpoint) {
	s.state.mu.Lock()
	defer s.state.mu.Unlock()
	for len(c.waiting) > 0 {
		calls := slices.Clone(c.waiting)
		s.state.mu.Unlock()
		err := s.write(c, calls)
		s.state.mu.Lock()
		if err == nil {
			c.text = calls[len(calls)-1].text
		}
		c.finish(calls, err)
	}
	c.isWriting = false
}

// write stores the text of the newest call, and gives up when none of the calls is waiting. A write
// that fails or is given up may still arrive, but names a version that the next write replaces.
func (s *session) write(c *checkpoint, calls []*save) error {
	ctx, cancel := context.WithCancel(s.live)
	defer cancel()
	go func() {
		for _, call := range calls {
			<-call.done
		}
		cancel()
	}()

	newest := calls[len(calls)-1]
	var spent time.Duration
	for {
		change := map[string]any{"version": c.version, "text": newest.text}
		if newest.text == nil {
			change = map[string]any{"version": c.version, "delete": true}
		}
		var response struct{ Version uint64 }
		r := newest.newRequest(change)
		r.result, r.retryTimeout, r.spent, r.stopsAtQuota = &response, retryTimeout, &spent, true

		err := s.client.cluster.call(ctx, r)
		switch {
		case hasCode(err, "version_stale"):
			c.version = err.(*Error).version
			if slices.ContainsFunc(calls, func(call *save) bool { return !call.hasEnded() }) {
				continue
			}
		case hasCode(err, "fence_stale", "session_gone"):
			s.end(fmt.Errorf("%w: %w", ErrLost, err))
		case err == nil:
			c.version = response.Version
		}
		return err
	}
}

// waitingSaves contains, for each lock, the calls that were waiting at one time.
type waitingSaves map[string][]*save

// waitingSaves returns the calls that are waiting. s.state.mu must be held.
func (s *session) waitingSaves() waitingSaves {
	saves := make(waitingSaves)
	for name, c := range s.state.checkpoints {
		saves[name] = slices.Clone(c.waiting)
	}
	return saves
}

// await waits for the newest call of each lock that its caller does not abandon, or until ctx is
// done. It returns the error of one such call.
func (w waitingSaves) await(ctx context.Context) (result error) {
	for name, calls := range w {
		if err := awaitNewest(ctx, calls); err != nil {
			result = cmp.Or(result, fmt.Errorf("save the checkpoint of %q: %w", name, err))
		}
	}
	return result
}

func awaitNewest(ctx context.Context, calls []*save) error {
	for _, call := range slices.Backward(calls) {
		select {
		case <-call.done:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		if !call.isAbandoned {
			return call.err
		}
	}
	return nil
}
