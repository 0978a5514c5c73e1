//go:build unix

package lockring_test

import (
	"bytes"
	"context"
	"io"
	"net/http"
	"net/http/httptest"
	"slices"
	"strconv"
	"sync"
	"testing"

	lockring "github.com/lockring/lockring/client/go"
)

func expectCheckpoint(t *testing.T, client *lockring.Client, name, expected string) {
	t.Helper()
	lock := take(t, client, name)
	if text, ok := lock.Checkpoint(); !ok || text != expected {
		t.Errorf("got %q, %v instead of %q", text, ok, expected)
	}
	unlock(t, lock)
}

func TestInvalidUTF8IsNotSaved(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	lock := take(t, client, unique(t))
	if lock.Save(t.Context(), "\xff") == nil || lock.SaveAndUnlock("\xff") == nil {
		t.Error("JSON would have replaced the byte")
	}
	expect(t, lock.SaveAndUnlock("last"), nil)
	expect(t, lock.Save(t.Context(), "late"), lockring.ErrUnlocked)
	expect(t, lock.SaveAndUnlock("late"), lockring.ErrUnlocked)
	expectCheckpoint(t, client, unique(t), "last")
}

func TestGoroutinesSaveToEachOfMultipleLocks(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	names := []string{unique(t) + "b", unique(t) + "a"}
	lock, err := client.LockAll(t.Context(), names)
	if err != nil {
		t.Fatal(err)
	}
	var saves sync.WaitGroup
	for i := range 40 {
		saves.Go(func() { expect(t, lock.SaveTo(t.Context(), names[i%2], strconv.Itoa(i)), nil) })
	}
	saves.Wait()
	if lock.SaveTo(t.Context(), "other", "") == nil || lock.SaveAndUnlock("") == nil {
		t.Error("the write names none of the locks")
	}
	unlock(t, lock)
	for _, name := range names {
		text, _ := lock.CheckpointOf(name)
		expectCheckpoint(t, client, name, text)
	}
}

func TestCanceledSaveDoesNotObstructTheNext(t *testing.T) {
	t.Parallel()
	ctx, cancel := context.WithCancel(t.Context())
	loseResponse := func(w http.ResponseWriter, r *http.Request, forward http.Handler) {
		body, _ := io.ReadAll(r.Body)
		r.Body = io.NopCloser(bytes.NewReader(body))
		if !bytes.Contains(body, []byte(`"old"`)) {
			forward.ServeHTTP(w, r)
			return
		}
		forward.ServeHTTP(httptest.NewRecorder(), r)
		cancel()
		<-r.Context().Done()
	}
	client := newClient(t, intercept(t, shared.nodes[0].API, loseResponse), never)
	lock := take(t, client, unique(t))
	expect(t, lock.Save(ctx, "old"), context.Canceled)
	expect(t, lock.Save(t.Context(), "new"), nil)
	expect(t, lock.Save(ctx, "canceled"), context.Canceled)
	unlock(t, lock)
	expectCheckpoint(t, client, unique(t), "new")
}

func TestLockAnyIsExclusiveAndKeepsTheList(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	names := []string{unique(t) + "b", unique(t) + "b", unique(t) + "a"}
	if _, err := client.LockAny(t.Context(), names, lockring.Shared()); err == nil {
		t.Error("a shared lock was granted")
	}
	for _, expected := range slices.Clone(names[1:]) {
		lock, err := client.TryLockAny(t.Context(), names)
		if err != nil || lock.Name() != expected || names[1] != names[0] {
			t.Fatal(lock, err, names)
		}
		defer unlock(t, lock)
	}
	_, err := client.TryLockAny(t.Context(), names)
	expect(t, err, lockring.ErrHeld)
}
