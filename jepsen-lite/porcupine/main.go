// Command porcupine checks with Porcupine whether the exclusive locks of a history are
// linearizable. It shares no code with the rules of jepsen-lite, and uses neither the revisions nor
// the log of the service.
//
//	jepsen-lite export history.jsonl | go run -C jepsen-lite/porcupine .
//
// In the model, a lock has at most one lease, and each has a higher fence than the one before.
// A lease ends with its release, or at any time after its session may have ended.
//
// It fails with "NOT linearizable", or with the reason why it has no result.
package main

import (
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"time"

	"github.com/anishathalye/porcupine"
)

const timeoutPerLock = time.Minute

// A call is an element of the export. Its Output is nil if the outcome is unknown.
type call struct {
	Call, Return int64
	Input        struct {
		Workload, F, Key, Session string
		Fence                     uint64
		TTL                       int64 `json:"ttl_ms"`
	}
	Output *struct {
		lease
		Value json.RawMessage
	}
}

// The zero lease stands for a free lock.
type lease struct {
	Session string
	Fence   uint64
}

// An observation says that a lease was in force at some time during a call. So an acquire with an
// unknown outcome needs no operation: if it took effect, a read may observe its lease.
type observation struct {
	lease
	releases bool
	returned int64
}

type lock struct {
	newest lease
	isHeld bool
	// The earliest time of this state. Calls that have returned before cannot see it.
	since int64
}

// mayHaveReleased reports whether c is a release that has not certainly taken effect while it ran.
func (c call) mayHaveReleased() bool {
	return c.Input.F == "release" && (c.Output == nil || string(c.Output.Value) == "true")
}

// observe returns what a call has seen of its lock, if anything.
func (c call) observe() (observation, bool) {
	seen := observation{returned: c.Return, releases: c.Input.F == "release"}
	isIgnored := c.Input.Workload == "modes" || c.Input.Workload == "pool"
	if c.Output == nil || c.mayHaveReleased() || isIgnored {
		return seen, false
	}

	switch c.Input.F {
	case "acquire", "release":
		seen.lease = c.Output.lease
	case "holders":
		var read struct{ Holders []lease }
		if err := json.Unmarshal(c.Output.Value, &read); err != nil {
			fail("invalid read of %s: %v", c.Input.Key, err)
		}
		if len(read.Holders) > 1 {
			fail("NOT linearizable: %s has the holders %v", c.Input.Key, read.Holders)
		}
		if len(read.Holders) == 1 {
			seen.lease = read.Holders[0]
		}
	default:
		return seen, false
	}
	return seen, true
}

// earliestEnds returns a function that tells from when on a lease may end without being observed.
// That is at once if the history lacks the calls of its session. The calls are sorted by start.
func earliestEnds(calls []call) func(lease) int64 {
	ttls := map[string]int64{}
	expires := map[string]int64{}
	closed := map[string]int64{}
	released := map[lease]int64{}
	for _, c := range calls {
		session := c.Input.Session
		own := lease{session, c.Input.Fence}
		switch {
		case c.Input.F == "open" && c.Output != nil:
			session = c.Output.Session
			// Clients subtract 1 % for the drift of clocks.
			ttls[session] = c.Input.TTL * int64(time.Millisecond) * 99 / 100
			expires[session] = c.Call + ttls[session]
		case c.Input.F == "renew" && c.Output != nil:
			expires[session] = c.Call + ttls[session]
		case c.Input.F == "close" && closed[session] == 0:
			closed[session] = c.Call
		case c.mayHaveReleased() && released[own] == 0:
			released[own] = c.Call
		}
	}

	return func(l lease) int64 {
		end := expires[l.Session]
		if at, ok := closed[l.Session]; ok {
			end = min(end, at)
		}
		if at, ok := released[l]; ok {
			end = min(end, at)
		}
		return end
	}
}

func model(earliestEnd func(lease) int64) porcupine.Model {
	step := func(state, input, _ any) (bool, any) {
		before := state.(lock)
		seen := input.(observation)
		isCurrent := before.isHeld && seen.lease == before.newest

		since := before.since
		if before.isHeld && !isCurrent {
			since = max(since, earliestEnd(before.newest))
		}
		if seen.returned < since {
			return false, before
		}

		if seen.lease == (lease{}) {
			return true, lock{newest: before.newest, since: since}
		}
		isNext := seen.Fence > before.newest.Fence
		return isCurrent || isNext, lock{newest: seen.lease, isHeld: !seen.releases, since: since}
	}
	return porcupine.Model{Init: func() any { return lock{} }, Step: step}
}

func main() {
	var calls []call
	if err := json.NewDecoder(os.Stdin).Decode(&calls); err != nil {
		fail("expected the output of `jepsen-lite export` on standard input: %v", err)
	}

	byLock := map[string][]porcupine.Operation{}
	for _, c := range calls {
		if seen, ok := c.observe(); ok {
			operation := porcupine.Operation{Input: seen, Call: c.Call, Return: c.Return}
			byLock[c.Input.Key] = append(byLock[c.Input.Key], operation)
		}
	}
	if len(byLock) == 0 {
		fail("the history has no calls for exclusive locks")
	}

	locks := model(earliestEnds(calls))
	for _, name := range slices.Sorted(maps.Keys(byLock)) {
		switch porcupine.CheckOperationsTimeout(locks, byLock[name], timeoutPerLock) {
		case porcupine.Ok:
			fmt.Printf("linearizable: %s, %d calls\n", name, len(byLock[name]))
		case porcupine.Illegal:
			fail("NOT linearizable: %s", name)
		default:
			fail("no result for %s within %v", name, timeoutPerLock)
		}
	}
}

func fail(format string, arguments ...any) {
	fmt.Printf(format+"\n", arguments...)
	os.Exit(1)
}
