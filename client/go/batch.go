package lockring

import (
	"container/list"
	"context"
	"encoding/json"
	"errors"
	"runtime"
	"strings"
	"sync"
	"time"
)

const (
	// unbatchedMax is how many requests are in flight on their own before batching starts.
	unbatchedMax = 8
	// batchesMax is how many batches are in flight before requests accumulate for the next one.
	batchesMax = 4
	// With a distant cluster, a request could wait a whole round trip for a batch to return. After
	// extraDelay, the queued requests therefore get an extra batch, up to withExtraMax in flight.
	// A full queue gets none, because the cluster is then the bottleneck.
	extraDelay   = 6 * time.Millisecond
	withExtraMax = 16
	// These limits keep a batch within those of the cluster. A larger request is sent on its own.
	entriesMax    = 256
	entryBytesMax = 3500
)

// A batcher combines the writes of concurrent calls into requests to POST /v1/batch, which saves
// most of the CPU time of HTTP and bounds the number of connections.
type batcher struct {
	mu                 sync.Mutex
	unbatched, batches int       // the numbers in flight
	queue              list.List // of *entry
	isGathering        bool      // whether a batch is about to take its entries
	hasTimer           bool
}

// An entry is one attempt of a request in a batch.
type entry struct {
	Method string          `json:"method"`
	Path   string          `json:"path"`
	Key    string          `json:"idempotency_key"`
	Body   json.RawMessage `json:"body,omitempty"`

	done chan entryResult
}

type entryResult struct {
	Status int
	Body   json.RawMessage

	node  *node
	batch *request
	err   error
}

// isBatchable reports whether r is a small write to a lock or a session.
func (r *request) isBatchable() bool {
	return r.kind != kindWait && r.method != "GET" && !strings.HasPrefix(r.path, "/v1/rings/") &&
		len(r.path)+len(r.content) <= entryBytesMax
}

// attemptAnywhere makes one attempt at r on the preferred node, either directly or in a batch. It
// returns that node, or nil if ctx is done first.
func (c *cluster) attemptAnywhere(ctx context.Context, r *request) (*node, error) {
	b := &c.batcher
	if r.isBatchable() {
		b.mu.Lock()
		if b.batches > 0 || b.unbatched == unbatchedMax {
			return c.attemptInBatch(ctx, r)
		}
		b.unbatched++
		b.mu.Unlock()
		defer func() {
			b.mu.Lock()
			defer b.mu.Unlock()
			b.unbatched--
		}()
	}
	n := c.pick()
	return n, c.attempt(ctx, n, r)
}

// attemptInBatch must be called with the batcher's mutex held, and unlocks it.
func (c *cluster) attemptInBatch(ctx context.Context, r *request) (*node, error) {
	b := &c.batcher
	e := &entry{r.method, r.path, r.key, r.content, make(chan entryResult, 1)}
	element := b.queue.PushBack(e)
	if r.method == "DELETE" || strings.HasSuffix(r.path, "/release") {
		b.queue.MoveToFront(element) // Other callers may be waiting for the locks.
	}
	c.startBatch(batchesMax)
	b.mu.Unlock()

	select {
	case result := <-e.done:
		r.sent = result.batch.sent
		r.doubts += result.batch.doubts
		if result.err != nil {
			return result.node, result.err
		}
		if cannotServe(result.Status) {
			result.node.closeIdle()
		}
		return result.node, r.decode(result.Status, result.Body)
	case <-ctx.Done():
		b.mu.Lock()
		defer b.mu.Unlock()
		queued := b.queue.Len()
		if b.queue.Remove(element); b.queue.Len() == queued {
			r.doubts++ // The entry has been sent.
		}
		return nil, context.Cause(ctx)
	}
}

// startBatch sends queued requests if fewer than limit batches are in flight. The batcher's mutex
// must be held.
func (c *cluster) startBatch(limit int) {
	b := &c.batcher
	if b.queue.Len() == 0 || b.isGathering {
		return
	}
	if b.batches < limit {
		b.batches++
		b.isGathering = true
		go c.runBatch()
		return
	}
	if b.hasTimer {
		return
	}

	b.hasTimer = true
	time.AfterFunc(extraDelay, func() {
		b.mu.Lock()
		defer b.mu.Unlock()
		if b.queue.Len() < entriesMax {
			c.startBatch(withExtraMax)
		}
		b.hasTimer = false
	})
}

// runBatch yields before and after its batch, so that callers which are ready to run can queue
// their requests. Otherwise, the first of them would each get a request of their own.
func (c *cluster) runBatch() {
	b := &c.batcher
	runtime.Gosched()
	b.mu.Lock()
	entries := make([]*entry, min(b.queue.Len(), entriesMax))
	for i := range entries {
		entries[i] = b.queue.Remove(b.queue.Front()).(*entry)
	}
	b.isGathering = false
	c.startBatch(batchesMax)
	b.mu.Unlock()

	if len(entries) > 0 {
		c.sendBatch(entries)
		runtime.Gosched()
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	b.batches--
	c.startBatch(batchesMax)
}

func (c *cluster) sendBatch(entries []*entry) {
	var response struct{ Responses []entryResult }
	r := request{kind: kindBatch, method: "POST", path: "/v1/batch", result: &response}
	r.content = encode(map[string]any{"requests": entries})
	n := c.pick()
	err := c.attempt(context.Background(), n, &r)
	if err == nil && len(response.Responses) != len(entries) {
		err = errors.New("the response does not match the batch")
	}
	if !isFinal(err) && !hasCode(err, "limit") {
		c.avoid(n) // Before the next batch is sent.
	}

	for i, e := range entries {
		var result entryResult
		if err == nil {
			result = response.Responses[i]
		}
		result.node, result.batch, result.err = n, &r, err
		e.done <- result
	}
}
