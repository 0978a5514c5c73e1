// Takes and releases the locks that standard input names; see ../README.md.
package main

import (
	"bufio"
	"context"
	"crypto/tls"
	"fmt"
	"log"
	"os"
	"strings"
	"time"

	"github.com/go-redsync/redsync/v4"
	"github.com/go-redsync/redsync/v4/redis/goredis/v9"
	lockring "github.com/lockring/lockring/client/go"
	"github.com/redis/go-redis/v9"
)

type pair func(name string) (fence uint64, err error)

var token = os.Getenv("LOCKRING_TOKEN")

func withLockring() pair {
	config := lockring.Config{Endpoints: os.Getenv("LOCKRING_ENDPOINTS"), Token: token}
	client, err := lockring.New(config)
	if err != nil {
		log.Fatal(err)
	}
	return func(name string) (uint64, error) {
		lock, err := client.Lock(context.Background(), name)
		if err != nil {
			return 0, err
		}
		return uint64(lock.Fence()), lock.Unlock()
	}
}

func withRedsync(port string) pair {
	server := redis.Options{Addr: "127.0.0.1:" + port, Password: token, TLSConfig: &tls.Config{}}
	locks := redsync.New(goredis.NewPool(redis.NewClient(&server)))
	return func(name string) (uint64, error) {
		mutex := locks.NewMutex(name)
		err := mutex.Lock()
		if err == nil {
			_, err = mutex.Unlock()
		}
		return 0, err
	}
}

func main() {
	var run pair
	if port := os.Getenv("REDIS_PORT"); port != "" {
		run = withRedsync(port)
	} else {
		run = withLockring()
	}
	for lines := bufio.NewScanner(os.Stdin); lines.Scan(); {
		begun := time.Now()
		if fence, err := run(strings.Fields(lines.Text())[0]); err != nil {
			fmt.Printf("error %q\n", err)
		} else {
			fmt.Println(fence, time.Since(begun).Seconds())
		}
	}
}
