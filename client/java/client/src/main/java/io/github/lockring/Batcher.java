package io.github.lockring;

import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.Deque;
import java.util.List;
import java.util.StringJoiner;
import java.util.concurrent.CompletableFuture;

/**
 * Combines the writes of concurrent calls into requests to {@code POST /v1/batch}, which saves most
 * of the CPU time of HTTP and bounds the number of connections. Under low load, requests are sent
 * on their own and never wait for each other.
 */
final class Batcher {
  /** How many requests are in flight on their own before batching starts. */
  static final int UNBATCHED_MAX = 8;

  /** How many batches are in flight before requests accumulate for the next one. */
  static final int BATCHES_MAX = 4;

  /**
   * With a distant cluster, a request could wait a whole round trip for a batch to return. After
   * this time, the queued requests therefore get an extra batch, up to {@link #WITH_EXTRA_MAX} in
   * flight. A full queue gets none, because the cluster is then the bottleneck.
   */
  static final long EXTRA_DELAY = MILLISECONDS.toNanos(6);

  static final int WITH_EXTRA_MAX = 16;

  // These limits keep a batch within those of the cluster. A larger request is sent on its own.
  private static final int ENTRIES_MAX = 256;
  private static final int ENTRY_BYTES_MAX = 3_500;

  private final Cluster cluster;
  private final Deque<Call> queue = new ArrayDeque<>();

  /** Bounds the connections of reads and large writes. */
  private final Limiter others = new Limiter(32);

  private int unbatched;
  private int batches;
  private boolean hasTimer;

  Batcher(Cluster cluster) {
    this.cluster = cluster;
  }

  /** Starts one attempt of a call, either directly or in a batch. */
  void submit(Call call) {
    var request = call.request;
    if (request.method().equals("GET") || request.bytes() > ENTRY_BYTES_MAX) {
      sendLimited(call);
    } else if (enqueue(call)) {
      start(BATCHES_MAX);
    } else {
      call.sendDirectly(this::onUnbatchedDone);
    }
  }

  private void sendLimited(Call call) {
    var permit = others.acquire();
    call.result.whenComplete((response, error) -> permit.complete(false));
    permit.thenAccept(
        hasPermit -> {
          if (hasPermit) {
            call.sendDirectly(() -> Threads.after(0, others::release));
          }
        });
  }

  /** Queues a call, or returns false if it counts as sent on its own. */
  private synchronized boolean enqueue(Call call) {
    if (batches == 0 && unbatched < UNBATCHED_MAX) {
      unbatched++;
      return false;
    }
    if (call.request.method().equals("DELETE") || call.request.path().endsWith("/release")) {
      queue.addFirst(call); // Other callers may be waiting for the locks.
    } else {
      queue.addLast(call);
    }
    return true;
  }

  private synchronized void onUnbatchedDone() {
    unbatched--;
  }

  private void start(int limit) {
    for (var calls = take(limit); !calls.isEmpty(); calls = take(limit)) {
      send(calls);
    }
  }

  /** Returns the next batch, or no calls if the queue is empty or has to wait. */
  private synchronized List<Call> take(int limit) {
    if (queue.isEmpty()) {
      return List.of();
    }
    if (batches >= limit) {
      if (!hasTimer && limit == BATCHES_MAX) {
        hasTimer = true;
        Threads.after(EXTRA_DELAY, () -> start(limitAfterDelay()));
      }
      return List.of();
    }

    var calls = new ArrayList<Call>();
    while (!queue.isEmpty() && calls.size() < ENTRIES_MAX) {
      calls.add(queue.removeFirst());
    }
    batches++;
    return calls;
  }

  private synchronized int limitAfterDelay() {
    hasTimer = false;
    return queue.size() < ENTRIES_MAX ? WITH_EXTRA_MAX : 0;
  }

  private void send(List<Call> calls) {
    calls.removeIf(call -> !call.beginAttempt());
    if (calls.isEmpty()) {
      onBatchDone();
      return;
    }

    var body = new StringJoiner(",", "{\"requests\":[", "]}");
    calls.forEach(call -> body.add(call.request.batchEntry()));
    var batch = new Request("POST", "/v1/batch", body.toString(), null);
    var node = cluster.pick();
    long sent = Clock.now();
    CompletableFuture.completedFuture(batch)
        .thenCompose(request -> node.requests.send(cluster.prepare(node, request), Node.TIMEOUT))
        .thenApply(raw -> cluster.read(raw, sent))
        .whenComplete(
            (response, error) -> {
              for (int i = 0; i < calls.size(); i++) {
                deliver(calls.get(i), node, response, i, Futures.cause(error));
              }
              onBatchDone();
              start(BATCHES_MAX);
            });
  }

  private synchronized void onBatchDone() {
    batches--;
  }

  private static void deliver(Call call, Node node, Response batch, int nth, Throwable error) {
    Response response = null;
    try {
      response = error == null ? batch.entry(nth) : null;
    } catch (RuntimeException e) {
      error = e;
    }
    call.received(node, response, error);
  }
}
