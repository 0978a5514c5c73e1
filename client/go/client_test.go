//go:build unix

package lockring_test

import (
	"bufio"
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"log"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"sync"
	"sync/atomic"
	"syscall"
	"testing"
	"time"

	lockring "github.com/lockring/lockring/client/go"
)

const (
	// A TTL that is longer than the tests.
	never = time.Hour
	// The timeout for each step of a test.
	patience = time.Minute
)

func newClient(t *testing.T, endpoints string, ttl time.Duration) *lockring.Client {
	t.Helper()
	return configure(t, lockring.Config{
		Endpoints: endpoints, TTL: ttl, Owner: t.Name(), Logger: slog.With("test", unique(t)),
	})
}

func configure(t *testing.T, config lockring.Config) *lockring.Client {
	t.Helper()
	client, err := lockring.New(config)
	if err != nil {
		t.Fatal(err)
	}
	return client
}

// unique returns a name that differs between the runs of "go test -count".
func unique(t *testing.T) string { return fmt.Sprintf("%s-%p", t.Name(), t) }

// until returns when a condition is true.
func until(t *testing.T, what string, isTrue func() bool) {
	t.Helper()
	for deadline := time.Now().Add(patience); !isTrue(); time.Sleep(5 * time.Millisecond) {
		if time.Now().After(deadline) {
			t.Fatal("timed out waiting until", what)
		}
	}
}

// expect fails unless an error is or wraps the expected one.
func expect(t *testing.T, err, expected error) {
	t.Helper()
	if !errors.Is(err, expected) {
		t.Errorf("got %v instead of %v", err, expected)
	}
}

// take waits for a lock.
func take(
	t *testing.T, c *lockring.Client, name string, options ...lockring.Option,
) *lockring.Lock {
	t.Helper()
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	lock, err := c.Lock(ctx, name, options...)
	if err != nil {
		t.Fatal(err)
	}
	return lock
}

// takeLater starts waiting for a held lock in the background, and returns a function that blocks
// until the lock is granted.
func takeLater(t *testing.T, at *cluster, c *lockring.Client, name string) func() *lockring.Lock {
	t.Helper()
	granted := make(chan *lockring.Lock, 1)
	go func() {
		lock, err := c.Lock(t.Context(), name)
		if err != nil {
			t.Error(err)
		}
		granted <- lock
	}()
	at.waitForQueue(t, name)
	return func() *lockring.Lock {
		select {
		case lock := <-granted:
			return lock
		case <-time.After(patience):
			t.Fatalf("%q was not granted", name)
			return nil
		}
	}
}

func unlock(t *testing.T, lock *lockring.Lock) {
	t.Helper()
	if err := lock.Unlock(); err != nil {
		t.Error(err)
	}
}

// waitForLoss returns when the context of a lock is canceled because of its loss.
func waitForLoss(t *testing.T, lock *lockring.Lock) {
	t.Helper()
	defer runtime.KeepAlive(lock)
	ctx := lock.Context(t.Context())
	select {
	case <-ctx.Done():
	case <-time.After(patience):
	}
	if cause := context.Cause(ctx); !errors.Is(cause, lockring.ErrLost) {
		t.Fatal("not lost, but", cause)
	}
}

func TestLockExcludesOthers(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	var holders atomic.Int32
	var last atomic.Uint64
	var all sync.WaitGroup
	for range 20 {
		all.Add(1)
		go func() {
			defer all.Done()
			lock, err := client.Lock(t.Context(), "exclusive")
			if err != nil {
				t.Error(err)
				return
			}
			if others := holders.Add(1) - 1; others > 0 {
				t.Errorf("%d others have the lock", others)
			}
			if before := last.Swap(lock.Fence()); before >= lock.Fence() {
				t.Errorf("fence %d after %d", lock.Fence(), before)
			}
			holders.Add(-1)
			unlock(t, lock)
		}()
	}
	all.Wait()
}

func TestTryLockDoesNotWait(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	lock := take(t, client, "a/b c", lockring.Value("http://10.0.0.7:8080"))
	if _, err := client.TryLock(t.Context(), "a/b c"); !errors.Is(err, lockring.ErrHeld) {
		t.Error(err)
	}
	holders, err := client.Holders(t.Context(), "a/b c")
	expected := lockring.Holder{Owner: t.Name(), Value: "http://10.0.0.7:8080", Fence: lock.Fence()}
	if err != nil || len(holders) != 1 || holders[0] != expected {
		t.Error(holders, err)
	}
	if lock.Err() != nil {
		t.Error(lock.Err())
	}
	unlock(t, lock)
	if lock.Err() == nil || lock.Unlock() == nil {
		t.Error("the lock is still held")
	}
}

func TestWrongEndpointIsReported(t *testing.T) {
	t.Parallel()
	server := httptest.NewServer(http.NotFoundHandler())
	server.Close()
	_, err := newClient(t, server.URL, never).Lock(t.Context(), "x")
	expect(t, err, syscall.ECONNREFUSED)
	expect(t, err, lockring.ErrUnavailable)
	if _, err := lockring.New(lockring.Config{Endpoints: "ftp://127.0.0.1:7420"}); err == nil {
		t.Error("an endpoint with another scheme was accepted")
	}
}

func TestOtherNodesDoNotHideAFailure(t *testing.T) {
	t.Parallel()
	untrusted := httptest.NewTLSServer(nil)
	closed := httptest.NewServer(nil)
	defer untrusted.Close()
	closed.Close()
	_, err := newClient(t, untrusted.URL+","+closed.URL, never).Holders(t.Context(), "x")
	var refused *tls.CertificateVerificationError
	if !errors.As(err, &refused) || !errors.Is(err, syscall.ECONNREFUSED) {
		t.Error(err)
	}
}

func TestLocksCanBeShared(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	for name, option := range map[string]lockring.Option{
		"shared":  lockring.Shared(),
		"permits": lockring.Permits(1, 2),
	} {
		first := take(t, client, name, option)
		second := take(t, client, name, option)
		if _, err := client.TryLock(t.Context(), name); !errors.Is(err, lockring.ErrHeld) {
			t.Error(name, err)
		}
		unlock(t, first)
		unlock(t, second)
	}
}

func TestCancelledWaitLeavesNoLockBehind(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	for range 50 {
		lock := take(t, client, "cancelled")
		ctx, cancel := context.WithCancel(t.Context())
		waiting := make(chan struct{})
		go func() {
			defer close(waiting)
			next, err := client.Lock(ctx, "cancelled")
			if err == nil {
				unlock(t, next)
			} else if !errors.Is(err, context.Canceled) {
				t.Error(err)
			}
		}()
		shared.waitForQueue(t, "cancelled")
		// Cancel and unlock concurrently, so that the lock is often granted to the canceled call.
		go cancel()
		unlock(t, lock)
		<-waiting
	}
	unlock(t, take(t, client, "cancelled"))
}

func TestDroppedLockStaysHeldUntilClose(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, never)
	work := take(t, client, "dropped").Context(t.Context())
	until(t, "a warning is logged", func() bool {
		runtime.GC()
		return warnings(t, "garbage collected without Unlock") == 1
	})
	_, err := client.TryLock(t.Context(), "dropped")
	expect(t, err, lockring.ErrHeld)
	expect(t, client.Close(), nil)
	<-work.Done()
	expect(t, context.Cause(work), lockring.ErrClosed)
}

func TestBrokenLockIsLost(t *testing.T) {
	t.Parallel()
	client := newClient(t, shared.endpoints, 3*time.Second)
	lock := take(t, client, "broken")
	shared.request(t, "POST", "/v1/locks/broken/break", `{"reason": "test"}`, new(any))
	waitForLoss(t, lock)
	if err := lock.Unlock(); !errors.Is(err, lockring.ErrLost) {
		t.Error(err)
	}
}

func TestLostAnswerIsRequestedAgain(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, shared.nodes[0])
	client := newClient(t, proxy.URL, never)
	lock := take(t, client, "answer")
	if count := proxy.acquires.Load(); count != 2 {
		t.Errorf("%d requests for the lock", count)
	}
	holders, err := client.Holders(t.Context(), "answer")
	if err != nil || len(holders) != 1 || holders[0].Fence != lock.Fence() {
		t.Error(holders, err)
	}
	unlock(t, lock)
}

func TestLossIsNoticedBeforeTheNextGrant(t *testing.T) {
	t.Parallel()
	proxy := startProxy(t, shared.nodes[0])
	for name, fault := range map[string]func(){
		"unreachable": func() { proxy.isCut.Store(true) },
		"taken-away": func() {
			request := `{"reason": "test", "deadline_ms": 0}`
			shared.request(t, "POST", "/v1/locks/taken-away/revoke", request, new(any))
		},
	} {
		lock := take(t, newClient(t, proxy.URL, time.Second), name)
		held := lock.Context(t.Context())
		fault()
		next := take(t, newClient(t, shared.endpoints, never), name)
		if held.Err() == nil || !errors.Is(lock.Err(), lockring.ErrLost) {
			t.Error("two clients have the lock", name)
		}
		proxy.isCut.Store(false)
		if err := lock.Unlock(); !errors.Is(err, lockring.ErrLost) {
			t.Error(err)
		}
		unlock(t, next)
	}
}

func TestLockSurvivesTheLeader(t *testing.T) {
	t.Parallel()
	for name, fault := range map[string]syscall.Signal{
		"killed": syscall.SIGKILL,
		"paused": syscall.SIGSTOP,
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			cluster := ownCluster(t)
			ttl := 10 * time.Second
			client := newClient(t, cluster.endpoints, ttl)
			lock := take(t, client, "lock")
			next := takeLater(t, cluster, newClient(t, cluster.endpoints, ttl), "lock")
			signal(fault, cluster.leader(t))
			select {
			case <-lock.Context(t.Context()).Done():
				t.Error(lock.Err())
			case <-time.After(ttl + time.Second):
			}
			unlock(t, lock)
			unlock(t, next())
		})
	}
}

func TestOutage(t *testing.T) {
	t.Parallel()
	cluster := ownCluster(t)
	// The client must not fail over to the nodes of a different cluster.
	short := newClient(t, cluster.endpoints+","+shared.endpoints, 3*time.Second)
	long := newClient(t, cluster.endpoints, never)
	lost := take(t, short, "lost")
	released := take(t, long, "released")
	next := takeLater(t, cluster, short, "released")
	signal(syscall.SIGSTOP, cluster.nodes...)
	end := time.Now().Add(5 * time.Second)

	// The client detects the loss without a response from any node.
	waitForLoss(t, lost)
	if err := lost.Unlock(); !errors.Is(err, lockring.ErrLost) {
		t.Error(err)
	}
	outage := max(time.Until(end), time.Second)
	time.AfterFunc(outage, func() { signal(syscall.SIGCONT, cluster.nodes...) })
	unlock(t, released)
	// The client still waits, although its TTL has passed.
	lock := next()
	holders, err := long.Holders(t.Context(), "released")
	if err != nil || len(holders) != 1 || holders[0].Fence != lock.Fence() {
		t.Error("another cluster has granted the lock", holders, err)
	}
	unlock(t, lock)
	// The lost lock has been released in the background.
	unlock(t, take(t, long, "lost"))
}

// A holder is a child process that holds a lock.
type holder struct {
	*exec.Cmd
	stdin  io.Closer
	stdout *bufio.Scanner
}

func startHolder(t *testing.T, lock string, ttl time.Duration) holder {
	command := exec.Command(os.Args[0])
	command.Env = append(os.Environ(),
		"LOCKRING_TEST_HOLD="+lock, "LOCKRING_TEST_TTL="+ttl.String())
	stdin, _ := command.StdinPipe()
	stdout, _ := command.StdoutPipe()
	if err := command.Start(); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() {
		command.Process.Kill()
		command.Wait()
	})
	h := holder{command, stdin, bufio.NewScanner(stdout)}
	h.expect(t, "held")
	return h
}

// expect reads a line that the process has printed.
func (h holder) expect(t *testing.T, line string) {
	t.Helper()
	if h.stdout.Scan(); h.stdout.Text() != line {
		t.Fatalf("got %q instead of %q", h.stdout.Text(), line)
	}
}

// hold is the main function of a holder process. When its standard input is closed, it prints
// "lost" if it has lost the lock.
func hold(name string) {
	ttl, _ := time.ParseDuration(os.Getenv("LOCKRING_TEST_TTL"))
	endpoints := os.Getenv("LOCKRING_ENDPOINTS")
	client, err := lockring.New(lockring.Config{Endpoints: endpoints, TTL: ttl})
	if err != nil {
		log.Fatal(err)
	}
	lock, err := client.Lock(context.Background(), name)
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("held")
	io.ReadAll(os.Stdin)
	if errors.Is(lock.Err(), lockring.ErrLost) {
		fmt.Println("lost")
	}
	fmt.Println("end")
}

func TestPausedProcessNoticesTheLoss(t *testing.T) {
	t.Parallel()
	process := startHolder(t, "paused", time.Second)
	process.Process.Signal(syscall.SIGSTOP)
	lock := take(t, newClient(t, shared.endpoints, never), "paused")
	// Close stdin first, so that the process checks the lock as soon as it resumes.
	process.stdin.Close()
	process.Process.Signal(syscall.SIGCONT)
	process.expect(t, "lost")
	unlock(t, lock)
}

func TestLockOfKilledProcessIsFreeAtOnce(t *testing.T) {
	t.Parallel()
	process := startHolder(t, "killed", never)
	process.Process.Kill()
	process.Wait()
	// A new client looks for dead processes.
	unlock(t, take(t, newClient(t, shared.endpoints, never), "killed"))
}

func TestReadme(t *testing.T) {
	t.Parallel()
	readme, err := os.ReadFile("README.md")
	if err != nil {
		t.Fatal(err)
	}
	blocks := regexp.MustCompile("(?s)```(?:sh|go)\n(.*?)```").FindAllSubmatch(readme, -1)
	install := blocks[0][1]
	program := blocks[1][1]
	// The other blocks are declarations, which must compile.
	others := []byte(`package main
		import ("context"; "crypto/tls"; "crypto/x509"; "errors"; "log"; "testing"; "time")
		import "net/http"
		import lockring "github.com/lockring/lockring/client/go"
		import "github.com/lockring/lockring/client/go/lockringtest"
	`)
	for _, block := range blocks[2:] {
		others = append(others, block[1]...)
	}

	// The commands expect the repository beside the module of the user.
	repository, err := filepath.Abs("../..")
	if err != nil {
		t.Fatal(err)
	}
	module := filepath.Join(t.TempDir(), "app")
	if err := errors.Join(
		os.Mkdir(module, 0o700),
		os.Symlink(repository, filepath.Join(module, "../lockring")),
		os.WriteFile(filepath.Join(module, "main.go"), program, 0o600),
		os.WriteFile(filepath.Join(module, "others.go"), others, 0o600),
	); err != nil {
		t.Fatal(err)
	}
	script := fmt.Sprintf("go mod init example.org/app\n%sgo run .", install)
	command := exec.Command("sh", "-ec", script)
	command.Dir = module
	if output, err := command.CombinedOutput(); !bytes.HasSuffix(output, []byte("charging\n")) {
		t.Errorf("%s%v", output, err)
	}
}
