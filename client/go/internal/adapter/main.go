// Command adapter exposes the client to the scenario test harness. It reads one JSON command per
// line from standard input, and writes one JSON response per line to standard output. See
// tests/scenarios/README.md in the repository.
package main

import (
	"bufio"
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"runtime"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	lockring "github.com/lockring/lockring/client/go"
)

type command struct {
	ID, Of               int
	Do, Name, Value      string
	Text                 string
	Others, Alternatives []string
	Shared               bool
	Permits              []int
	Steps, Tasks, Rounds int
	MS                   milliseconds
	TTL                  milliseconds  `json:"ttl_ms"`
	Wait                 *milliseconds `json:"wait_ms"`
	LockDelay            milliseconds  `json:"lock_delay_ms"`
	MaxHold              *milliseconds `json:"max_hold_ms"`
	Period               milliseconds  `json:"period_ms"`
}

type milliseconds int64

func (ms milliseconds) duration() time.Duration { return time.Duration(ms) * time.Millisecond }

type response map[string]any

var (
	client *lockring.Client

	mu     sync.Mutex
	output = json.NewEncoder(os.Stdout)
	locks  = make(map[int]*lockring.Lock)
)

func main() {
	var err error
	client, err = lockring.NewFromEnv()
	if err != nil {
		log.Fatal(err)
	}
	cancels := make(map[int]context.CancelFunc)
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		var c command
		if err := json.Unmarshal(input.Bytes(), &c); err != nil {
			log.Fatal(err)
		}
		if c.Do == "cancel" {
			cancels[c.Of]()
			write(response{"id": c.ID})
			continue
		}
		ctx, cancel := context.WithCancel(context.Background())
		cancels[c.ID] = cancel
		go c.run(ctx)
	}
	releaseAll()
	if err := client.Close(); err != nil {
		log.Print(err)
	}
}

func releaseAll() {
	var releases sync.WaitGroup
	mu.Lock()
	for _, lock := range locks {
		releases.Add(1)
		go func() {
			defer releases.Done()
			lock.Unlock()
		}()
	}
	mu.Unlock()
	releases.Wait()
}

func (c command) run(ctx context.Context) {
	result := response{"id": c.ID}
	var err error
	switch c.Do {
	case "lock", "campaign":
		var lock *lockring.Lock
		if lock, err = c.lock(ctx); err == nil {
			result.describe(lock)
		}
	case "state":
		result["valid"] = lockByID(c.Of).Err() == nil
		result.describe(lockByID(c.Of))
	case "save":
		err = lockByID(c.Of).Save(ctx, c.Text)
	case "clear":
		err = lockByID(c.Of).ClearCheckpoint(ctx)
	case "finish":
		err = lockByID(c.Of).SaveAndUnlock(c.Text)
	case "release":
		err = lockByID(c.Of).Unlock()
	case "complete":
		err = lockByID(c.Of).Complete(c.Period.duration())
	case "drop":
		mu.Lock()
		delete(locks, c.Of)
		mu.Unlock()
		runtime.GC()
	case "worker":
		runtime.LockOSThread() // The thread exits with this goroutine.
		err = c.withLock(ctx, func() {})
	case "observe":
		err = c.observe(ctx)
	case "block":
		c.block()
	case "count":
		result["overlaps"], err = c.count(ctx)
	case "close":
		err = client.Close()
	default:
		err = errors.New("unknown command " + c.Do)
	}

	var refusal *lockring.Error
	switch {
	case errors.Is(err, lockring.ErrHeld) && errors.As(err, &refusal):
		result["held"] = true
		if refusal.DelayCause != "" {
			result["delay_cause"] = refusal.DelayCause
			result["retry_after_ms"] = refusal.RetryAfterMS
		}
	case errors.Is(err, context.Canceled):
		result["cancelled"] = true
	case err != nil:
		result["error"] = err.Error()
		result["is_lost"] = errors.Is(err, lockring.ErrLost)
	}
	write(result)
}

func (r response) describe(lock *lockring.Lock) {
	r["lock"], r["fence"] = lock.Name(), lock.Fence()
	if index, ok := lock.Index(); ok {
		r["index"] = index
	}
	if text, ok := lock.Checkpoint(); ok {
		r["checkpoint"] = text
	}
}

func (c command) lock(ctx context.Context) (lock *lockring.Lock, err error) {
	wait, try := client.LockAll, client.TryLockAll
	if c.Alternatives != nil {
		wait, try = client.LockAny, client.TryLockAny
	}
	switch names := slices.Concat([]string{c.Name}, c.Others, c.Alternatives); {
	case c.Do == "campaign":
		lock, err = client.Campaign(ctx, c.Name, c.Value, c.options()...)
	case c.Wait == nil:
		lock, err = wait(ctx, names, c.options()...)
	default:
		limited, cancel := context.WithTimeout(ctx, c.Wait.duration())
		defer cancel()
		lock, err = wait(limited, names, c.options()...)
		if errors.Is(err, context.DeadlineExceeded) && !errors.Is(err, lockring.ErrHeld) {
			// The deadline passed before the cluster reported whether the lock is held.
			lock, err = try(ctx, names, c.options()...)
		}
	}
	if err != nil {
		return nil, err
	}
	mu.Lock()
	locks[c.ID] = lock
	mu.Unlock()
	go c.report(lock.Context(context.Background()), lock.Revoked())
	return lock, nil
}

func (c command) options() []lockring.Option {
	options := []lockring.Option{lockring.LockDelay(c.LockDelay.duration())}
	if c.MaxHold != nil {
		options = append(options, lockring.MaxHold(c.MaxHold.duration()))
	}
	if c.TTL != 0 {
		options = append(options, lockring.TTL(c.TTL.duration()))
	}
	if c.Shared {
		options = append(options, lockring.Shared())
	}
	if c.Permits != nil {
		options = append(options, lockring.Permits(c.Permits[0], c.Permits[1]))
	}
	return options
}

// report writes a message when the lock is revoked or lost. It keeps no reference to the Lock, so
// that the "drop" command can have the Lock garbage collected.
func (c command) report(ctx context.Context, revoked <-chan struct{}) {
	select {
	case <-revoked:
	case <-ctx.Done():
	}
	if lock := lockByID(c.ID); lock != nil && !lock.Revocation().Deadline.IsZero() {
		write(response{"revoked": c.ID, "reason": lock.Revocation().Reason})
	}
	<-ctx.Done()
	if why := context.Cause(ctx); errors.Is(why, lockring.ErrLost) {
		write(response{"lost": c.ID, "why": why.Error()})
	}
}

func (c command) observe(ctx context.Context) error {
	for leader, err := range client.Observe(ctx, c.Name) {
		if err != nil || cmp.Or(leader, &lockring.Holder{}).Value == c.Value {
			return err
		}
	}
	return nil
}

// block starves the client of CPU time by running busy loops with GOMAXPROCS set to 1. Go preempts
// busy goroutines, so this is as close as a Go program gets to blocking the client. Using more
// processors would only slow down other scenarios.
func (c command) block() {
	defer runtime.GOMAXPROCS(runtime.GOMAXPROCS(1))
	end := time.Now().Add(c.MS.duration() * time.Duration(c.Steps))
	for range 8 {
		go func() {
			for time.Now().Before(end) {
			}
		}()
	}
	time.Sleep(time.Until(end))
}

// count acquires the lock c.Rounds times in each of c.Tasks goroutines, and returns how often two
// goroutines held the lock at the same time.
func (c command) count(ctx context.Context) (int32, error) {
	var inside, overlaps atomic.Int32
	work := func() {
		if inside.Add(1) > 1 {
			overlaps.Add(1)
		}
		time.Sleep(time.Millisecond)
		inside.Add(-1)
	}
	results := make(chan error)
	for range c.Tasks {
		go func() {
			var err error
			for range c.Rounds {
				err = cmp.Or(err, c.withLock(ctx, work))
			}
			results <- err
		}()
	}
	var err error
	for range c.Tasks {
		err = cmp.Or(err, <-results)
	}
	return overlaps.Load(), err
}

func (c command) withLock(ctx context.Context, work func()) error {
	lock, err := client.Lock(ctx, c.Name)
	if err != nil {
		return err
	}
	work()
	return lock.Unlock()
}

func lockByID(id int) *lockring.Lock {
	mu.Lock()
	defer mu.Unlock()
	return locks[id]
}

func write(result response) {
	mu.Lock()
	defer mu.Unlock()
	output.Encode(result)
}
