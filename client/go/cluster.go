package lockring

import (
	"cmp"
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// avoidTime is how long the client ignores Lockring-Leader headers that point to a node after
	// that node has failed.
	avoidTime = 10 * time.Second
	// If the caller's deadline interrupts an attempt that has run longer than slowAfter, the node
	// is treated as having timed out.
	slowAfter = 250 * time.Millisecond
)

// errForeign is the error of one node. If all nodes return it, the call fails with ErrOtherCluster.
var errForeign = errors.New("this node belongs to a different cluster from the one this " +
	"client has been using")

// A cluster sends requests to the nodes. It retries failed attempts, fails over between nodes,
// follows the Raft leader and batches concurrent requests.
type cluster struct {
	token   *token
	logger  *slog.Logger
	nodes   []*node
	batcher batcher
	// When a call last received a final response, as a value of now().
	lastServed atomic.Int64
	hasWarned  atomic.Bool // whether an outage has been logged since lastServed

	mu sync.Mutex
	// The node that receives the next request: the Raft leader, if it is known.
	preferred *node
	// The cluster's ID and generation, from the Lockring-Cluster response header.
	clusterID  string
	generation uint64
}

func newCluster(config Config) (*cluster, error) {
	endpoints, err := parseEndpoints(config)
	if err != nil {
		return nil, err
	}
	token, err := newToken(config)
	if err != nil {
		return nil, err
	}
	c := &cluster{token: token, logger: config.Logger}
	for _, endpoint := range endpoints {
		c.nodes = append(c.nodes, newNode(endpoint, config.TLS))
	}
	c.preferred = c.nodes[0]
	return c, nil
}

// log returns the logger. It looks up the default logger on each call, because the application can
// replace that logger after creating the client.
func (c *cluster) log() *slog.Logger { return cmp.Or(c.logger, slog.Default()) }

// call retries a request until it receives a final response or errQueued, its retry timeout
// expires, or ctx is done. All attempts use the same idempotency key, so the request takes effect
// at most once, and a waiting request keeps its position in the lock's queue.
func (c *cluster) call(ctx context.Context, r *request) error {
	if r.key == "" {
		r.key = rand.Text()
		r.content = encode(r.body)
	}
	spent := cmp.Or(r.spent, new(time.Duration))
	failures := failures{}
	var delay backoff

	for ctx.Err() == nil && *spent < c.retryTimeoutOf(ctx, r) {
		started := time.Now()
		attemptCtx, cancel := ctx, func() {}
		if limit := c.retryTimeoutOf(ctx, r); limit != forever {
			attemptCtx, cancel = context.WithTimeout(ctx, limit-*spent)
		}
		isDone, err := c.try(attemptCtx, r, failures)
		if !isDone {
			delay.sleep(attemptCtx)
		}
		cancel()
		*spent += time.Since(started)

		if isDone {
			return err
		}
		if r.kind < kindWait && r.retryTimeout == forever && *spent > retryTimeout {
			c.warnOfOutage(failures)
		}
	}
	return failures.wrap(cmp.Or(context.Cause(ctx), ErrUnavailable), c.nodes)
}

// await waits to receive from ready, and reports whether it did so within the limit. The limit
// restarts whenever the cluster serves another call, so that queueing behind a burst of requests is
// not mistaken for an outage.
func (c *cluster) await(ready <-chan struct{}, limit time.Duration) bool {
	started := now()
	for left := limit; left > 0; {
		select {
		case <-ready:
			return true
		case <-time.After(left):
			left = max(started, time.Duration(c.lastServed.Load())) + limit - now()
		}
	}
	return false
}

// try makes one attempt at a request, and reports whether the call is finished, meaning that it
// must not be retried.
func (c *cluster) try(ctx context.Context, r *request, failures failures) (bool, error) {
	started, doubts := time.Now(), r.doubts
	n, err := c.attemptAnywhere(ctx, r)
	refusal, isRefusal := err.(*Error)
	if isRefusal && refusal.isWithoutEffect {
		r.doubts = max(r.doubts-1, doubts)
	}
	switch {
	case isFinal(err) || err == errQueued:
		c.lastServed.Store(int64(now()))
		c.hasWarned.Store(false)
		return true, err
	case r.stopsAtQuota && isRefusal && refusal.Limit == "stored_mib":
		return true, err
	case ctx.Err() == nil:
		if !hasCode(err, "limit") { // Another node would apply the same limit.
			c.avoid(n)
		}
		// A timeout is uninformative, so it does not replace an earlier error from this node,
		// except for errForeign, which might no longer be true.
		if err != errNoResponse || failures[n] == nil || failures[n] == errForeign {
			failures[n] = err
		}
		// Stop retrying if every node belongs to a different cluster.
		if !slices.ContainsFunc(c.nodes, func(n *node) bool { return failures[n] != errForeign }) {
			return true, ErrOtherCluster
		}
	case ctx.Err() == context.DeadlineExceeded && n != nil && r.kind < kindWait &&
		time.Since(started) > slowAfter:
		// Treat the node as failed. Otherwise, callers whose deadlines are shorter than
		// attemptTimeout would keep trying an unresponsive node and never fail over.
		n.closeIdle()
		c.avoid(n)
	}
	return false, err
}

// warnOfOutage logs one warning per outage. Calls that retry indefinitely return no error, so the
// outage would otherwise go unreported.
func (c *cluster) warnOfOutage(failures failures) {
	if !c.hasWarned.Swap(true) {
		c.log().Warn("lockring: request failed, retrying",
			"error", failures.wrap(ErrUnavailable, c.nodes))
	}
}

// failures records the last error from each node during a call.
type failures map[*node]error

// wrap appends the last error of each node to err, in the order of nodes.
func (f failures) wrap(err error, nodes []*node) error {
	for _, n := range nodes {
		if f[n] != nil {
			err = fmt.Errorf("%w; %s: %w", err, n.url, f[n])
		}
	}
	return err
}

// pick returns the node for the next request.
func (c *cluster) pick() *node {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.preferred
}

// avoid marks n as failed. If n is the preferred node, subsequent requests go to the next node.
func (c *cluster) avoid(n *node) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n.avoidedUntil = now() + avoidTime
	if c.preferred == n {
		c.preferred = c.nodes[(slices.Index(c.nodes, n)+1)%len(c.nodes)]
	}
}

// observeHeaders updates the preferred node and the cluster's identity from the headers of a
// response. It returns errForeign if the node belongs to a different cluster than earlier responses
// did. It also does so if the node reports a lower generation, a number that increases when the
// cluster is recovered or restored. In both cases, the node does not know the client's locks, and
// would grant them again.
func (c *cluster) observeHeaders(n *node, response *http.Response) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	n.lastResponse = now()

	clusterID, generationText, _ := strings.Cut(response.Header.Get("Lockring-Cluster"), "-")
	generation, err := strconv.ParseUint(generationText, 10, 64)
	// Validate the ID, because it becomes part of the name of the liveness file.
	if _, idErr := strconv.ParseUint(clusterID, 16, 64); err != nil || idErr != nil {
		return fmt.Errorf("the response (status %q) is not from a lockring node", response.Status)
	}
	if (c.clusterID != "" && c.clusterID != clusterID) || generation < c.generation {
		return errForeign
	}

	c.clusterID = clusterID
	c.generation = generation
	for _, leader := range c.nodes {
		if leader.url == response.Header.Get("Lockring-Leader") && leader.avoidedUntil <= now() {
			c.preferred = leader
		}
	}
	return nil
}

// id returns the cluster ID, or "" until a node has responded.
func (c *cluster) id() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.clusterID
}

// retryTimeoutOf returns how long r is retried. If no node has ever responded, misconfigured
// endpoints are more likely than an outage, so a call without a deadline is limited to retryTimeout
// instead of waiting forever.
func (c *cluster) retryTimeoutOf(ctx context.Context, r *request) time.Duration {
	if _, hasDeadline := ctx.Deadline(); !hasDeadline && c.id() == "" {
		return min(r.retryTimeout, retryTimeout)
	}
	return r.retryTimeout
}
