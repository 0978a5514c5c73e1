// Takes and releases locks as standard input says; see ../README.md.
package main

import (
	"bufio"
	"context"
	"fmt"
	"log"
	"math"
	"os"
	"runtime"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	lockring "github.com/lockring/lockring/client/go"
	"github.com/redis/go-redis/v9"
	etcd "go.etcd.io/etcd/client/v3"
	"go.etcd.io/etcd/client/v3/concurrency"
)

type pair func(caller int, name string) (fence uint64, err error)

const callersMax = 256

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func withLockring() pair {
	client := must(lockring.NewFromEnv())
	return func(_ int, name string) (uint64, error) {
		lock, err := client.Lock(context.Background(), name)
		if err != nil {
			return 0, err
		}
		return lock.Fence(), lock.Unlock()
	}
}

// Each caller keeps its session, so a lock takes no request for a lease.
func withEtcd(address string) pair {
	client := must(etcd.New(etcd.Config{Endpoints: []string{address}}))
	var sessions [callersMax]*concurrency.Session
	return func(caller int, name string) (uint64, error) {
		if sessions[caller] == nil {
			sessions[caller] = must(concurrency.NewSession(client))
		}
		mutex := concurrency.NewMutex(sessions[caller], name)
		if err := mutex.Lock(context.Background()); err != nil {
			return 0, err
		}
		return 0, mutex.Unlock(context.Background())
	}
}

func withRedsync(address string) pair {
	server := redis.NewClient(&redis.Options{Addr: address, PoolSize: callersMax})
	locks := redsync.New(goredis.NewPool(server))
	return func(_ int, name string) (uint64, error) {
		delay := redsync.WithRetryDelay(time.Millisecond)
		mutex := locks.NewMutex(name, redsync.WithTries(math.MaxInt), delay)
		err := mutex.Lock()
		if err == nil {
			_, err = mutex.Unlock()
		}
		return 0, err
	}
}

func load(run pair, callers, locks int, seconds float64) uint64 {
	end := time.Now().Add(time.Duration(seconds * float64(time.Second)))
	var count atomic.Uint64
	var all sync.WaitGroup
	for caller := range callers {
		all.Go(func() {
			for name := fmt.Sprint("load-", caller%locks); time.Now().Before(end); count.Add(1) {
				must(run(caller, name))
			}
		})
	}
	all.Wait()
	return count.Load()
}

func heap() uint64 {
	// The objects in a sync.Pool survive one collection.
	runtime.GC()
	runtime.GC()
	var memory runtime.MemStats
	runtime.ReadMemStats(&memory)
	return memory.HeapAlloc + memory.StackInuse
}

func main() {
	var run pair
	switch address := os.Getenv("ADDRESS"); os.Getenv("SYSTEM") {
	case "etcd":
		run = withEtcd(address)
	case "Redis":
		run = withRedsync(address)
	default:
		run = withLockring()
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		begun := time.Now()
		var callers, locks int
		var seconds float64
		if _, err := fmt.Sscanf(lines.Text(), "load %d %d %f", &callers, &locks, &seconds); err == nil {
			fmt.Println(load(run, callers, locks, seconds), time.Since(begun).Seconds())
		} else if lines.Text() == "heap" {
			fmt.Println(heap(), time.Since(begun).Seconds())
		} else if fence, err := run(0, strings.Fields(lines.Text())[0]); err != nil {
			fmt.Printf("error %q\n", err)
		} else {
			fmt.Println(fence, time.Since(begun).Seconds())
		}
	}
}
