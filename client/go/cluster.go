package lockring

import (
	"bytes"
	"cmp"
	"context"
	"crypto/rand"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	random "math/rand/v2"
	"net"
	"net/http"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"
)

const (
	// Those of "lockring dev".
	defaultEndpoints = "http://127.0.0.1:7420,http://127.0.0.1:7430,http://127.0.0.1:7440"
	// The pauses between attempts double from the shortest to the longest.
	pauseMin = 20 * time.Millisecond
	pauseMax = 500 * time.Millisecond
	// How often a node at which a request waits for a lock must give a sign of life.
	signEvery = time.Second
	// How long a node that has failed is not used as the leader.
	avoidedFor = 10 * time.Second
)

var (
	errUnavailable = errors.New("the cluster is unavailable")
	errNoAnswer    = errors.New("no answer in time")
	errQueued      = errors.New("the request still waits for the lock")
)

// After errors with these statuses, the same request can succeed later or at another node.
var temporary = []int{429, 502, 503, 504}

// An Error is a refusal by the cluster.
type Error struct {
	Status int    `json:"status"`
	Code   string `json:"code"`   // for programs, listed at /docs of each node
	Detail string `json:"detail"` // for people
}

func (e *Error) Error() string { return fmt.Sprintf("%s [%s]", e.Detail, e.Code) }

// Is lets [errors.Is] find [ErrHeld] and [ErrLost].
func (e *Error) Is(target error) bool {
	switch e.Code {
	case "held", "delayed", "wait_timeout":
		return target == ErrHeld
	case "session_gone":
		return target == ErrLost
	}
	return false
}

// A cluster sends requests to its nodes.
type cluster struct {
	token     string
	transport http.Transport
	nodes     []*node

	mu sync.Mutex
	// The node that gets the next request: the leader, if it is known.
	next *node
	// The cluster to which the nodes belong, as they say.
	number     string
	generation uint64
}

type node struct {
	url string
	// The mutex of the cluster protects these times.
	answered, avoidedUntil time.Duration
}

func newCluster(config Config) (*cluster, error) {
	c := &cluster{token: strings.TrimSpace(config.Token)}
	c.transport.DialContext = (&net.Dialer{Timeout: time.Second}).DialContext
	c.transport.TLSClientConfig = config.TLS
	c.transport.MaxIdleConnsPerHost = 64
	c.transport.IdleConnTimeout = 30 * time.Second
	for _, endpoint := range strings.Split(cmp.Or(config.Endpoints, defaultEndpoints), ",") {
		endpoint = strings.TrimRight(strings.TrimSpace(endpoint), "/")
		parsed, err := url.Parse(endpoint)
		if err != nil || parsed.Host == "" || parsed.Scheme != "http" && parsed.Scheme != "https" {
			return nil, fmt.Errorf("endpoint must be http[s]://HOST:PORT, got %q", endpoint)
		}
		c.nodes = append(c.nodes, &node{url: endpoint})
	}
	c.next = c.nodes[0]
	return c, nil
}

type request struct {
	method, path string
	header       http.Header
	body         []byte
	answer       any
}

// call sends a request until a node has answered or ctx is done. All attempts have the same
// Idempotency-Key, so they take effect once, and a waiting request keeps its position in the queue.
func (c *cluster) call(ctx context.Context, method, path string, body, answer any) error {
	header := http.Header{"Content-Type": {"application/json"}, "Idempotency-Key": {rand.Text()}}
	if c.token != "" {
		header.Set("Authorization", "Bearer "+c.token)
	}
	r := request{method: method, path: path, header: header, answer: answer}
	if body != nil {
		r.body, _ = json.Marshal(body) // cannot fail for the types that this package uses
	}
	failures := map[*node]error{} // the last one of each node
	for pause := pauseMin; ; pause = min(2*pause, pauseMax) {
		c.mu.Lock()
		n := c.next
		c.mu.Unlock()
		err := c.attempt(ctx, n, r)
		refusal, isRefusal := err.(*Error)
		switch {
		case err == nil || isRefusal && !slices.Contains(temporary, refusal.Status):
			return err
		case err == errQueued:
			// A node that is stopping answers so at once, so this needs a pause, too.
			pause = pauseMin
		case err == errUnavailable:
			c.skip(n)
		case ctx.Err() == nil:
			c.skip(n)
			// A timeout does not say what is wrong.
			if failures[n] == nil || err != errNoAnswer {
				failures[n] = err
			}
		}
		select {
		case <-ctx.Done():
			err := context.Cause(ctx)
			for _, n := range c.nodes {
				if failures[n] != nil {
					err = fmt.Errorf("%w; %s: %w", err, n.url, failures[n])
				}
			}
			return err
		case <-time.After(pause/2 + random.N(pause/2)):
		}
	}
}

// attempt sends a request to one node.
func (c *cluster) attempt(ctx context.Context, n *node, r request) error {
	ctx, end := context.WithCancelCause(ctx)
	defer end(nil)
	within := 3 * time.Second
	if strings.HasSuffix(r.path, "/acquire") {
		// The node answers after 25 s, also if the lock is not free.
		within = 30 * time.Second
		go c.watch(ctx, n, end)
	}
	ctx, cancel := context.WithTimeoutCause(ctx, within, errNoAnswer)
	defer cancel()
	request, err := http.NewRequestWithContext(ctx, r.method, n.url+r.path, bytes.NewReader(r.body))
	if err != nil {
		return err
	}
	maps.Copy(request.Header, r.header)
	response, err := c.transport.RoundTrip(request)
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	defer response.Body.Close()
	content, err := io.ReadAll(response.Body)
	if err != nil {
		return cmp.Or(context.Cause(ctx), err)
	}
	if err := c.heard(n, response.Header); err != nil {
		return err
	}
	switch {
	case response.StatusCode == http.StatusAccepted:
		return errQueued
	case response.StatusCode < 300 && r.answer == nil:
		return nil
	case response.StatusCode < 300:
		return json.Unmarshal(content, r.answer)
	}
	refusal := new(Error)
	if err := json.Unmarshal(content, refusal); err != nil {
		return err
	}
	return refusal
}

// watch ends an attempt that waits for a lock if its node gives no sign of life. Otherwise the
// client could have the lock for a long time without knowing it.
func (c *cluster) watch(ctx context.Context, n *node, end context.CancelCauseFunc) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(signEvery):
		}
		c.mu.Lock()
		silence := now() - n.answered
		c.mu.Unlock()
		if silence < signEvery {
			// Other requests have had answers.
			continue
		}
		err := c.attempt(ctx, n, request{method: "GET", path: "/healthz"})
		if _, isRefusal := err.(*Error); err != nil && !isRefusal {
			end(err)
			return
		}
	}
}

// skip lets the next requests begin at another node.
func (c *cluster) skip(n *node) {
	c.mu.Lock()
	defer c.mu.Unlock()
	n.avoidedUntil = now() + avoidedFor
	if c.next == n {
		c.next = c.nodes[(slices.Index(c.nodes, n)+1)%len(c.nodes)]
	}
}

// heard reads in an answer which node is the leader, and to which cluster the node belongs. It
// fails if this is another cluster than before, or an older state of it from before a recovery:
// such a cluster would grant the same locks again.
func (c *cluster) heard(n *node, header http.Header) error {
	c.mu.Lock()
	defer c.mu.Unlock()
	number, digits, _ := strings.Cut(header.Get("Lockring-Cluster"), "-")
	generation, err := strconv.ParseUint(digits, 10, 64)
	if err != nil {
		return errors.New("the answer does not come from a lockring cluster")
	}
	if c.number != "" && c.number != number || generation < c.generation {
		return errors.New("this node belongs to another cluster than the one before")
	}
	c.number, c.generation = number, generation
	n.answered = now()
	for _, leader := range c.nodes {
		if leader.url == header.Get("Lockring-Leader") && leader.avoidedUntil <= now() {
			c.next = leader
		}
	}
	return nil
}

// id returns the number of the cluster. It is known after the first answer.
func (c *cluster) id() string {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.number
}
