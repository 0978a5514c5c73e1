package lockring

import (
	"container/list"
	"sync"
	"time"
)

// Under overload, one of so many turns still goes to the oldest caller, so that none starves.
const oldestEvery = 4

// turns limits the number of simultaneous requests. The others wait in a line.
//
// For lifoTime after a caller has given up, the newest goes first (adaptive LIFO). Otherwise each
// turn would go to a caller that is about to give up, too.
type turns struct {
	lifoTime time.Duration

	mu        sync.Mutex
	free      int
	line      list.List // of channels, oldest first
	passed    uint
	lifoUntil time.Duration
}

// join returns a channel that is closed when the caller has its turn. The caller must call leave
// once, with or without a turn.
func (t *turns) join() (turn chan struct{}, leave func()) {
	t.mu.Lock()
	defer t.mu.Unlock()
	turn = make(chan struct{})
	place := t.line.PushBack(turn)
	t.pass()

	return turn, func() {
		t.mu.Lock()
		defer t.mu.Unlock()
		select {
		case <-turn:
			t.free++
			t.pass()
		default:
			t.line.Remove(place)
		}
	}
}

// noteGivenUp notes that a caller has given up, in the line or during its turn.
func (t *turns) noteGivenUp() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.lifoUntil = now() + t.lifoTime
}

// pass gives a free turn to the next in the line. The caller holds the mutex.
func (t *turns) pass() {
	if t.free == 0 || t.line.Len() == 0 {
		return
	}

	t.free--
	t.passed++
	next := t.line.Front()
	if now() < t.lifoUntil && t.passed%oldestEvery != 0 {
		next = t.line.Back()
	}
	close(t.line.Remove(next).(chan struct{}))
}
