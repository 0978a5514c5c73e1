package lockring

import (
	"context"
	"fmt"
	"math/rand/v2"
	"time"
)

const (
	// retryTimeout is how long a call retries its requests, unless the call waits for a lock.
	retryTimeout = 10 * time.Second
	// forever stands for no timeout. It is small enough that adding it to a time does not overflow.
	forever = 100 * 365 * 24 * time.Hour
	// Timers stop while the host is suspended, so long waits check the clock at least this often.
	clockCheckInterval = 5 * time.Second
	// See localDeadline.
	slewAllowanceMax = 10 * time.Second

	backoffMin = 20 * time.Millisecond
	backoffMax = 500 * time.Millisecond
)

// A backoff implements exponential backoff with jitter. Its value is the previous delay, which
// doubles with each attempt from backoffMin up to backoffMax.
type backoff time.Duration

// sleep waits for a random 50 to 100% of the next delay, or until ctx is done.
func (b *backoff) sleep(ctx context.Context) {
	delay := min(max(2*time.Duration(*b), backoffMin), backoffMax)
	*b = backoff(delay)
	sleep(ctx, delay/2+rand.N(delay/2))
}

// sleep waits for d, or until ctx is done.
func sleep(ctx context.Context, d time.Duration) {
	select {
	case <-ctx.Done():
	case <-time.After(d):
	}
}

// mergeCancel returns a copy of parent that is also canceled when other is done, with the cause of
// other.
func mergeCancel(parent, other context.Context) (context.Context, context.CancelFunc) {
	ctx, cancel := context.WithCancelCause(parent)
	stop := context.AfterFunc(other, func() { cancel(context.Cause(other)) })
	if other.Err() != nil {
		cancel(context.Cause(other))
	}
	return ctx, func() {
		stop()
		cancel(nil)
	}
}

// localDeadline converts a remaining time from a response into a deadline on the local clock. It
// counts from when the request was sent, which is before the cluster started counting, and
// subtracts an allowance for a slow clock: 1% for drift, and 9% up to slewAllowanceMax for a time
// daemon that slews the clock. The client therefore stops using a lock before the cluster can grant
// it to another client.
func localDeadline(sent time.Duration, remainingMS int64) time.Duration {
	remaining := time.Duration(remainingMS) * time.Millisecond
	return sent + remaining - remaining/100 - min(remaining/100*9, slewAllowanceMax)
}

// milliseconds converts d to milliseconds. It rounds up, because the cluster treats 0 as "none" or
// rejects it, depending on the field.
func milliseconds(d time.Duration) int64 {
	if d%time.Millisecond > 0 {
		return d.Milliseconds() + 1
	}
	return d.Milliseconds()
}

// A durationRange contains the values that the cluster accepts for a duration.
type durationRange struct {
	name     string
	min, max time.Duration
}

const day = 24 * time.Hour

var (
	ttlRange       = durationRange{"the TTL", 500 * time.Millisecond, 30 * day}
	lockDelayRange = durationRange{"the lock delay", 0, time.Minute}
	maxHoldRange   = durationRange{"the maximum hold time", time.Millisecond, 30 * day}
	periodRange    = durationRange{"the period", time.Millisecond, 366 * day}
)

func (r durationRange) check(d time.Duration) error {
	if d < r.min || d > r.max {
		return fmt.Errorf("%s must be between %v and %v, got %v", r.name, r.min, r.max, d)
	}
	return nil
}
