// Exercises a Go lock library; see tests/support/libraries/mod.rs.
//
// Arguments: the library, the number of contenders (0 checks the features), and the ports of one
// node or of all nodes.
package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/bsm/redislock"
	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	"github.com/redis/go-redis/v9"
	"golang.org/x/sys/unix"
)

var ttl = 5 * time.Second

// A library acquires a lock, and returns the function that releases it.
type library func(name string) (func(), error)

func libraryOf(name string, client *redis.Client) library {
	ctx := context.Background()
	if name == "redsync" {
		locks := redsync.New(goredis.NewPool(client))
		return func(name string) (func(), error) {
			mutex := locks.NewMutex(name, redsync.WithExpiry(ttl), redsync.WithTries(5))
			return func() { _, _ = mutex.Unlock() }, mutex.Lock()
		}
	}
	locks := redislock.New(client)
	return func(name string) (func(), error) {
		retry := redislock.LimitRetry(redislock.LinearBackoff(100*time.Millisecond), 10)
		lock, err := locks.Obtain(ctx, name, ttl, &redislock.Options{RetryStrategy: retry})
		return func() { _ = lock.Release(ctx) }, err
	}
}

// now returns the monotonic time in nanoseconds. The test clients in all languages use this clock.
func now() int64 {
	var now unix.Timespec
	if err := unix.ClockGettime(unix.CLOCK_MONOTONIC, &now); err != nil {
		panic(err)
	}
	return now.Nano()
}

// contend repeatedly acquires a private or a contended lock, and prints each interval during which
// it definitely held the lock.
func contend(take library, label, own string) {
	names := []string{"mutex:lock", "lock:lock"}
	for turn := 0; ; turn++ {
		name := fmt.Sprint(own, turn)
		if own == "" {
			name = names[rand.Intn(len(names))]
		}
		asked := now()
		release, err := take(name)
		if err != nil {
			time.Sleep(10 * time.Millisecond)
			continue
		}
		held := now()
		time.Sleep(time.Duration(rand.Intn(20)) * time.Millisecond)
		if end := min(now(), asked+ttl.Nanoseconds()); held < end {
			fmt.Printf("%s %d %d %s\n", name, held, end, label)
		}
		release()
	}
}

func check(take library) error {
	release, err := take("check")
	if err != nil {
		return err
	}
	if _, err := take("check"); err == nil {
		return errors.New("two clients have the lock")
	}
	time.AfterFunc(100*time.Millisecond, release)
	next, err := take("check")
	for err != nil {
		next, err = take("check")
	}
	next()
	fmt.Println("lock")
	return nil
}

func main() {
	label := os.Args[1]
	ports := os.Args[3:]
	contenders, _ := strconv.Atoi(os.Args[2])

	var nodes []string
	for _, port := range ports {
		nodes = append(nodes, "127.0.0.1:"+port)
	}
	client := redis.NewFailoverClient(&redis.FailoverOptions{
		MasterName: "lockring", SentinelAddrs: nodes,
		MaxRetries: 10, DialerRetries: 1,
		MinRetryBackoff: 100 * time.Millisecond, MaxRetryBackoff: 100 * time.Millisecond,
	})
	if len(nodes) == 1 {
		client = redis.NewClient(&redis.Options{Addr: nodes[0]})
	}
	take := libraryOf(label, client)

	_, isAlone := os.LookupEnv("ALONE")
	if contenders == 0 || isAlone {
		ttl = time.Hour
	}
	if contenders == 0 {
		if err := check(take); err != nil {
			panic(err)
		}
		return
	}

	var all sync.WaitGroup
	for nth := range contenders {
		own := ""
		if nth == 0 || isAlone {
			own = fmt.Sprintf("own:%s-%d-", label, nth)
		}
		all.Go(func() { contend(take, label, own) })
	}
	all.Wait()
}
