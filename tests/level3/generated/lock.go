// Takes and releases a lock with the client that openapi-generator has generated. The argument is
// the URL of a node.
package main

import (
	"context"
	"log"
	"os"
	"strconv"

	api "example.com/lockring/api"
)

func main() {
	config := api.NewConfiguration()
	config.Servers = api.ServerConfigurations{{URL: os.Args[1]}}
	locks := api.NewAPIClient(config).LocksAPI
	ctx := context.Background()

	lease, response, err := locks.Acquire(ctx, "reports/go").Acquire(api.Acquire{}).Execute()
	if err != nil {
		log.Fatal(err)
	}
	revision, err := strconv.ParseInt(response.Header.Get("Lockring-Revision"), 10, 64)
	if err != nil {
		log.Fatal(err)
	}
	release := api.Release{Fence: lease.Fence}
	release.SetSession(lease.Session)
	request := locks.Release(ctx, "reports/go").IdempotencyKey("release").LockringSeen(revision)
	if _, _, err := request.Release(release).Execute(); err != nil {
		log.Fatal(err)
	}
}
