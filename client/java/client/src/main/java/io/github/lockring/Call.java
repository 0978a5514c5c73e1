package io.github.lockring;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.net.ConnectException;
import java.net.http.HttpConnectTimeoutException;
import java.security.cert.CertPathBuilderException;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicInteger;
import javax.net.ssl.SSLException;
import javax.net.ssl.SSLHandshakeException;

/**
 * Sends one request, and retries it with failover to other nodes until there is a final response or
 * the deadline passes. Completing the call's future from outside, for example by cancelling it,
 * aborts the call and closes its connection.
 */
final class Call {
  /** How long a call keeps trying to reach the cluster, in addition to the caller's wait time. */
  static final long RETRY_TIMEOUT = SECONDS.toNanos(10);

  /**
   * The timeout for one attempt of a waiting request. It exceeds the 25 s after which a node
   * responds with status 202 if the request is still queued.
   */
  private static final long WAIT_TIMEOUT = SECONDS.toNanos(30);

  /** A node confirms after at most this time that a request has joined a lock's queue. */
  private static final long CONFIRM_SECONDS = 1;

  private static final long BACKOFF_MILLIS_MIN = 20;
  private static final int DOUBLINGS_MAX = 5;

  final Request request;

  /** The final response. Unless the call was started as waiting, that includes status 202. */
  final CompletableFuture<Response> result = new CompletableFuture<>();

  private final Cluster cluster;
  private final long wait;
  private final Map<Node, Throwable> failures = new ConcurrentHashMap<>();
  private final long started = Clock.now();

  /** The number of attempts that were sent and may have taken effect. */
  private final AtomicInteger doubts = new AtomicInteger();

  private boolean waitsForLock;
  private boolean isRelease;
  private boolean stopsAtQuota;
  private int retries;
  private long retryDeadline = Clock.FOREVER;
  private volatile CompletableFuture<?> attempt;

  Call(Cluster cluster, Request request, long wait) {
    this.cluster = cluster;
    this.request = request;
    this.wait = wait;
  }

  /**
   * Creates a call that retries until {@link #RETRY_TIMEOUT} after {@code deadline}. All calls of
   * an acquisition use the same deadline, so their retry timeouts do not add up.
   */
  static Call until(Cluster cluster, Request request, long deadline) {
    var call = new Call(cluster, request, Clock.FOREVER);
    call.retryDeadline = deadline + RETRY_TIMEOUT;
    return call;
  }

  /** Creates a call that writes a checkpoint. A full storage quota fails it without a retry. */
  static Call forCheckpoint(Cluster cluster, Request request) {
    var call = new Call(cluster, request, 0);
    call.stopsAtQuota = true;
    return call;
  }

  /** Returns the delay before a retry: exponential backoff with jitter, up to 640 ms. */
  static long backoff(int retries) {
    long longest = MILLISECONDS.toNanos(BACKOFF_MILLIS_MIN << Math.min(retries, DOUBLINGS_MAX));
    return ThreadLocalRandom.current().nextLong(longest / 2, longest);
  }

  /** Starts a request that gets a response soon, even if it joins the queue of a lock. */
  CompletableFuture<Response> start() {
    send();
    result.whenComplete((response, error) -> abort());
    failWhenLate();
    return result;
  }

  /** Starts a release or a save, which continues while the client is closing. */
  CompletableFuture<Response> startRelease() {
    isRelease = true;
    return start();
  }

  /** Starts a request that has joined the queue of a lock, and waits there for its grant. */
  void startWaiting() {
    waitsForLock = true;
    start();
  }

  /** Returns whether the request may have taken effect. This is final once the call is done. */
  boolean mayHaveEffect() {
    return doubts.get() > 0;
  }

  /** Counts an attempt that is about to be sent, or returns false if the call is done. */
  boolean beginAttempt() {
    // Count first, so that a concurrent cancellation either sees the attempt or prevents it.
    doubts.incrementAndGet();
    if (result.isDone()) {
      doubts.decrementAndGet();
      return false;
    }
    return true;
  }

  private void abort() {
    if (attempt != null) {
      attempt.cancel(false);
    }
  }

  private void failWhenLate() {
    // If no node has ever responded, wrong endpoints are more likely than an outage. Fail after
    // RETRY_TIMEOUT in that case, or a caller without a deadline would never see an error.
    boolean givesUpEarly = retryDeadline >= Clock.FOREVER && !cluster.hasEverResponded();
    long timeout = givesUpEarly ? RETRY_TIMEOUT : wait + RETRY_TIMEOUT;
    long left = Math.min(started + timeout, retryDeadline) - Clock.now();
    if (left > 0) {
      Threads.unlessDone(result, left, this::failWhenLate);
    } else {
      result.completeExceptionally(new UnavailableException(describeFailures()));
    }
  }

  private void send() {
    if (isRelease ? cluster.isDisconnected() : cluster.isClosed()) {
      result.completeExceptionally(LockringClient.closed());
    } else if (waitsForLock) {
      sendDirectly(() -> {});
    } else if (!result.isDone()) {
      cluster.batcher.submit(this);
    }
  }

  /** Makes an attempt outside of a batch. Runs {@code onDone} before it handles the result. */
  void sendDirectly(Runnable onDone) {
    if (!beginAttempt()) {
      onDone.run();
      return;
    }

    var node = cluster.pick();
    long sent = Clock.now();
    long window = request.isAcquire() ? SECONDS.toNanos(CONFIRM_SECONDS) : 0;
    long timeout = waitsForLock ? WAIT_TIMEOUT : Node.TIMEOUT + window;
    String preference = waitsForLock ? "respond-async" : "respond-async, wait=" + CONFIRM_SECONDS;
    var exchange = node.requests.send(cluster.prepare(node, request, preference), timeout);
    attempt = exchange;
    // If the call completed while this attempt was starting, abort() may have missed the attempt.
    if (result.isDone()) {
      abort();
    } else if (waitsForLock && cluster.nodes.size() > 1) {
      // A single endpoint may be a load balancer, which would pass the probes to other nodes.
      node.watch(exchange);
    }
    exchange
        .thenApply(raw -> cluster.read(raw, sent))
        .whenComplete(
            (response, error) -> {
              onDone.run();
              received(node, response, Futures.cause(error));
            });
  }

  /** Handles the result of an attempt. */
  void received(Node node, Response response, Throwable error) {
    if (result.isDone()) {
      return;
    }
    boolean wasNotSent =
        error instanceof ConnectException
            || error instanceof HttpConnectTimeoutException
            || error instanceof SSLHandshakeException;
    if (wasNotSent || RefusedException.isWithoutEffect(error)) {
      doubts.decrementAndGet();
    }

    if (error == null && response.status() == 202 && waitsForLock) {
      failures.clear();
      retries = 0;
      // The request is still queued. Delay the next attempt, because a node that is shutting down
      // returns 202 immediately, which would cause a busy loop.
      Threads.after(backoff(0), this::send);
    } else if (error == null || (error instanceof RefusedException e && isFinal(e))) {
      cluster.served();
      Futures.settle(result, response, error);
    } else {
      retry(node, error);
    }
  }

  private boolean isFinal(RefusedException refusal) {
    return !refusal.isTemporary() || (stopsAtQuota && refusal.isFull);
  }

  private void retry(Node node, Throwable error) {
    if (!RefusedException.hasCode(error, "limit")) {
      cluster.avoid(node, error);
    }
    failures.put(node, error);
    if (cluster.nodes.stream()
        .allMatch(each -> failures.get(each) instanceof OtherClusterException)) {
      result.completeExceptionally(error);
      return;
    }
    if (retries > cluster.nodes.size() && Clock.now() - started > RETRY_TIMEOUT) {
      cluster.warnOncePerOutage("request failed, retrying: " + describeFailures());
    }
    long delay = backoff(retries);
    retries++;
    Threads.after(delay, this::send);
  }

  private String describeFailures() {
    for (var error : failures.values()) {
      if (RefusedException.hasCode(error, "limit")) {
        return "the cluster repeatedly rejected the request: " + error.getMessage();
      }
    }
    var text = new StringBuilder("the cluster is unavailable;");
    text.append(" check the endpoints and that a majority of the nodes is running");
    failures.forEach((node, error) -> text.append("; " + node.url + ": " + describe(error)));
    return text.toString();
  }

  /**
   * Describes an error, adding its cause if the error has no message. HttpClient throws the same
   * exception without a message for both an unknown host and a closed port.
   */
  private static String describe(Throwable error) {
    var root = error;
    while (root.getMessage() == null && root.getCause() != null) {
      root = root.getCause();
    }
    return (root == error ? error.toString() : error + " (" + root + ")") + advice(error);
  }

  /** Returns advice if a TLS handshake failed because of a misconfiguration, or an empty string. */
  private static String advice(Throwable error) {
    for (var cause = error; cause != null; cause = cause.getCause()) {
      if (cause instanceof CertPathBuilderException) {
        return " (set the cluster's CA certificate with LOCKRING_CACERT"
            + " or LockringClient.Builder.caFile)";
      }
      if (cause instanceof SSLException && String.valueOf(cause).contains("plaintext")) {
        return " (if this port does not use TLS, use http://)";
      }
    }
    return "";
  }
}
