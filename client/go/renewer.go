package lockring

import (
	"context"
	"encoding/json"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// The size limit of a request, and the bytes that a session counts in addition to its check.
	// The latter is high enough that a request also stays within the limit of 8,192 sessions.
	requestBytesMax = 1 << 20
	sessionBytes    = 128
	// The maximum number of hedged requests for one late request. An attempt sends at most one for
	// each hedgeInterval in its timeout, and with multiple endpoints, one to each of the others.
	hedgesMax     = 8
	hedgeInterval = 100 * time.Millisecond
	// A hedged request cancels the one that was sent this many earlier. Each needs a TLS handshake,
	// and a node that resumes after a stall skips those of closed connections.
	openHedgesMax = 3
	// The maximum backoff after a failed renewal. It is short because a new Raft leader is elected
	// within a second.
	renewalBackoffMax = 250 * time.Millisecond
	// The backoff after a failed renewal is TTL/renewalBackoffDivisor, up to renewalBackoffMax.
	renewalBackoffDivisor = 24
	// A renewal attempt times out after at most TTL/renewalTimeoutDivisor.
	renewalTimeoutDivisor = 6
	// A session is due after TTL/renewalDueDivisor. After TTL/renewalJoinsDivisor, it is renewed
	// early if another session is due, so that both share one request.
	renewalDueDivisor   = 3
	renewalJoinsDivisor = 6
)

// A renewer renews the sessions of a client. Renewals are isolated from the client's other work,
// because a late renewal causes locks to be lost.
//
//   - When a session is due, one request renews it together with all sessions that are due soon.
//   - Renewals use dedicated connections, and are never queued for a batch.
//   - Requests are hedged: if a response is late, copies of the request follow in quick succession,
//     each on a new connection. The first request stays open, because its response still extends
//     the sessions, counting from when it was sent.
type renewer struct {
	cluster *cluster
	// Whether the latest response was late, or a request has been late since. Attempts are then not
	// hedged, so that a cluster that is merely slow gets no additional load.
	isSlow atomic.Bool

	mu        sync.Mutex
	schedules map[*session]*schedule
	timer     *time.Timer   // starts the next round
	wakeTime  time.Duration // when the next round is due
	// The node that receives renewals. The renewer keeps using this node until it fails, even if
	// the Raft leader changes. This avoids opening a new connection, which would fail if the
	// process had run out of file descriptors.
	node *node
}

// A schedule determines when a session is renewed next. Its times are values of now().
type schedule struct {
	ttl       time.Duration
	renewed   time.Duration // when the last successful request was sent
	attempted time.Duration // when the latest attempt started
	batchFrom time.Duration // earliest time to join the renewal of another session
	due       time.Duration
	hasFailed bool // whether an attempt has failed since the last success
}

// succeeded schedules the next renewal after a successful request that was sent at the given time.
func (s *schedule) succeeded(sent time.Duration) {
	s.renewed = max(s.renewed, sent)
	s.hasFailed = false
	// Leave the schedule to the latest attempt. If a late request caused both a retry and the next
	// renewal, the requests to a slow cluster would multiply.
	if sent >= s.attempted {
		s.batchFrom = s.renewed + s.ttl/renewalJoinsDivisor
		s.due = s.renewed + s.ttl/renewalDueDivisor
	}
}

// retryAfter schedules a retry after a failure at the given time. The backoff prevents a busy loop
// when attempts fail immediately.
func (s *schedule) retryAfter(failure time.Duration) {
	s.batchFrom = failure
	s.due = failure + min(s.ttl/renewalBackoffDivisor, renewalBackoffMax)
}

func newRenewer(c *cluster) *renewer {
	return &renewer{cluster: c, schedules: make(map[*session]*schedule), wakeTime: forever}
}

// add starts renewing a session, until it is lost or closed. sent is when its TTL started.
func (r *renewer) add(s *session, sent time.Duration) {
	entry := &schedule{ttl: s.ttl, attempted: sent}
	entry.succeeded(sent)
	r.mu.Lock()
	defer r.mu.Unlock()
	r.schedules[s] = entry
	r.wakeBy(entry.due)
	context.AfterFunc(s.live, func() {
		r.mu.Lock()
		defer r.mu.Unlock()
		delete(r.schedules, s)
	})
}

// wakeBy ensures that a round starts no later than due. r.mu must be held.
func (r *renewer) wakeBy(due time.Duration) {
	if due >= r.wakeTime {
		return
	}
	if r.timer != nil {
		r.timer.Stop()
	}
	r.wakeTime = due
	r.timer = time.AfterFunc(min(due-now(), clockCheckInterval), r.round)
}

// round starts the renewal requests that are due, and schedules the next round.
func (r *renewer) round() {
	r.mu.Lock()
	defer r.mu.Unlock()

	var sessions []*session
	started := now()
	isDue := false
	timeout := attemptTimeout
	for s, entry := range r.schedules {
		// A session that has passed its local deadline is lost for good, even if it is still
		// waiting for its lock.
		if s.check() != nil && s.live.Err() != nil {
			delete(r.schedules, s)
		} else if entry.batchFrom <= started {
			sessions = append(sessions, s)
			isDue = isDue || entry.due <= started
			timeout = min(timeout, entry.ttl/renewalTimeoutDivisor)
		}
	}

	if isDue {
		if r.node == nil {
			r.node = r.cluster.pick()
		}
		hedges, failure := 0, started+timeout
		if !r.isSlow.Load() {
			// The hedged requests take up to another timeout.
			hedges, failure = min(hedgesMax, int(timeout/hedgeInterval)), failure+timeout
		}
		if others := len(r.cluster.nodes) - 1; others > 0 {
			hedges = min(hedges, others)
		}
		for _, s := range sessions {
			// Schedule the retry in advance, as if the attempt will time out. This keeps the next
			// round from renewing the same sessions while the request is in flight.
			r.schedules[s].retryAfter(failure)
			r.schedules[s].attempted = started
		}
		for _, batch := range batches(sessions) {
			go r.attempt(r.node, batch, timeout, hedges)
		}
	}

	next := forever
	for _, entry := range r.schedules {
		next = min(next, entry.due)
	}
	r.wakeTime = forever
	r.wakeBy(next)
}

// A leaseCheck lists the leases that a renewal looks up in one session.
type leaseCheck struct {
	Held      []heldLease `json:"held,omitempty"`
	Awaited   string      `json:"awaited,omitempty"`
	AwaitsAny bool        `json:"awaits_any,omitempty"`
}

type heldLease struct {
	Lock  string `json:"lock"`
	Fence uint64 `json:"fence"`
}

// batches splits the sessions into groups that each fit into one request.
func batches(sessions []*session) (groups [][]*session) {
	first, total := 0, 0
	for i, s := range sessions {
		check, _ := json.Marshal(s.leaseCheck()) // cannot fail for this type
		size := sessionBytes + len(check)
		if total+size > requestBytesMax {
			groups = append(groups, sessions[first:i])
			first, total = i, 0
		}
		total += size
	}
	return append(groups, sessions[first:])
}

// A renewal is the result for one session in the response to a renewal request.
type renewal struct {
	Session     string
	ExpiresInMS int64    `json:"expires_in_ms"`
	Cause       string   // why the session has ended
	Error       string   // why the session was not renewed, although it may still exist
	Missing     []uint64 // the fencing tokens of the held leases that no longer exist
	Granted     *struct {
		lease
		HoldEndsInMS *int64 `json:"hold_ends_in_ms"`
	} // the lease on the awaited lock
	Revoked []struct {
		Reason   string
		EndsInMS int64 `json:"ends_in_ms"`
	}
}

// attempt sends a renewal request to n. If there is no response within timeout, it sends up to
// hedges copies of the request and then schedules a retry, but still applies a response that
// arrives later. The first successful response cancels the other requests.
func (r *renewer) attempt(n *node, sessions []*session, timeout time.Duration, hedges int) {
	started := now()
	ctx, cancel := context.WithCancel(context.Background())
	send := func(ctx context.Context, to *node) error {
		err := r.send(ctx, to, sessions, timeout)
		if err == nil {
			cancel()
		} else if ctx.Err() != nil {
			to.renewals.CloseIdleConnections() // Otherwise, net/http would go on connecting.
		}
		return err
	}

	late := time.AfterFunc(timeout, func() {
		r.isSlow.Store(true)
		r.avoid(n)
		n.closeIdle()
		// Make the next requests use new connections, whichever node they go to.
		nodes := r.cluster.nodes
		for _, other := range nodes {
			other.renewals.CloseIdleConnections()
		}
		isLive := func(s *session) bool { return s.live.Err() == nil }
		var cancels []context.CancelFunc
		for i := 1; i <= hedges && ctx.Err() == nil && slices.ContainsFunc(sessions, isLive); i++ {
			copyCtx, cancel := context.WithCancel(ctx)
			if cancels = append(cancels, cancel); i > openHedgesMax {
				cancels[i-1-openHedgesMax]()
			}
			go send(copyCtx, nodes[(slices.Index(nodes, n)+i)%len(nodes)])
			interval := timeout / time.Duration(hedges)
			sleep(ctx, interval/2+rand.N(interval/2))
		}
		if ctx.Err() == nil {
			r.retry(n, sessions, started, errNoResponse)
		}
	})
	// After the timeout, the timer's function handles the failure.
	if err := send(ctx, n); late.Stop() && err != nil {
		r.avoid(n)
		r.retry(n, sessions, started, err)
	}
}

// send sends one renewal request to n, and applies the result for each session.
func (r *renewer) send(
	ctx context.Context, n *node, sessions []*session, timeout time.Duration,
) error {
	ids := make([]string, len(sessions))
	checks := make([]leaseCheck, len(sessions))
	for i, s := range sessions {
		ids[i] = s.id
		checks[i] = s.leaseCheck()
	}
	var response struct {
		Sessions []renewal
		Omitted  int
	}
	request := request{
		kind: kindRenewal, method: "POST", path: "/v1/sessions/renew", result: &response,
		content: encode(map[string]any{"sessions": ids, "checks": checks, "brief": true}),
	}

	started := now()
	err := r.cluster.attempt(ctx, n, &request)
	if err != nil {
		return err
	}
	if len(response.Sessions)+response.Omitted != len(sessions) {
		return errors.New("the response does not account for all sessions")
	}
	r.isSlow.Store(now()-started >= timeout)

	results := make(map[string]renewal, len(response.Sessions))
	for _, result := range response.Sessions {
		results[result.Session] = result
	}
	var refused []*session
	r.mu.Lock()
	for _, s := range sessions {
		result, isListed := results[s.id]
		if !isListed {
			result.ExpiresInMS = milliseconds(s.ttl)
		}
		if result.Error != "" {
			refused = append(refused, s)
			err = errors.New(result.Error)
		} else {
			s.renewed(request.sent, result)
			if entry := r.schedules[s]; entry != nil {
				entry.succeeded(request.sent)
				r.wakeBy(entry.due)
			}
		}
	}
	r.mu.Unlock()

	r.retry(n, refused, started, err)
	return nil
}

// avoid switches to another node after a failed attempt on n.
func (r *renewer) avoid(n *node) {
	r.cluster.avoid(n)
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.node == n {
		r.node = nil
	}
}

// retry schedules another renewal of the sessions after a failed attempt that began at started. It
// skips sessions that a later attempt has already renewed, and logs only the first of a series of
// failures.
func (r *renewer) retry(n *node, sessions []*session, started time.Duration, err error) {
	r.mu.Lock()
	failure := now()
	isFirstFailure := false
	for _, s := range sessions {
		if entry := r.schedules[s]; entry != nil && entry.renewed <= started {
			isFirstFailure = isFirstFailure || !entry.hasFailed
			entry.hasFailed = true
			entry.retryAfter(failure)
			r.wakeBy(entry.due)
		}
	}
	r.mu.Unlock()
	if isFirstFailure {
		r.cluster.log().Warn("lockring: session renewal failed, retrying",
			"sessions", len(sessions), "node", n.url, "error", err)
	}
}
