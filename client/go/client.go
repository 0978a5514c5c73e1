// Package lockring is the Go client for lockring, a distributed lock service with fencing tokens.
// It provides locks, semaphores, leader election and sharding.
//
// Create a [Client] with [NewFromEnv] or [New]. The client renews its locks in the background. Run
// the protected work under the lock's context, which is canceled if the lock is lost, and send the
// lock's fencing token with each write:
//
//	lock, err := client.Lock(ctx, "invoices/7")
//	if err != nil {
//		return err
//	}
//	defer lock.Unlock()
//	return charge(lock.Context(ctx), lock.Fence())
//
// A process can be paused until after its lease has expired, and then write before it detects the
// loss. The protected resource must therefore reject any fencing token lower than the highest token
// that it has seen.
//
// For leader election, see [Client.Campaign]. For sharding, see [Client.FollowRing].
package lockring

import (
	"cmp"
	"context"
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"os"
	"slices"
	"strings"
	"sync"
	"time"
)

const (
	defaultTTL = 10 * time.Second
	// closeTimeMax is how long Close waits for saves and releases.
	closeTimeMax = 10 * time.Second
	// ownerBytesMax is the size of the longest owner label that the cluster accepts.
	ownerBytesMax = 128
)

// Config contains the settings of a [Client]. All fields are optional.
type Config struct {
	// Endpoints is a list of API addresses, separated by commas or whitespace. List all nodes, or a
	// load balancer. Behind a reverse proxy, an endpoint can include a path, as in
	// https://example.org/lockring. The default is the cluster of "lockring dev":
	// http://127.0.0.1:7420,http://127.0.0.1:7430,http://127.0.0.1:7440.
	//
	// HOST:PORT means https if TLS is set, and otherwise http. With an access token and without
	// TLS, an endpoint needs a scheme unless it is a loopback address. With TLS, http:// is an
	// error.
	Endpoints string
	// TTL is how long a lock remains held without a renewal, and therefore how long other clients
	// wait for the lock if this host fails. It must be between 500 ms and 30 days. With a short
	// TTL, a slow network is enough to lose a lock. The default is 10 s.
	//
	// On Linux, if only the process dies, its locks are released as soon as the application
	// restarts on the same host, or immediately if the host runs "lockring reaper".
	TTL time.Duration
	// Owner is a label for this client that other clients can see. It is limited to 128 bytes. The
	// default is HOST/PID.
	Owner string
	// Token is the access token, if the cluster requires one. The token needs the permissions
	// "lock" and "read".
	Token string
	// TokenFile is the path of a file that contains the access token, as an alternative to Token.
	// The file is read for each request, so the token can be rotated without a restart.
	TokenFile string
	// TLS configures connections to https endpoints. Without RootCAs, the nodes are verified
	// against the system's root certificates. If the nodes require a client certificate, set
	// Certificates or GetClientCertificate.
	TLS *tls.Config
	// Logger receives the client's log messages, such as a warning when renewals start to fail or a
	// lock is lost. The default is [slog.Default].
	Logger *slog.Logger
}

// Format implements [fmt.Formatter]. It hides the secrets in the configuration.
func (c Config) Format(state fmt.State, verb rune) {
	fmt.Fprintf(state, fmt.FormatString(state, verb), c.redacted())
}

// LogValue implements [slog.LogValuer]. It hides the secrets in the configuration.
func (c Config) LogValue() slog.Value { return slog.AnyValue(c.redacted()) }

// MarshalJSON implements [json.Marshaler]. It hides the secrets in the configuration and omits TLS
// and Logger, so the result is suitable for logs, but not for storing a configuration.
func (c Config) MarshalJSON() ([]byte, error) {
	c.TLS, c.Logger = nil, nil
	return json.Marshal(c.redacted())
}

// printedConfig is a Config without its methods.
type printedConfig Config

func (c Config) redacted() printedConfig {
	const hidden = "<hidden>"
	if c.Token != "" {
		c.Token = hidden
	}
	if strings.ContainsAny(c.Endpoints, secretMarkers) {
		c.Endpoints = hidden
	}
	if c.TLS != nil {
		c.TLS = new(tls.Config) // The original can contain private keys.
	}
	return printedConfig(c)
}

// A Client acquires locks and renews them in the background, batching the renewals into shared
// requests.
//
// A Client is safe for concurrent use. Goroutines that share a client exclude each other in the
// same way as separate processes do.
type Client struct {
	config   printedConfig // without secrets, because package fmt prints unexported fields
	cluster  *cluster
	renewer  *renewer
	liveness livenessFile

	// active is canceled when Close is called.
	active     context.Context
	deactivate context.CancelCauseFunc

	// deathScan starts the one-time scan for dead processes. deathScanDone is closed when the scan
	// has finished or callers should stop waiting for it.
	deathScan     sync.Once
	deathScanDone chan struct{}

	mu       sync.Mutex
	sessions map[*session]struct{}
}

// New creates a client with the given settings. It does not contact the cluster: the client
// connects when it sends its first request.
func New(config Config) (*Client, error) {
	config.TTL = cmp.Or(config.TTL, defaultTTL)
	if err := ttlRange.check(config.TTL); err != nil {
		return nil, fmt.Errorf("lockring: %w", err)
	}
	cluster, err := newCluster(config)
	if err != nil {
		return nil, fmt.Errorf("lockring: %w", err)
	}
	config.Owner = cmp.Or(config.Owner, defaultOwner())
	c := &Client{
		config: config.redacted(), cluster: cluster, renewer: newRenewer(cluster),
		deathScanDone: make(chan struct{}), sessions: make(map[*session]struct{}),
	}
	c.active, c.deactivate = context.WithCancelCause(context.Background())
	return c, nil
}

// defaultOwner returns HOST/PID. The host name is truncated to fit ownerBytesMax, and is empty if
// it cannot be determined.
func defaultOwner() string {
	host, _ := os.Hostname()
	pid := fmt.Sprintf("/%d", os.Getpid())
	return strings.ToValidUTF8(host[:min(len(host), ownerBytesMax-len(pid))], "") + pid
}

// Close completes the saves and releases that are in progress, and fails if one of them does. Calls
// that wait for a lock and all subsequent calls fail with [ErrClosed]. Ring members leave their
// rings without handing off their slots.
//
// A lock that is still held is then no longer renewed, and is reported as lost with an error that
// matches both [ErrLost] and ErrClosed. Other clients can acquire it once it is unlocked or
// expires.
//
// Close waits for at most 10 s. After that, it returns an error, and the releases continue in the
// background.
func (c *Client) Close() error {
	ctx, cancel := context.WithTimeoutCause(context.Background(), closeTimeMax, ErrUnavailable)
	defer cancel()
	c.deactivate(ErrClosed)
	c.mu.Lock()
	sessions := slices.Collect(maps.Keys(c.sessions))
	c.mu.Unlock()

	err := awaitSaves(ctx, sessions)
	sessions = slices.DeleteFunc(sessions, (*session).loseIfHeld)
	for _, s := range sessions {
		// Otherwise, the call that is opening the session closes it once its request has stopped.
		if s.isOpen.Load() {
			s.close(ErrClosed, noPeriod)
		}
	}
	err = errors.Join(err, awaitClosed(ctx, sessions))

	c.liveness.deleteIfUnused()
	for _, n := range c.cluster.nodes {
		n.closeIdle()
	}
	if err != nil {
		return fmt.Errorf("lockring: close: %w", err)
	}
	return nil
}

// awaitSaves waits for the saves that are waiting now, and returns the first error.
func awaitSaves(ctx context.Context, sessions []*session) (err error) {
	var all []waitingSaves
	for _, s := range sessions {
		s.state.mu.Lock()
		all = append(all, s.waitingSaves())
		s.state.mu.Unlock()
	}
	for _, saves := range all {
		err = cmp.Or(err, saves.await(ctx))
	}
	return err
}

// awaitClosed waits until the sessions are closed, and returns the first error.
func awaitClosed(ctx context.Context, sessions []*session) (err error) {
	for _, s := range sessions {
		select {
		case <-s.closing.done:
		case <-ctx.Done():
			return context.Cause(ctx)
		}
		// Report only failures that can leave a lock held. ErrLost means that the session or a
		// lease had already ended.
		if !errors.Is(s.closing.err, ErrLost) {
			err = cmp.Or(err, s.closing.err)
		}
	}
	return err
}

// awaitDeathReports terminates the sessions of dead processes on this host, so that an application
// that restarts after a crash can reacquire its locks without waiting for the TTL. Only the first
// call starts the scan. Callers wait for at most a second, after which the scan continues in the
// background.
func (c *Client) awaitDeathReports(ctx context.Context) {
	c.deathScan.Do(func() {
		done := sync.OnceFunc(func() { close(c.deathScanDone) })
		time.AfterFunc(time.Second, done)
		go func() {
			defer done()
			findDead(sync.OnceValue(c.askClusterID), c.reportDeath)
		}()
	})
	select {
	case <-c.deathScanDone:
	case <-ctx.Done():
	}
}

// askClusterID returns the cluster ID, which every response of a node reveals.
func (c *Client) askClusterID() string {
	path := "/v1/sessions/" + strings.Repeat("0", sessionIDBytes)
	_ = c.cluster.call(c.active, &request{method: "GET", path: path, retryTimeout: retryTimeout})
	return c.cluster.id()
}

// reportDeath terminates the sessions of a dead process, and reports whether all of the sessions
// have ended.
func (c *Client) reportDeath(sessions []string) bool {
	for chunk := range slices.Chunk(sessions, entriesMax) {
		results := make(chan error, len(chunk))
		for _, id := range chunk {
			path := "/v1/sessions/" + id + "?died=true"
			r := request{method: "DELETE", path: path, retryTimeout: retryTimeout}
			go func() { results <- c.cluster.call(c.active, &r) }()
		}
		for range chunk {
			// ErrLost means that the session has already ended.
			if err := <-results; err != nil && !errors.Is(err, ErrLost) {
				return false
			}
		}
	}
	return true
}
