package lockring

import (
	"bufio"
	"bytes"
	"cmp"
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"
)

const (
	// In a forwarded request, this header contains the short session ID of the intended member. In
	// a response, the value "refused" means that the request was not executed.
	forwardedHeader = "Lockring-Forwarded"
	// heldMax is the maximum number of requests that can wait for their key to be served. Each is
	// retried at least once per heldCheckInterval.
	heldMax           = 1024
	heldCheckInterval = 100 * time.Millisecond
	// lastWriteTimeout is how long writes to an aborted response can block on a client that is not
	// reading.
	lastWriteTimeout = time.Second
)

// HandlerConfig contains the settings of [Member.Handler]. Only Key is required.
type HandlerConfig struct {
	// Key extracts the ring key from a request. It must not read the body, and all members must use
	// the same function. A request without a key is served locally, without a [Guard].
	Key func(*http.Request) (key string, hasKey bool)
	// BodyBytesMax limits the body size of a request that has a key. The handler reads the entire
	// body before routing the request, and responds with status 413 if it is too large. The default
	// is 8 MiB.
	BodyBytesMax int64
	// HoldTimeout is how long a request waits while no member is serving its key, before it fails
	// with status 503. The default is 10 s.
	HoldTimeout time.Duration
	// ForwardTimeout is how long another member may take to start its response, before the request
	// fails with status 504. The default is 30 s.
	ForwardTimeout time.Duration
	// Grace is how long a request can continue after its slot has started to migrate. After that,
	// the request's context is canceled and writes to the response fail. If the slot is lost, there
	// is no grace period. Grace also limits how long a forwarded response can continue after this
	// member has left the ring. The default is 5 s.
	Grace time.Duration
	// TLS configures connections to members that have an https address.
	TLS *tls.Config
}

// Handler returns an HTTP handler that routes each request by its key. It calls next for keys that
// this member serves, and forwards all other requests, including their credentials, to the key's
// owner. Inside next, use [GuardFrom] to get the request's [Guard]. Handler panics if config.Key is
// nil.
//
// The handler never retries a request that may have been executed. Status 503 means that the
// request was not executed. After status 502 or 504, it may have been.
//
// WebSockets are not forwarded. A member that does not own the key responds with status 421, and
// puts the owner's address in the Lockring-Owner header. A hijacked connection is treated as an
// in-flight request until it is closed, even after next has returned.
//
// If a middleware around this handler wraps the [http.ResponseWriter], the wrapper must have an
// Unwrap method. Otherwise a blocked write cannot be aborted, and a client that stops reading can
// stall the member.
//
// After the member has left the ring, the handler continues to forward requests until the [Ring] is
// closed.
func (m *Member) Handler(next http.Handler, config HandlerConfig) http.Handler {
	if config.Key == nil {
		panic("lockring: HandlerConfig.Key is nil")
	}
	config.BodyBytesMax = cmp.Or(config.BodyBytesMax, 8<<20)
	config.HoldTimeout = min(cmp.Or(config.HoldTimeout, 10*time.Second), forever)
	config.ForwardTimeout = cmp.Or(config.ForwardTimeout, 30*time.Second)
	config.Grace = cmp.Or(config.Grace, 5*time.Second)
	return &handler{
		member: m, next: next, config: config, transport: newForwardTransport(config.TLS),
	}
}

type guardKey struct{}

// GuardFrom returns the [Guard] from the context of a request that [Member.Handler] is serving, or
// nil if the request has no key. The handler releases the guard when the request is finished.
func GuardFrom(ctx context.Context) *Guard {
	guard, _ := ctx.Value(guardKey{}).(*Guard)
	return guard
}

type handler struct {
	member    *Member
	next      http.Handler
	config    HandlerConfig
	transport *http.Transport
	held      atomic.Int32 // number of requests that are waiting in hold
}

// A keyedRequest is a request together with its ring key and its buffered body.
type keyedRequest struct {
	*http.Request
	key  string
	body []byte
	// The values of the Lockring-Forwarded header, or nil if the request was not forwarded.
	forwardedTo []string
}

func (h *handler) ServeHTTP(w http.ResponseWriter, original *http.Request) {
	r := keyedRequest{Request: original, forwardedTo: original.Header[forwardedHeader]}
	if r.forwardedTo != nil {
		r.Request = original.Clone(original.Context())
		r.Header.Del(forwardedHeader)
	}

	var hasKey bool
	if r.key, hasKey = h.config.Key(r.Request); !hasKey {
		if session, _ := h.member.snapshot(); r.isForOther(session) {
			refuse(w)
		} else {
			response := &guardedResponse{ResponseWriter: w, ctx: r.Context()}
			h.next.ServeHTTP(response, r.Request)
			response.start() // Removes the Lockring-Forwarded header if next wrote nothing.
		}
		return
	}

	var err error
	r.body, err = io.ReadAll(http.MaxBytesReader(w, r.Body, h.config.BodyBytesMax))
	if tooLarge := new(http.MaxBytesError); errors.As(err, &tooLarge) {
		text := fmt.Sprintf("the request body must be at most %d bytes", tooLarge.Limit)
		http.Error(w, text, http.StatusRequestEntityTooLarge)
	} else if err != nil {
		http.Error(w, "cannot read the request body", http.StatusBadRequest)
	} else {
		h.route(w, &r)
	}
}

// route serves or forwards a request. While neither is possible, it holds the request and retries,
// for up to HoldTimeout.
func (h *handler) route(w http.ResponseWriter, r *keyedRequest) {
	for deadline := now() + h.config.HoldTimeout; ; {
		session, changed := h.member.snapshot()
		table := h.member.ring.Table()
		if h.try(w, r, session, table) {
			return
		}
		if now() >= deadline && r.forwardedTo != nil {
			refuse(w)
			return
		}
		if now() >= deadline || !h.hold(r.Context(), table, changed) {
			w.Header().Set("Retry-After", "1")
			const text = "no ring member is currently serving this key; the request was not " +
				"executed"
			http.Error(w, text, http.StatusServiceUnavailable)
			return
		}
	}
}

// try makes one attempt to serve, forward or reject a request. It returns false if the request must
// be held and retried.
func (h *handler) try(w http.ResponseWriter, r *keyedRequest, session string, table *Table) bool {
	if r.isForOther(session) {
		refuse(w)
		return true
	}
	if guard, err := h.member.Serve(r.key); err == nil {
		h.serve(w, r, guard)
		return true
	}
	owner, hasOwner := table.Owner(r.key)
	_, isMoving := table.moving[SlotOf(r.key)]
	switch {
	case hasOwner && owner.Session == session:
		// The slot is assigned to this member, which cannot serve it yet.
		return false
	case r.forwardedTo != nil:
		// Never forward a request twice. Members with different tables could form a loop.
		refuse(w)
		return true
	case !hasOwner || owner.State == "lost" || owner.Addresses["http"] == "":
		return false
	case strings.EqualFold(r.Header.Get("Upgrade"), "websocket"):
		w.Header().Set("Lockring-Owner", owner.Addresses["http"])
		http.Error(w, "WebSocket requests are not forwarded; connect to the key's "+
			"owner", http.StatusMisdirectedRequest)
		return true
	}
	return !isMoving && h.forward(w, r, owner)
}

// hold waits until the table or the member changes, or for heldCheckInterval. It returns false if
// too many requests are already being held, or if the client has disconnected.
func (h *handler) hold(ctx context.Context, table *Table, changed <-chan struct{}) bool {
	defer h.held.Add(-1)
	if h.held.Add(1) > heldMax {
		return false
	}
	select {
	case <-table.replaced:
	case <-changed:
	case <-time.After(heldCheckInterval):
	case <-ctx.Done():
	}
	return ctx.Err() == nil
}

// serve calls the next handler under guard. It aborts the response immediately if the slot is lost,
// and after the grace period if the slot starts to migrate.
func (h *handler) serve(w http.ResponseWriter, r *keyedRequest, guard *Guard) {
	guard.isBorrowed = true
	defer guard.release()
	ctx, cancel := context.WithCancelCause(context.WithValue(r.Context(), guardKey{}, guard))
	defer cancel(nil)
	response := &guardedResponse{ResponseWriter: w, ctx: ctx, guard: guard}
	defer response.finish()

	returned := make(chan struct{})
	defer close(returned)
	stop := context.AfterFunc(guard.Context(), func() {
		select {
		case <-returned:
			return
		case <-guard.lost:
		case <-time.After(h.config.Grace):
		}
		h.abort(response)
		cancel(ErrMoved)
	})
	defer stop()

	request := r.WithContext(ctx)
	request.Body = io.NopCloser(bytes.NewReader(r.body))
	h.next.ServeHTTP(response, request)
	cancel(nil)

	if response.hijacked != nil {
		<-response.hijacked.closed
	} else if response.start() != nil && response.hasStarted {
		// Break the connection, so that the client cannot mistake the truncated response for a
		// complete one.
		panic(http.ErrAbortHandler)
	}
}

func (h *handler) abort(response *guardedResponse) {
	if err := response.abort(); errors.Is(err, http.ErrNotSupported) {
		const text = "cannot abort a response: a ResponseWriter wrapper has no Unwrap method"
		h.member.ring.client.cluster.log().Error(text)
	}
}

// snapshot returns the member's short session ID, or "" if the session has ended. It also returns a
// channel that is closed when the member's state changes.
func (m *Member) snapshot() (session string, changed <-chan struct{}) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.membership.session.held.Err() == nil {
		session = shortID(m.membership.session)
	}
	return session, m.changed
}

// isForOther reports whether a forwarded request was intended for a different session, such as that
// of a member that previously had this address.
func (r *keyedRequest) isForOther(session string) bool {
	return r.forwardedTo != nil && (session == "" || strings.Join(r.forwardedTo, ",") != session)
}

// refuse rejects a forwarded request, and tells the forwarding member that the request was not
// executed.
func refuse(w http.ResponseWriter) {
	w.Header().Set(forwardedHeader, "refused")
	http.Error(w, "this ring member does not serve the key", http.StatusMisdirectedRequest)
}

var errResponseTooLate = fmt.Errorf("lockring: the response was not sent: %w", ErrMoved)

// A guardedResponse is a ResponseWriter that rejects writes once its guard is no longer valid. Each
// write checks the guard, because after a process pause, the handler can run before the timer that
// would abort the response.
type guardedResponse struct {
	http.ResponseWriter
	ctx   context.Context // the request's context
	guard *Guard          // nil unless this member is serving the request's key

	mu         sync.Mutex
	hijacked   *guardedConn
	gone       chan bool // for CloseNotify
	hasStarted bool
	isAborted  bool
	isFinished bool
}

// start marks the response as started. It returns an error if the slot is lost or the response has
// been aborted, in which case nothing more must be written.
func (g *guardedResponse) start() error {
	if g.isLost() {
		g.abort()
		return errResponseTooLate
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.isAborted {
		return errResponseTooLate
	}
	if !g.hasStarted {
		g.hasStarted = true
		g.Header().Del(forwardedHeader)
	}
	return nil
}

func (g *guardedResponse) isLost() bool { return g.guard != nil && !g.guard.Valid() }

func (g *guardedResponse) WriteHeader(status int) {
	isInterim := status < http.StatusOK && status != http.StatusSwitchingProtocols
	if (isInterim && !g.isLost()) || g.start() == nil {
		g.ResponseWriter.WriteHeader(status)
	}
}

func (g *guardedResponse) Write(data []byte) (int, error) {
	if err := g.start(); err != nil {
		return 0, err
	}
	return g.ResponseWriter.Write(data)
}

func (g *guardedResponse) Flush() { _ = g.FlushError() }

func (g *guardedResponse) FlushError() error {
	if err := g.start(); err != nil {
		return err
	}
	return http.NewResponseController(g.ResponseWriter).Flush()
}

func (g *guardedResponse) Hijack() (net.Conn, *bufio.ReadWriter, error) {
	if err := g.start(); err != nil {
		return nil, nil, err
	}
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.isAborted {
		return nil, nil, errResponseTooLate
	}
	connection, buffers, err := http.NewResponseController(g.ResponseWriter).Hijack()
	if err != nil || g.guard == nil {
		return connection, buffers, err
	}
	g.hijacked = &guardedConn{Conn: connection, response: g, closed: make(chan struct{})}
	buffers.Writer.Reset(g.hijacked)
	return g.hijacked, buffers, nil
}

// CloseNotify returns a channel that receives a value when the request is canceled.
// [http.CloseNotifier] is deprecated, but streaming responses in the Gin framework panic without
// it.
func (g *guardedResponse) CloseNotify() <-chan bool {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.gone == nil {
		g.gone = make(chan bool, 1)
		context.AfterFunc(g.ctx, func() { g.gone <- true })
	}
	return g.gone
}

// Unwrap gives [http.ResponseController] access to the underlying ResponseWriter.
func (g *guardedResponse) Unwrap() http.ResponseWriter { return g.ResponseWriter }

// abort makes all subsequent writes fail. A write that is already blocked on a slow client fails
// only after lastWriteTimeout, unless the connection was hijacked: abort closes a hijacked
// connection immediately. abort can be called concurrently with the handler.
func (g *guardedResponse) abort() error {
	g.mu.Lock()
	defer g.mu.Unlock()
	if g.isFinished || g.isAborted {
		return nil
	}
	g.isAborted = true
	if g.hijacked != nil {
		return g.hijacked.Close()
	}
	if !g.hasStarted {
		return nil
	}
	controller := http.NewResponseController(g.ResponseWriter)
	return controller.SetWriteDeadline(time.Now().Add(lastWriteTimeout))
}

// finish completes the response when the handler has returned or panicked. If the response was
// aborted before it started, finish sends status 502 instead of just closing the connection: curl
// and browsers retry even a POST if a reused connection closes without any response.
func (g *guardedResponse) finish() {
	g.mu.Lock()
	defer g.mu.Unlock()
	g.isFinished = true
	if g.hijacked != nil {
		g.hijacked.Close()
		return
	}
	if !g.isAborted && !g.isLost() {
		return
	}
	// Errors are ignored below, because the response has already failed.
	controller := http.NewResponseController(g.ResponseWriter)
	controller.SetWriteDeadline(time.Now().Add(lastWriteTimeout))
	if !g.hasStarted {
		const text = "this ring member no longer serves the key; the request may have been " +
			"executed\n"
		clear(g.Header())
		g.Header().Set("Connection", "close")
		g.Header().Set("Content-Length", strconv.Itoa(len(text)))
		g.ResponseWriter.WriteHeader(http.StatusBadGateway)
		io.WriteString(g.ResponseWriter, text)
	}
	controller.Flush()
}

// A guardedConn is the hijacked connection of a guardedResponse.
type guardedConn struct {
	net.Conn
	response  *guardedResponse
	closed    chan struct{}
	closeOnce sync.Once
}

func (c *guardedConn) Close() error {
	defer c.closeOnce.Do(func() { close(c.closed) })
	return c.Conn.Close()
}

func (c *guardedConn) Write(data []byte) (int, error) {
	if err := c.response.start(); err != nil {
		return 0, err
	}
	return c.Conn.Write(data)
}
