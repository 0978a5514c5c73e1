package lockring

// These tests need responses that a real node does not send on demand.

import (
	"context"
	"errors"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func TestLimitDoesNotCauseAFailover(t *testing.T) {
	var refusals atomic.Int32
	first := startFake(t, func(*http.Request, object) (int, any) {
		if refusals.Add(1) <= 2 {
			return 429, object{"status": 429, "code": "limit", "certainty": "no_effect"}
		}
		return 0, nil
	})
	client := fakeClient(t, first+","+startFake(t, func(*http.Request, object) (int, any) {
		return 0, nil
	}))
	mustLock(t, client).Unlock()
	if refusals.Load() <= 2 {
		t.Error("the client has left the first node")
	}
}

func TestHoldTimeBelowARoundTripFails(t *testing.T) {
	for _, refresh := range []int{0, 409} {
		var grants atomic.Int32
		var lastKey atomic.Value
		client := fakeClient(t, startFake(t, func(r *http.Request, body object) (int, any) {
			if !isAcquire(r) {
				return 0, nil
			}
			if key := r.Header.Get("Idempotency-Key"); lastKey.Swap(key) != key {
				if grants.Add(1) > 2 {
					return 0, nil
				}
			} else if refresh != 0 {
				return refresh, object{"code": "lease_ended"}
			}
			grant := usualResponse(r, body)
			grant["hold_ends_in_ms"] = 0
			return 200, grant
		}))
		_, err := client.Lock(t.Context(), "a", MaxHold(time.Millisecond))
		if err == nil || !strings.Contains(err.Error(), "MaxHold") {
			t.Errorf("got %v after %d grants", err, grants.Load())
		}
	}
}

// delayWrites returns a lock, and a channel that receives a function for each write of its
// checkpoint. Calling that function lets the write succeed.
func delayWrites(t *testing.T, onRenewal func(), options ...Option) (*Lock, <-chan func()) {
	writes := make(chan func(), 100)
	client := fakeClient(t, startFake(t, func(r *http.Request, body object) (int, any) {
		if r.Method == "PUT" || body["checkpoint"] != nil {
			ctx, proceed := context.WithCancel(r.Context())
			writes <- proceed
			<-ctx.Done()
		} else if strings.HasSuffix(r.URL.Path, "/renew") {
			onRenewal()
		}
		return 0, nil
	}))
	return mustLock(t, client, options...), writes
}

func inBackground(call func() error) <-chan error {
	result := make(chan error, 1)
	go func() { result <- call() }()
	return result
}

func TestReleaseRenewsUntilItsSaveIsStored(t *testing.T) {
	renewals := make(chan struct{}, 1000)
	lock, writes := delayWrites(t, func() { renewals <- struct{}{} }, TTL(time.Second))
	saved := inBackground(func() error { return lock.Save(t.Context(), "text") })
	proceed := <-writes
	released := inBackground(lock.Unlock)
	<-lock.Context(t.Context()).Done()
	if err := lock.Save(t.Context(), "late"); !errors.Is(err, ErrUnlocked) {
		t.Error("a save after the release got", err)
	}

	// One more renewal may have started before the release.
	for range len(renewals) + 2 {
		select {
		case <-renewals:
		case err := <-released:
			t.Fatal("the session was not renewed:", err)
		}
	}
	proceed()
	for {
		select {
		case proceed := <-writes: // On a slow host, the first attempt has timed out.
			proceed()
		case err := <-released:
			if err = errors.Join(err, <-saved); err != nil {
				t.Error(err)
			}
			return
		}
	}
}

func TestCanceledSaveDoesNotDelayTheRelease(t *testing.T) {
	lock, writes := delayWrites(t, func() {})
	ctx, cancel := context.WithCancel(t.Context())
	saved := inBackground(func() error { return lock.Save(ctx, "text") })
	<-writes
	released := inBackground(lock.Unlock)
	<-lock.Context(t.Context()).Done()
	cancel()
	if err := <-saved; !errors.Is(err, context.Canceled) {
		t.Error("the save got", err)
	}
	if err := <-released; err != nil {
		t.Error(err)
	}
}

func TestDeadlineDuringTheLastWriteIsNoLoss(t *testing.T) {
	lock, writes := delayWrites(t, func() {})
	released := inBackground(func() error { return lock.SaveAndUnlock("text") })
	proceed := <-writes
	lock.session.state.mu.Lock()
	lock.session.state.expires = now()
	lock.session.state.mu.Unlock()
	if err := lock.Err(); err != ErrUnlocked {
		t.Error("the lock reports", err)
	}
	proceed()
	if err := <-released; err != nil {
		t.Error(err)
	}
}
