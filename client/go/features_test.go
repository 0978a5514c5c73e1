//go:build unix

package lockring_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"iter"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	lockring "github.com/lockring/lockring/client/go"
	"github.com/lockring/lockring/client/go/lockringtest"
)

func expectHeld(t *testing.T, client *lockring.Client, name string) {
	t.Helper()
	_, err := client.TryLock(t.Context(), name)
	expect(t, err, lockring.ErrHeld)
}

func TestSeveralLocksAreTakenInOrder(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	names := []string{"all-c", "all-b", "all-a"}
	obstacle := take(t, client, "all-b")
	_, err := client.TryLockAll(t.Context(), names)
	expect(t, err, lockring.ErrHeld)
	granted := make(chan *lockring.Lock)
	go func() {
		lock, err := client.LockAll(t.Context(), names)
		expect(t, err, nil)
		granted <- lock
	}()
	shared.waitForQueue(t, "all-b")
	expectHeld(t, client, "all-a")
	unlock(t, take(t, client, "all-c"))
	unlock(t, obstacle)
	lock := <-granted
	if lock.Fence() != lock.FenceOf("all-c") || lock.FenceOf("all-a") >= lock.FenceOf("all-b") {
		t.Error(lock.Fence(), lock.FenceOf("all-a"), lock.FenceOf("all-b"), lock.FenceOf("all-c"))
	}
	unlock(t, lock)
}

func TestSemaphoreThatIsListedTwiceIsRejected(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	_, err := client.LockAll(t.Context(), []string{"gpus", "gpus"}, lockring.Permits(1, 4))
	if err == nil || !strings.Contains(err.Error(), "listed twice") {
		t.Errorf("got %v", err)
	}
}

func TestSeveralLocksAreLostTogether(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	lock, err := client.TryLockAll(t.Context(), []string{"both-a", "both-b"}, lockring.TTL(short))
	if err != nil {
		t.Fatal(err)
	}
	shared.request(t, "POST", "/v1/locks/both-b/break", `{"reason": "test"}`, new(any))
	waitForLoss(t, lock)
	until(t, "the loss is logged", func() bool { return warnings(t, "lockring: lock lost") == 1 })
	expect(t, lock.Unlock(), lockring.ErrLost)
	unlock(t, take(t, client, "both-a"))
}

func TestLockDelayFollowsOnlyALoss(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, shared.nodes[0])
	delay := lockring.LockDelay(time.Minute)
	client := newClient(t, proxy.URL, never)
	unlock(t, take(t, client, unique(t), delay))
	lock := take(t, client, unique(t), delay, lockring.TTL(short))
	proxy.isCut.Store(true)
	waitForLoss(t, lock)
	proxy.isCut.Store(false)
	expect(t, lock.Unlock(), lockring.ErrLost)
	expect(t, client.Close(), nil)
	other := newClient(t, shared.endpoints, never)
	until(t, "the session has expired", func() bool {
		holders, err := other.Holders(t.Context(), unique(t))
		return err == nil && len(holders) == 0
	})
	expectHeld(t, other, unique(t))
}

func TestCompletedJobIsNotRepeated(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	lock := take(t, client, unique(t))
	expect(t, lock.Complete(time.Hour), nil)
	expect(t, lock.Unlock(), lockring.ErrUnlocked)
	expectHeld(t, client, unique(t))
}

func TestRevokedLockIsKeptUntilItsDeadline(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, short)
	lock := take(t, client, "revoked")
	revoke := func(deadline time.Duration) {
		request := fmt.Sprintf(`{"reason": "test", "deadline_ms": %d}`, deadline.Milliseconds())
		shared.request(t, "POST", "/v1/locks/revoked/revoke", request, new(any))
	}
	revoke(never)
	select {
	case <-lock.Revoked():
	case <-time.After(patience):
	}
	notice := lock.Revocation()
	left := time.Until(notice.Deadline)
	if notice.Reason != "test" || left < never/2 || left > never {
		t.Error(notice)
	}
	expect(t, lock.Err(), nil)
	revoke(0)
	next := take(t, client, "revoked")
	expect(t, lock.Err(), lockring.ErrLost)
	unlock(t, next)
}

func TestObserverSeesEachLeader(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	next, stop := iter.Pull2(client.Observe(ctx, "the election"))
	defer stop()
	for _, value := range []string{"first", "second"} {
		if leader, err, _ := next(); leader != nil || err != nil {
			t.Fatal(leader, err)
		}
		lock, err := client.Campaign(ctx, "the election", value)
		if err != nil {
			t.Fatal(err)
		}
		expected := lockring.Holder{Owner: t.Name(), Value: value, Fence: lock.Fence()}
		if leader, err, _ := next(); leader == nil || *leader != expected {
			t.Fatal(leader, err)
		}
		unlock(t, lock)
	}
	client.Close()
	for _, err := range client.Observe(ctx, "the election") {
		expect(t, err, lockring.ErrClosed)
	}
}

func TestCloseEndsWaitsButHandsOverNoHeldLock(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	other := newClient(t, shared.endpoints, never)
	lock := take(t, client, "closed")
	waiting := make(chan error)
	go func() {
		_, err := client.Lock(t.Context(), "closed")
		waiting <- err
	}()
	shared.waitForQueue(t, "closed")
	expect(t, client.Close(), nil)
	if holders, err := other.Holders(t.Context(), "closed"); err != nil || len(holders) != 1 {
		t.Error(holders, err)
	}
	_, later := client.TryLock(t.Context(), "closed")
	for _, err := range []error{<-waiting, later, lock.Err(), lock.Unlock()} {
		expect(t, err, lockring.ErrClosed)
	}
	expect(t, lock.Err(), lockring.ErrLost)
	unlock(t, take(t, other, "closed"))
	expect(t, client.Close(), nil)
}

func TestTokenFileIsReadAgain(t *testing.T) {
	t.Parallel()
	var sent atomic.Value
	endpoint := intercept(t, shared.nodes[0].API,
		func(w http.ResponseWriter, r *http.Request, forward http.Handler) {
			sent.Store(r.Header.Get("Authorization"))
			r.Header.Del("Authorization")
			forward.ServeHTTP(w, r)
		})
	config := lockring.Config{Endpoints: endpoint, TokenFile: filepath.Join(t.TempDir(), "token")}
	_, err := lockring.New(config)
	expect(t, err, os.ErrNotExist)
	expect(t, os.WriteFile(config.TokenFile, []byte("first\n"), 0o600), nil)
	client := configure(t, config)
	for _, step := range [][2]string{{"", "first"}, {"second\n", "second"}, {"", "second"}} {
		expect(t, os.WriteFile(config.TokenFile, []byte(step[0]), 0o600), nil)
		_, err := client.Holders(t.Context(), "x")
		if err != nil || sent.Load() != "Bearer "+step[1] {
			t.Error(step, sent.Load(), err)
		}
	}
}

func TestProxyWithPathAndClientCertificate(t *testing.T) {
	t.Parallel()
	server := interceptingServer(t, shared.nodes[0].API,
		func(w http.ResponseWriter, r *http.Request, forward http.Handler) {
			http.StripPrefix("/lockring", forward).ServeHTTP(w, r)
		})
	server.TLS = &tls.Config{ClientAuth: tls.RequireAnyClientCert}
	server.StartTLS()
	config := &tls.Config{RootCAs: x509.NewCertPool(), Certificates: server.TLS.Certificates}
	config.RootCAs.AddCert(server.Certificate())
	client := configure(t, lockring.Config{Endpoints: server.URL + "/lockring/", TLS: config})
	lock := take(t, client, "behind/proxy")
	host, _ := os.Hostname()
	owner := fmt.Sprintf("%s/%d", host, os.Getpid())
	holders, err := client.Holders(t.Context(), "behind/proxy")
	if err != nil || len(holders) != 1 || holders[0].Owner != owner {
		t.Error(holders, err)
	}
	unlock(t, lock)
}

func TestNodeForTestsTakesALockAway(t *testing.T) {
	t.Parallel()
	node := lockringtest.Start(t)
	lock := take(t, node.Client(), "a/b")
	node.Break("a/b")
	waitForLoss(t, lock)
}
