package lockring_test

import (
	"context"
	"errors"
	"fmt"
	"log"

	lockring "github.com/lockring/lockring/client/go"
)

func ExampleClient_TryLock() {
	client, err := lockring.NewFromEnv()
	if err != nil {
		log.Fatal(err)
	}
	if err := report(context.Background(), client); err != nil {
		log.Fatal(err)
	}
	// Output: creating the report
}

func report(ctx context.Context, client *lockring.Client) error {
	lock, err := client.TryLock(ctx, "reports/nightly")
	if errors.Is(err, lockring.ErrHeld) {
		fmt.Println("another machine creates the report")
		return nil
	}
	if err != nil {
		return err
	}
	fmt.Println("creating the report")
	return lock.Unlock()
}
