//go:build !linux

package lockring

import "time"

var start = time.Now()

// now returns the time on the monotonic clock that is used for lease deadlines. On macOS, this
// clock stops while the host sleeps, so the client can be late to detect a lost lock after waking
// up.
func now() time.Duration { return time.Since(start) }

// descriptorsMax returns an estimate of the open file limit: the usual limit for Go programs on
// macOS.
func descriptorsMax() int { return 10240 }

// livenessFile is a no-op, because liveness files are supported only on Linux. On other systems,
// the locks of a dead process are released when their TTL expires.
type livenessFile struct{}

func (*livenessFile) add(string, string) (remove func()) { return func() {} }

func (*livenessFile) deleteIfUnused() {}

func findDead(func() string, func([]string) bool) {}
