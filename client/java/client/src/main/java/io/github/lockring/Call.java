package io.github.lockring;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.security.cert.CertPathBuilderException;
import java.net.http.HttpRequest;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Consumer;
import javax.net.ssl.SSLException;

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

  /**
   * With a single endpoint, the client sends no probes, because a load balancer would pass them to
   * other nodes. Instead, it asks the node to confirm after this time that a request is queued.
   */
  private static final long CONFIRM_SECONDS = 1;

  private static final long BACKOFF_MILLIS_MIN = 20;
  private static final int DOUBLINGS_MAX = 5;

  private final Cluster cluster;
  private final Request request;
  private final long wait;
  private final CompletableFuture<Response> result = new CompletableFuture<>();
  private final Map<Node, Throwable> failures = new ConcurrentHashMap<>();
  private Consumer<Throwable> onRetry = error -> {};
  private CompletableFuture<?> caller = result;
  private boolean waitsForLock;
  private volatile boolean needsConfirmation;
  private int retries;
  private long retryDeadline = Clock.FOREVER;
  private volatile long started = Clock.now();
  private volatile CompletableFuture<?> attempt;
  private volatile boolean hasFinalResponse;
  private volatile boolean isRelease;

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

  /** Returns the delay before a retry: exponential backoff with jitter, up to 640 ms. */
  static long backoff(int retries) {
    long longest = MILLISECONDS.toNanos(BACKOFF_MILLIS_MIN << Math.min(retries, DOUBLINGS_MAX));
    return ThreadLocalRandom.current().nextLong(longest / 2, longest);
  }

  /** Sets a listener for the errors that cause a retry. Rate-limit rejections are not reported. */
  Call onRetry(Consumer<Throwable> listener) {
    onRetry = listener;
    return this;
  }

  /**
   * Prevents new attempts once {@code caller} is complete, which means that the caller has timed
   * out or cancelled. An attempt that is already in flight is allowed to finish.
   */
  Call unlessDone(CompletableFuture<?> caller) {
    this.caller = caller;
    return this;
  }

  /**
   * Starts a request that does not wait for a lock. The call holds its limiter permit across
   * retries, so that retries cannot flood the cluster.
   */
  CompletableFuture<Response> start(Limiter limiter) {
    isRelease = limiter == cluster.releaseLimiter;
    var permit = limiter.acquire();
    result.whenComplete(
        (response, error) -> {
          // Cancelling fails if the permit has been granted, in which case it must be released.
          if (!permit.cancel(false)) {
            limiter.release();
          }
        });
    CompletableFuture.anyOf(result, caller)
        .whenComplete((value, error) -> leaveQueue(limiter, permit));
    permit.thenRun(
        () -> {
          started = timeoutStart();
          send();
        });
    return supervise();
  }

  /** Starts a request that can wait in the queue of a lock. */
  CompletableFuture<Response> startWaiting() {
    waitsForLock = true;
    needsConfirmation = cluster.nodes.size() == 1;
    send();
    return supervise();
  }

  /**
   * Runs when the call or its caller is done. Cancels the call if it is still waiting for a permit.
   */
  private void leaveQueue(Limiter limiter, CompletableFuture<Boolean> permit) {
    if (!hasFinalResponse) {
      limiter.recordAbandoned();
    }
    if (permit.cancel(false)) {
      result.cancel(false);
    }
  }

  /**
   * Starts the timeout, and arranges for the attempt in flight to be aborted when the call ends.
   */
  private CompletableFuture<Response> supervise() {
    result.whenComplete((response, error) -> abort());
    failWhenLate();
    return result;
  }

  private void abort() {
    if (attempt != null) {
      attempt.cancel(false);
    }
  }

  /**
   * Returns the time from which the timeout is counted. Time spent waiting for a limiter permit
   * does not count as long as the cluster is serving other calls, so that a burst of calls is not
   * reported as an outage.
   */
  private long timeoutStart() {
    return attempt == null ? Math.max(started, cluster.lastServed()) : started;
  }

  private void failWhenLate() {
    // If no node has ever responded, wrong endpoints are more likely than an outage. Fail after
    // RETRY_TIMEOUT in that case, or a caller without a deadline would never see an error.
    boolean givesUpEarly = retryDeadline >= Clock.FOREVER && !cluster.hasEverResponded();
    long timeout = givesUpEarly ? RETRY_TIMEOUT : wait + RETRY_TIMEOUT;
    long left = Math.min(timeoutStart() + timeout, retryDeadline) - Clock.now();
    if (left > 0) {
      Threads.unlessDone(result, left, this::failWhenLate);
    } else {
      result.completeExceptionally(new UnavailableException(describeFailures()));
    }
  }

  private void send() {
    if (isRelease ? cluster.isDisconnected() : cluster.isClosed()) {
      result.completeExceptionally(LockringClient.closed());
    } else if (caller.isDone()) {
      result.cancel(false);
    }
    if (result.isDone()) {
      return;
    }

    var node = cluster.pick();
    long sent = Clock.now();
    long timeout = waitsForLock ? WAIT_TIMEOUT : Node.TIMEOUT;
    var http = cluster.prepare(node, request);
    if (needsConfirmation) {
      timeout = Node.TIMEOUT + SECONDS.toNanos(CONFIRM_SECONDS);
      var copy = HttpRequest.newBuilder(http, (name, value) -> true);
      http = copy.setHeader("Prefer", "respond-async, wait=" + CONFIRM_SECONDS).build();
    }
    var exchange = node.requests.send(http, timeout);
    attempt = exchange;
    // If the call completed while this attempt was starting, abort() may have missed the attempt.
    if (result.isDone()) {
      abort();
    } else if (waitsForLock && cluster.nodes.size() > 1) {
      node.watch(exchange);
    }
    exchange
        .thenApply(raw -> cluster.read(raw, sent))
        .whenComplete((response, error) -> received(node, response, Futures.cause(error)));
  }

  private void received(Node node, Response response, Throwable error) {
    if (result.isDone()) {
      return;
    }
    if (error == null && response.status() == 202) {
      needsConfirmation = false;
      failures.clear();
      retries = 0;
      // The request is still queued. Delay the next attempt, because a node that is shutting down
      // returns 202 immediately, which would cause a busy loop.
      Threads.after(backoff(0), this::send);
    } else if (error == null || (error instanceof RefusedException e && !e.isTemporary())) {
      hasFinalResponse = true;
      cluster.served();
      Futures.settle(result, response, error);
    } else {
      retry(node, error);
    }
  }

  private void retry(Node node, Throwable error) {
    if (!RefusedException.isRateLimited(error)) {
      onRetry.accept(error);
    }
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
