//go:build linux

package kubernetes_test

import (
	"context"
	"encoding/json"
	"errors"
	"net/http"
	"net/http/httptest"
	"net/http/httputil"
	"net/url"
	"testing"
	"time"

	lockring "github.com/lockring/lockring/client/go"
	"github.com/lockring/lockring/client/go/kubernetes"
	"github.com/lockring/lockring/client/go/lockringtest"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
	"sigs.k8s.io/controller-runtime/pkg/manager"
	"sigs.k8s.io/controller-runtime/pkg/metrics/server"
)

const (
	// The timeout for each step of a test.
	patience = time.Minute
	// The duration of client-go's timers, so that no test can depend on them firing.
	never = time.Hour
	// An address on which nothing listens.
	apiServer = "http://127.0.0.1:1"
)

func receive[T any](t *testing.T, what string, from <-chan T) T {
	t.Helper()
	select {
	case value := <-from:
		return value
	case <-time.After(patience):
		t.Fatal("timed out waiting until", what)
		panic("unreachable")
	}
}

// An elector of client-go.
type elector struct {
	*kubernetes.Election
	leads  chan context.Context
	result chan error
}

func startElector(ctx context.Context, client *lockring.Client, identity string) *elector {
	e := &elector{
		kubernetes.NewElection(client, "e", identity),
		make(chan context.Context, 1), make(chan error, 1),
	}
	config := leaderelection.LeaderElectionConfig{
		Lock: e.Election, ReleaseOnCancel: true,
		LeaseDuration: 3 * never, RenewDeadline: 2 * never, RetryPeriod: never,
		Callbacks: leaderelection.LeaderCallbacks{
			OnStartedLeading: func(ctx context.Context) { e.leads <- ctx },
			OnStoppedLeading: func() {},
		},
	}
	go func() {
		e.result <- e.Run(ctx, func(ctx context.Context) error {
			leaderelection.RunOrDie(ctx, config)
			return nil
		})
	}()
	return e
}

func TestElectorsLeadOneAfterTheOther(t *testing.T) {
	t.Parallel()
	node := lockringtest.Start(t)
	ctx, resign := context.WithCancel(t.Context())
	defer resign()
	first := startElector(ctx, node.Client(), "first")
	receive(t, "the first leads", first.leads)
	fence, _ := first.Fence()
	second := startElector(t.Context(), node.Client(), "second")
	awaitCandidate(t, node, "e")
	if _, err := second.Fence(); err != kubernetes.ErrNotLeader || len(second.leads) > 0 {
		t.Fatal("the second leads, too:", err)
	}
	if holders, _ := node.Client().Holders(ctx, "e"); holders[0].Value != "first" {
		t.Error("the leader is", holders)
	}
	resign()
	if err := receive(t, "the first has resigned", first.result); err != nil {
		t.Error(err)
	}
	work := receive(t, "the second leads", second.leads)
	if next, err := second.Fence(); err != nil || next <= fence {
		t.Errorf("got the fence %d after %d: %v", next, fence, err)
	}

	node.Break("e")
	receive(t, "its work is cancelled", work.Done())
	if err := receive(t, "it has stopped", second.result); !errors.Is(err, lockring.ErrLost) {
		t.Error("got", err)
	}
	record := resourcelock.LeaderElectionRecord{HolderIdentity: "second"}
	if err := second.Update(ctx, record); !errors.Is(err, lockring.ErrLost) {
		t.Error("client-go can renew a lost lock:", err)
	}
}

// A runnable that needs no election, and does not stop.
type stubborn struct{ until <-chan struct{} }

func (stubborn) NeedLeaderElection() bool { return false }

func (s stubborn) Start(context.Context) error {
	<-s.until
	return nil
}

func TestManagerThatIsCutOffStopsBeforeTheNextLeads(t *testing.T) {
	t.Parallel()
	node := lockringtest.Start(t)
	target, _ := url.Parse(node.Endpoint)
	proxy := httptest.NewServer(httputil.NewSingleHostReverseProxy(target))
	client, err := lockring.New(lockring.Config{Endpoints: proxy.URL})
	check(t, err)
	election := kubernetes.NewElection(client, "e", "first", lockring.LockDelay(time.Second))

	// With these settings, client-go renews often, and a shutdown of the manager waits indefinitely
	// for the stubborn runnable.
	retry := 10 * time.Millisecond
	timeout := never
	m, err := manager.New(&rest.Config{Host: apiServer}, manager.Options{
		LeaderElection: true, LeaderElectionResourceLockInterface: election,
		BaseContext: election.Context, Metrics: server.Options{BindAddress: "0"},
		RetryPeriod: &retry, GracefulShutdownTimeout: &timeout,
	})
	check(t, err)

	leads := make(chan context.Context, 1)
	result := make(chan error, 1)
	check(t, m.Add(stubborn{t.Context().Done()}))
	check(t, m.Add(manager.RunnableFunc(func(ctx context.Context) error {
		leads <- ctx
		<-ctx.Done()
		return nil
	})))

	go func() { result <- election.Run(t.Context(), m.Start) }()
	work := receive(t, "the manager leads", leads)
	next := startElector(t.Context(), node.Client(), "next")
	awaitCandidate(t, node, "e")
	if work.Err() != nil {
		t.Fatal("the manager has stopped too early")
	}

	proxy.Close()
	receive(t, "the next leads", next.leads)
	if work.Err() == nil {
		t.Error("both lead")
	}
	if err := receive(t, "Run returns", result); !errors.Is(err, lockring.ErrLost) {
		t.Error("got", err)
	}
}

// awaitCandidate returns when a candidate waits for the lock.
func awaitCandidate(t *testing.T, node *lockringtest.Node, name string) {
	t.Helper()
	until(t, "a candidate waits", func() bool {
		response, err := http.Get(node.Endpoint + "/v1/locks/" + url.PathEscape(name))
		check(t, err)
		defer response.Body.Close()
		var lock struct {
			Waiters int `json:"queue_total"`
		}
		check(t, json.NewDecoder(response.Body).Decode(&lock))
		return lock.Waiters > 0
	})
}

func until(t *testing.T, what string, isTrue func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !isTrue(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting until", what)
		}
	}
}

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
