// Command adapter lets a test harness use the client: each line of its input is a command in JSON,
// and each line of its output an answer.
package main

import (
	"bufio"
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"runtime"
	"sync"
	"time"

	lockring "github.com/lockring/lockring/client/go"
)

type command struct {
	ID, Of  int
	Do      string
	Name    string
	TTL     time.Duration  `json:"ttl_ms"`
	Wait    *time.Duration `json:"wait_ms"`
	Shared  bool
	Permits []int
}

type answer map[string]any

var (
	clients = make(map[time.Duration]*lockring.Client) // by TTL
	cancels = make(map[int]context.CancelFunc)

	running sync.WaitGroup

	mu     sync.Mutex
	output = json.NewEncoder(os.Stdout)
	locks  = make(map[int]*lockring.Lock)
)

func main() {
	for input := bufio.NewScanner(os.Stdin); input.Scan(); {
		var c command
		if err := json.Unmarshal(input.Bytes(), &c); err != nil {
			log.Fatal(err)
		}
		switch c.Do {
		case "lock", "campaign":
			ctx, cancel := context.WithCancel(context.Background())
			cancels[c.ID] = cancel
			running.Add(1)
			go c.lock(ctx, clientFor(c.TTL))
		case "worker":
			running.Add(1)
			go c.work(clientFor(c.TTL))
		case "cancel":
			cancels[c.Of]()
			write(answer{"id": c.ID})
		case "release":
			running.Add(1)
			go c.release()
		case "drop":
			mu.Lock()
			delete(locks, c.Of)
			mu.Unlock()
			runtime.GC()
			write(answer{"id": c.ID})
		case "state":
			write(answer{"id": c.ID, "valid": held(c.Of).Err() == nil})
		}
	}
	for _, cancel := range cancels {
		cancel()
	}
	running.Wait()
	for _, lock := range locks {
		lock.Unlock()
	}
}

func clientFor(ttl time.Duration) *lockring.Client {
	if clients[ttl] == nil {
		client, err := lockring.New(lockring.Config{
			Endpoints: os.Getenv("LOCKRING_ENDPOINTS"),
			TTL:       ttl * time.Millisecond,
		})
		if err != nil {
			log.Fatal(err)
		}
		clients[ttl] = client
	}
	return clients[ttl]
}

func (c command) lock(ctx context.Context, client *lockring.Client) {
	defer running.Done()
	var options []lockring.Option
	if c.Shared {
		options = append(options, lockring.Shared())
	}
	if c.Permits != nil {
		options = append(options, lockring.Permits(c.Permits[0], c.Permits[1]))
	}
	take := client.Lock
	if c.Wait != nil {
		limited, cancel := context.WithTimeout(ctx, *c.Wait*time.Millisecond)
		defer cancel()
		if *c.Wait > 0 {
			ctx = limited
		} else {
			take = client.TryLock
		}
	}
	lock, err := take(ctx, c.Name, options...)
	switch {
	case errors.Is(err, lockring.ErrHeld), errors.Is(err, context.DeadlineExceeded):
		write(answer{"id": c.ID, "held": true})
	case errors.Is(err, context.Canceled):
		write(answer{"id": c.ID, "cancelled": true})
	case err != nil:
		write(answer{"id": c.ID, "error": err.Error()})
	default:
		mu.Lock()
		locks[c.ID] = lock
		mu.Unlock()
		write(answer{"id": c.ID, "fence": lock.Fence()})
		ctx := lock.Context(context.Background())
		context.AfterFunc(ctx, func() {
			if why := context.Cause(ctx); errors.Is(why, lockring.ErrLost) {
				write(answer{"lost": c.ID, "why": why.Error()})
			}
		})
	}
}

func (c command) work(client *lockring.Client) {
	defer running.Done()
	runtime.LockOSThread() // The thread ends with this goroutine.
	lock, err := client.Lock(context.Background(), c.Name)
	if err == nil {
		err = lock.Unlock()
	}
	c.done(err)
}

func (c command) release() {
	defer running.Done()
	c.done(held(c.Of).Unlock())
}

func (c command) done(err error) {
	if err != nil {
		write(answer{"id": c.ID, "error": err.Error()})
		return
	}
	write(answer{"id": c.ID})
}

func held(id int) *lockring.Lock {
	mu.Lock()
	defer mu.Unlock()
	return locks[id]
}

func write(a answer) {
	mu.Lock()
	defer mu.Unlock()
	output.Encode(a)
}
