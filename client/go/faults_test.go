//go:build unix

package lockring_test

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"os"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	lockring "github.com/lockring/lockring/client/go"
)

// The TTL in tests about renewals.
const short = 3 * time.Second

func isRenewal(r *http.Request) bool { return strings.HasSuffix(r.URL.Path, "/renew") }

// warnings returns how often the clients of this test have logged a text.
func warnings(t *testing.T, text string) (count int) {
	logged, err := os.ReadFile(logFile)
	if err != nil {
		t.Fatal(err)
	}
	for line := range strings.Lines(string(logged)) {
		if strings.Contains(line, "test="+unique(t)+" ") {
			count += strings.Count(line, text)
		}
	}
	return count
}

func TestLapsedWaitingSessionIsReplaced(t *testing.T) {
	t.Parallel()
	var isReplaced atomic.Bool
	endpoint := intercept(t, shared.nodes[0].API,
		func(w http.ResponseWriter, r *http.Request, forward http.Handler) {
			if r.Method == "DELETE" && !isReplaced.Load() {
				// Check the count only once: later renewals can time out and start new failure
				// streaks.
				count := warnings(t, "renewal failed")
				if count > 0 && !isReplaced.Swap(true) && count != 1 {
					t.Errorf("%d warnings for one streak of failures", count)
				}
			}
			if isRenewal(r) && !isReplaced.Load() {
				// The session lives on, but the client cannot know that.
				forward.ServeHTTP(httptest.NewRecorder(), r)
				panic(http.ErrAbortHandler)
			}
			forward.ServeHTTP(w, r)
		})
	lock := take(t, newClient(t, shared.endpoints, never), "lapsed")
	next := takeLater(t, shared, newClient(t, endpoint, short), "lapsed")
	until(t, "the session is replaced", isReplaced.Load)
	unlock(t, lock)
	unlock(t, next())
}

func TestRefusedRenewalIsRepeated(t *testing.T) {
	t.Parallel()
	var renewals atomic.Int32
	endpoint := intercept(t, shared.nodes[0].API,
		func(w http.ResponseWriter, r *http.Request, forward http.Handler) {
			if !isRenewal(r) || renewals.Add(1) > 2 {
				forward.ServeHTTP(w, r)
				return
			}
			content, _ := io.ReadAll(r.Body)
			r.Body = io.NopCloser(bytes.NewReader(content))
			answer := httptest.NewRecorder()
			forward.ServeHTTP(answer, r)
			var request struct{ Sessions []string }
			json.Unmarshal(content, &request)
			row := map[string]any{"session": request.Sessions[0], "error": "forbidden"}
			body := map[string]any{"sessions": []any{row}}
			w.Header().Set("Lockring-Cluster", answer.Header().Get("Lockring-Cluster"))
			json.NewEncoder(w).Encode(body)
		})
	lock := take(t, newClient(t, endpoint, 4*short), unique(t))
	until(t, "the third renewal", func() bool { return renewals.Load() > 2 || lock.Err() != nil })
	unlock(t, lock)
}

func TestLockFailsIfTheClusterWasCreatedAnew(t *testing.T) {
	t.Parallel()
	var isNew atomic.Bool
	endpoint := intercept(t, shared.nodes[0].API,
		func(w http.ResponseWriter, r *http.Request, forward http.Handler) {
			if isNew.Load() {
				w.Header().Set("Lockring-Cluster", "0123456789abcdef-1")
				return
			}
			forward.ServeHTTP(w, r)
		})
	client := newClient(t, endpoint+","+endpoint, never)
	lock := take(t, client, unique(t))
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	waiting := make(chan error)
	go func() {
		_, err := client.Lock(ctx, unique(t))
		waiting <- err
	}()
	shared.waitForQueue(t, unique(t))
	isNew.Store(true)
	_, err := client.Lock(ctx, "anew/other")
	expect(t, err, lockring.ErrOtherCluster)
	expect(t, <-waiting, lockring.ErrOtherCluster)
	expect(t, lock.Unlock(), lockring.ErrOtherCluster)
}

func TestEndedLeaseIsNotReturned(t *testing.T) {
	t.Parallel()
	var acquires atomic.Int32
	endpoint := intercept(t, shared.nodes[0].API,
		func(w http.ResponseWriter, r *http.Request, forward http.Handler) {
			if strings.HasSuffix(r.URL.Path, "/acquire") && acquires.Add(1) == 1 {
				forward.ServeHTTP(httptest.NewRecorder(), r)
				shared.request(t, "POST", "/v1/locks/ended/break", `{"reason": "test"}`, new(any))
				panic(http.ErrAbortHandler)
			}
			forward.ServeHTTP(w, r)
		})
	// Unlock would fail if Lock had returned the broken lease.
	unlock(t, take(t, newClient(t, endpoint, never), "ended"))
}

func TestBurstNeedsFewConnections(t *testing.T) {
	t.Parallel()
	const count = 400
	var running, most atomic.Int32
	endpoint := intercept(t, shared.nodes[0].API,
		func(w http.ResponseWriter, r *http.Request, forward http.Handler) {
			if now := running.Add(1); now > most.Load() {
				most.Store(now)
			}
			if !isRenewal(r) {
				time.Sleep(100 * time.Millisecond) // lets unlimited requests pile up
			}
			running.Add(-1)
			forward.ServeHTTP(w, r)
		})
	client := newClient(t, endpoint, never)

	locks := make(chan *lockring.Lock, count)
	for i := range count {
		go func() {
			lock, err := client.Lock(t.Context(), fmt.Sprint("burst/", i))
			expect(t, err, nil)
			locks <- lock
		}()
	}
	until(t, "all locks are held", func() bool { return len(locks) == count })

	if most.Load() > count/10 {
		t.Errorf("%d simultaneous requests", most.Load())
	}
	expect(t, client.Close(), nil)
}

// If callers stayed queued until their deadline, a contended lock would mostly be granted to
// callers that are about to time out.
func TestWaitLeavesTheQueueBeforeItsDeadline(t *testing.T) {
	t.Parallel()
	const timeout = 2 * time.Second
	endpoint := intercept(t, shared.nodes[0].API,
		func(w http.ResponseWriter, r *http.Request, forward http.Handler) {
			content, _ := io.ReadAll(r.Body)
			r.Body = io.NopCloser(bytes.NewReader(content))
			var body struct {
				WaitMS int64 `json:"wait_ms"`
			}
			json.Unmarshal(content, &body)
			if body.WaitMS > (timeout * 3 / 4).Milliseconds() {
				t.Errorf("waits for %d ms with a timeout of %v", body.WaitMS, timeout)
			}
			forward.ServeHTTP(w, r)
		})
	lock := take(t, newClient(t, shared.endpoints, never), "deadline")
	defer unlock(t, lock)

	client := newClient(t, endpoint, never)
	// Retry, because on a loaded host the rejection can arrive after the deadline.
	until(t, "the error says that the lock is held", func() bool {
		ctx, cancel := context.WithTimeoutCause(t.Context(), timeout, io.ErrNoProgress)
		defer cancel()
		_, err := client.Lock(ctx, "deadline")
		expect(t, err, io.ErrNoProgress)
		expect(t, err, context.DeadlineExceeded)
		expect(t, ctx.Err(), context.DeadlineExceeded)
		return errors.Is(err, lockring.ErrHeld)
	})
}
