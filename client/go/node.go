package lockring

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync"
	"time"
)

const (
	// attemptTimeout is how long a node may take to respond to a request that does not wait for a
	// lock.
	attemptTimeout = 3 * time.Second
	// probeInterval is how often the client checks that a node is responsive while a request is
	// waiting there for a lock.
	probeInterval = time.Second
	// A stream fails if it is silent for this long. Nodes send a heartbeat comment every second.
	streamSilenceMax = 4 * time.Second
	// A node confirms after at most confirmWindow that a request has joined a lock's queue.
	confirmWindow     = time.Second
	confirmPreference = "respond-async, wait=1"
	// The number of connections for requests that can neither wait nor be batched, such as reads.
	otherConnectionsMax = 32
	// The size limit of a response. A renewal of 8,192 sessions usually returns 1 MiB.
	responseBytesMax = 64 << 20
	// If a response is not from a lockring node, the error includes its body up to this size. A
	// longer body is omitted.
	explanationBytesMax = 200
)

var (
	errNoResponse = errors.New("timed out waiting for a response")
	errQueued     = errors.New("the request is still queued for the lock")
)

// A node is one endpoint and the client's connections to it.
type node struct {
	url string
	// Renewals have their own connections, so that no other request can delay them.
	requests, renewals *http.Transport
	others             *http.Transport // see otherConnectionsMax
	// These times are values of now(), and are protected by cluster.mu.
	lastResponse, avoidedUntil time.Duration

	// probing is held during a health probe, so that all waiting requests share one probe. It
	// protects probed and probeResult.
	probing     sync.Mutex
	probed      time.Duration
	probeResult error
}

func newNode(endpoint endpoint, config *tls.Config) *node {
	if config = config.Clone(); config != nil {
		config.NextProtos = nil // Disable HTTP/2, where a retry would reuse the same connection.
	}
	d := &dialer{host: endpoint.host, lookupHost: net.DefaultResolver.LookupHost}
	d.lookUp() // Resolve the name now, so that a failover does not wait for DNS.
	transport := func(connectionsMax int) *http.Transport {
		return &http.Transport{
			DialContext:         d.dial,
			TLSClientConfig:     config,
			TLSHandshakeTimeout: attemptTimeout,
			MaxIdleConnsPerHost: 96,
			MaxConnsPerHost:     connectionsMax,
			IdleConnTimeout:     30 * time.Second,
		}
	}
	return &node{
		url: endpoint.url, requests: transport(0), renewals: transport(0),
		others: transport(otherConnectionsMax),
	}
}

// closeIdle closes the node's idle connections after a connection has failed. Behind a load
// balancer, the idle connections would probably fail too: either the load balancer has silently
// dropped them, or they lead to the same failed node.
func (n *node) closeIdle() {
	n.requests.CloseIdleConnections()
	n.renewals.CloseIdleConnections()
	n.others.CloseIdleConnections()
}

// A requestKind selects the timeout and the connection pool of a request.
type requestKind int

const (
	kindPlain requestKind = iota
	kindJoin              // joins the queue of a lock, unless the lock is free
	kindWait              // waits for a lock after it has joined the queue
	kindBatch
	kindStream
	kindRenewal
	kindProbe // a health check; any response counts, because a gateway may respond itself
)

// A request describes an API request, and records how it was sent.
type request struct {
	kind         requestKind
	method, path string
	key          string // the Idempotency-Key
	body         any
	content      []byte            // the encoded body
	result       any               // what the body of a successful response is decoded into
	onLine       func(line []byte) // called for each line of a stream, and with nil at the start
	retryTimeout time.Duration     // for all attempts together
	spent        *time.Duration    // time used of retryTimeout, if shared between requests
	stopsAtQuota bool              // whether a full storage quota is final, and not retried

	sent time.Duration // when the last attempt was sent
	// The number of times that the request was sent and may have taken effect. This includes
	// automatic retries by net/http.
	doubts int
}

// encode returns the JSON of a request body, or nil if there is no body.
func encode(body any) (content []byte) {
	if body != nil {
		content, _ = json.Marshal(body) // cannot fail for the types that this package uses
	}
	return content
}

// timeout returns how long a node may remain silent before the attempt fails, counting from when
// the attempt has a connection.
func (r *request) timeout() time.Duration {
	switch r.kind {
	case kindJoin:
		return attemptTimeout + confirmWindow
	case kindWait, kindRenewal:
		// A node responds to a waiting request within 25 s, even if the lock is still not free. A
		// renewal stays open this long because a late response is still useful.
		return 30 * time.Second
	case kindStream:
		return streamSilenceMax
	}
	return attemptTimeout
}

// attempt sends a request to one node.
func (c *cluster) attempt(ctx context.Context, n *node, r *request) error {
	ctx, cancel := context.WithCancelCause(ctx)
	defer cancel(nil)
	// A single endpoint may be a load balancer, which would pass the probes to other nodes.
	if r.kind == kindWait && len(c.nodes) > 1 {
		go c.probeWhileWaiting(ctx, n, cancel)
	}
	// The timeout starts only when the attempt has a connection.
	timeout := time.AfterFunc(forever, func() { cancel(errNoResponse) })
	defer timeout.Stop()
	trace := httptrace.ClientTrace{GotConn: func(httptrace.GotConnInfo) {
		r.sent = now()
		r.doubts++
		timeout.Reset(r.timeout())
	}}
	response, err := c.send(httptrace.WithClientTrace(ctx, &trace), n, r)
	if err == nil {
		err = r.read(response, timeout)
		response.Body.Close()
		if cannotServe(response.StatusCode) {
			n.closeIdle()
		}
	}
	if isFinal(err) || ctx.Err() == nil {
		return err
	}
	if context.Cause(ctx) == errNoResponse {
		n.closeIdle()
	}
	return context.Cause(ctx)
}

// send performs the HTTP request. It returns an error instead of the response if the response is
// not from the expected cluster.
func (c *cluster) send(ctx context.Context, n *node, r *request) (*http.Response, error) {
	body := bytes.NewReader(r.content)
	request, err := http.NewRequestWithContext(ctx, r.method, n.url+r.path, body)
	if err != nil {
		return nil, err
	}

	request.Header.Set("Content-Type", "application/json")
	// If r.key is empty, the header has no values and is not sent. Its presence in the map still
	// allows net/http to retry the request if the node has just closed an idle connection.
	request.Header["Idempotency-Key"] = strings.Fields(r.key)
	if r.kind == kindJoin {
		request.Header.Set("Prefer", confirmPreference)
	} else if strings.HasSuffix(r.path, "/acquire") || r.path == acquireAnyPath {
		request.Header.Set("Prefer", "respond-async")
	}
	if token := c.token.get(); token != "" {
		request.Header.Set("Authorization", "Bearer "+token)
	}

	transport := n.requests
	if r.kind == kindRenewal {
		transport = n.renewals
	} else if r.kind <= kindJoin && !r.isBatchable() {
		transport = n.others
	}
	response, err := transport.RoundTrip(request)
	if err != nil {
		return nil, withAdvice(err)
	}

	if err := c.observeHeaders(n, response); err != nil && r.kind != kindProbe {
		defer response.Body.Close()
		if err == errForeign {
			return nil, err
		}
		return nil, withExplanation(err, response)
	}
	return response, nil
}

// withAdvice adds a hint about which setting to change if err is a TLS handshake failure caused by
// misconfiguration.
func withAdvice(err error) error {
	switch {
	case errors.As(err, new(x509.UnknownAuthorityError)):
		return fmt.Errorf("%w (set the cluster's CA certificate with LOCKRING_CACERT or "+
			"Config.TLS)", err)
	case errors.As(err, new(tls.RecordHeaderError)):
		return fmt.Errorf("%w (if this port does not use TLS, use http://)", err)
	}
	return err
}

// withExplanation appends the body of a response that is not from a lockring node to err, if the
// body is a single short line of text. For example, a TLS port responds to plain HTTP with such a
// line.
func withExplanation(err error, response *http.Response) error {
	if response.ContentLength < 0 || response.ContentLength > explanationBytesMax {
		return err
	}
	body, _ := io.ReadAll(response.Body)
	line := strings.TrimSpace(string(body))
	if line == "" || strings.ContainsFunc(line, func(r rune) bool { return r < ' ' || r > '~' }) {
		return err
	}
	return fmt.Errorf("%w: %s", err, line)
}

// read consumes the response. It passes the lines of a stream to r.onLine, restarting timeout after
// each line. Otherwise it decodes the body.
func (r *request) read(response *http.Response, timeout *time.Timer) error {
	if r.kind == kindStream && response.StatusCode == http.StatusOK {
		r.onLine(nil)
		lines := bufio.NewScanner(response.Body)
		lines.Buffer(nil, responseBytesMax) // A ring's entire table arrives as one line.
		for lines.Scan() {
			timeout.Reset(r.timeout())
			r.onLine(lines.Bytes())
		}
		return cmp.Or(lines.Err(), io.ErrUnexpectedEOF)
	}
	content, err := io.ReadAll(io.LimitReader(response.Body, responseBytesMax))
	if err != nil || r.kind == kindProbe {
		return err
	}
	return r.decode(response.StatusCode, content)
}

// decode decodes the body of a response into r.result, or returns it as an *Error.
func (r *request) decode(status int, content []byte) error {
	if status >= 300 {
		var refusal struct {
			Error
			Certainty   string
			Version     uint64
			BrokenFence *uint64 `json:"broken_fence"`
		}
		if err := json.Unmarshal(content, &refusal); err != nil {
			return err
		}
		refusal.isWithoutEffect = refusal.Certainty == "no_effect"
		refusal.isBroken = refusal.BrokenFence != nil
		refusal.version = refusal.Version
		return &refusal.Error
	}

	var err error
	if r.result != nil {
		err = json.Unmarshal(content, r.result)
	}
	if err == nil && status == http.StatusAccepted {
		return errQueued
	}
	return err
}

// probeWhileWaiting probes n while an attempt is waiting there for a lock, and cancels the attempt
// if n becomes unresponsive. Otherwise the cluster could grant the lock, and the client would not
// find out for a long time.
func (c *cluster) probeWhileWaiting(ctx context.Context, n *node, cancel context.CancelCauseFunc) {
	for {
		select {
		case <-ctx.Done():
			return
		case <-time.After(probeInterval):
		}
		if err := c.probe(n); err != nil {
			cancel(err)
			return
		}
	}
}

// probe returns an error if n is unresponsive. It requests /healthz unless n has responded to any
// request within the last probeInterval.
func (c *cluster) probe(n *node) error {
	requested := now()
	n.probing.Lock()
	defer n.probing.Unlock()
	c.mu.Lock()
	hasResponded := requested-n.lastResponse < probeInterval
	c.mu.Unlock()
	if hasResponded {
		return nil
	}
	// If another goroutine finished a probe while this one waited for n.probing, use its result.
	if n.probed < requested {
		r := request{kind: kindProbe, method: "GET", path: "/healthz"}
		n.probeResult = c.attempt(context.Background(), n, &r)
		n.probed = now()
	}
	return n.probeResult
}
