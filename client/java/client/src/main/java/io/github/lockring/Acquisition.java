package io.github.lockring;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;
import static java.util.concurrent.TimeUnit.DAYS;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * Acquires the locks of one {@link LockRequest}: opens or reuses a session, and then requests the
 * locks in that session.
 *
 * <p>The acquisition is a chain of asynchronous steps. Only one step runs at a time, and each step
 * starts the next. If the session ends before all locks are granted, the acquisition starts over
 * with a new session, because a late response could grant a lease that has already ended.
 */
final class Acquisition {
  /**
   * The highest {@code wait_ms} that the cluster accepts. A longer wait takes multiple requests.
   */
  private static final long WAIT_MS_MAX = DAYS.toMillis(1);

  /**
   * How many restarts are always allowed. After that, each restart logs a warning, or fails the
   * acquisition if the caller's wait time has elapsed.
   */
  private static final int RESTARTS_MAX = 3;

  /**
   * The session that holds the locks, or empty if the locks were not free within the wait time.
   * Cancelling or failing this future undoes the acquisition.
   */
  final CompletableFuture<Optional<Session>> result = new CompletableFuture<>();

  private final Cluster cluster;
  private final Sessions sessions;
  private final LockRequest request;
  private final Session.Settings settings;
  private final List<String> names;

  /** When the caller's wait time elapses. */
  private final long deadline;

  private volatile Session session;
  private volatile RefusedException lastRefusal;

  /** Whether the current session came from the idle pool. */
  private boolean isReused;

  private int restarts;

  /**
   * Whether the session came from the idle pool, and no response has shown since that it is still
   * alive. Such a session first tries the lock without waiting. If a waiting request found the
   * session gone, the client could not tell whether the session had ended while it was idle or an
   * operator had cancelled the wait.
   */
  private boolean wasIdle;

  Acquisition(Cluster cluster, Sessions sessions, LockRequest request, Duration ttl, long wait) {
    this.cluster = cluster;
    this.sessions = sessions;
    this.request = request;
    settings = request.settings(ttl);
    names = request.sortedNames();
    deadline = Clock.now() + wait;
  }

  void start() {
    result.whenComplete(
        (granted, error) -> {
          if (error != null && session != null) {
            sessions.discard(session);
          }
        });
    var idle = sessions.reuse(settings);
    isReused = idle.isPresent();
    idle.ifPresentOrElse(this::acquireIn, this::open);
  }

  /** Undoes the acquisition, even if it has just succeeded. */
  void abandon() {
    result.cancel(false);
    result.thenAccept(granted -> granted.ifPresent(sessions::discard));
  }

  /** Returns the exception that explains why {@link #result} is empty. */
  LockTimeoutException timeout() {
    return lastRefusal.asTimeout(request);
  }

  private void open() {
    then(sessions.open(settings, deadline, result), this::acquireIn);
  }

  private void acquireIn(Session opened) {
    session = opened;
    wasIdle = isReused;
    if (result.isDone()) {
      sessions.discard(opened);
    } else if (names.size() == 1) {
      acquireNext();
    } else {
      session.isReusable = false;
      then(acquire(request.forAll(session.id)), isGranted -> proceed(isGranted, this::acquireNext));
    }
  }

  /**
   * Acquires the next lock, or finishes if all locks are held. All clients acquire multiple locks
   * in the same order, which prevents deadlocks between them.
   */
  private void acquireNext() {
    if (session.fences().size() == names.size()) {
      finish();
    } else if (!wasIdle && waitLeft() > 0 && cluster.waitLimiter.tryAcquire()) {
      waitInQueue();
    } else {
      then(acquire(requestForNext(0)), isGranted -> proceed(isGranted, this::waitForPermit));
    }
  }

  /**
   * Continues after a response: requests the next lock after a grant, runs {@code waitLonger} if
   * the lock was not free and there is time left, and otherwise completes with an empty result.
   */
  private void proceed(boolean isGranted, Runnable waitLonger) {
    wasIdle = false;
    if (isGranted) {
      acquireNext();
    } else if (waitLeft() > 0) {
      waitLonger.run();
    } else {
      sessions.giveBack(session);
      result.complete(Optional.empty());
    }
  }

  /**
   * Waits in the queue of the next lock. The caller must hold a permit of the wait limiter, which
   * is released when the request completes. The cluster ends a wait early if its connection breaks,
   * so the request is retried as long as the caller has time left.
   */
  private void waitInQueue() {
    // Round up, so that the wait does not time out just before the deadline.
    var http = requestForNext(Math.min(NANOSECONDS.toMillis(waitLeft()) + 1, WAIT_MS_MAX));
    var response = call(http).startWaiting();
    session.awaitGrant(nextName(), request.mode(), response);
    response.whenComplete((value, error) -> cluster.waitLimiter.release());
    Runnable again = () -> Threads.after(Call.backoff(0), this::acquireNext);
    then(outcome(http, response), isGranted -> proceed(isGranted, again));
  }

  /**
   * Waits for a permit of the wait limiter, and periodically tries the lock without queueing in the
   * meantime. Waiting only for a permit could deadlock, because the calls that hold the permits may
   * be waiting for a lock that this caller holds.
   */
  private void waitForPermit() {
    var permit = cluster.waitLimiter.acquire();
    // Poll less often as more calls wait, which bounds the total polling rate.
    long delay = MILLISECONDS.toNanos(1_000 + 10L * cluster.waitLimiter.queueLength());
    Threads.unlessDone(permit, Math.min(delay, waitLeft()), () -> permit.complete(false));
    then(
        session.whileValid(permit),
        hasPermit -> {
          if (hasPermit) {
            waitInQueue();
          } else {
            acquireNext();
          }
        });
  }

  private Request requestForNext(long waitMillis) {
    return request.forOne(session.id, nextName(), waitMillis);
  }

  private String nextName() {
    return names.get(session.fences().size());
  }

  private CompletableFuture<Boolean> acquire(Request http) {
    return outcome(http, call(http).start(cluster.requestLimiter));
  }

  /**
   * Records the response to an acquire request. The future completes with true if the request was
   * granted, and with false if the lock was not free.
   */
  private CompletableFuture<Boolean> outcome(Request http, CompletableFuture<Response> response) {
    return session
        .whileValid(response)
        .thenCompose(grant -> withFullHoldTime(http, grant))
        .thenAccept(session::granted)
        .thenApply(done -> true)
        .exceptionallyCompose(
            error -> {
              if (Futures.cause(error) instanceof RefusedException e) {
                lastRefusal = e;
              }
              if (RefusedException.hasCode(error, "held", "delayed")) {
                return completedFuture(false);
              }
              if (Futures.cause(error) instanceof RefusedException e) {
                session.cause = e.sessionEnd;
              }
              session.isReusable = false;
              return RefusedException.hasCode(error, "wait_timeout")
                  ? completedFuture(false)
                  : failedFuture(error);
            });
  }

  /**
   * Resends a granted request if waiting for the grant used up more than 1% of the maximum hold
   * time. The client counts the hold time from when it sent the request, so time spent in the queue
   * would shorten the lease. The cluster responds to the duplicate immediately, with the time that
   * remains.
   */
  private CompletableFuture<Response> withFullHoldTime(Request http, Response grant) {
    long tookMillis = NANOSECONDS.toMillis(Clock.now() - grant.sent());
    var hold = Response.optional(grant.body(), "hold_ends_in_ms");
    return hold.isPresent() && tookMillis > hold.get().getAsLong() / 100
        ? session.whileValid(call(http).start(cluster.requestLimiter))
        : completedFuture(grant);
  }

  private Call call(Request http) {
    var current = session;
    return Call.until(cluster, http, deadline).onRetry(error -> current.isReusable = false);
  }

  private void finish() {
    if (session.isValid()) {
      result.complete(Optional.of(session));
    } else {
      restart(session.loss());
    }
  }

  /** Runs {@code next} after {@code step}, and handles a failure of either. */
  private <T> void then(CompletableFuture<T> step, Consumer<T> next) {
    step.thenAccept(next)
        .whenComplete(
            (done, error) -> {
              if (error != null && !result.isDone()) {
                onStepFailed(Futures.cause(error));
              }
            });
  }

  private void onStepFailed(Throwable error) {
    if (error instanceof CancellationException) {
      // Session.whileValid cancels the current step when the session is lost.
      restart(session.loss());
    } else if (error instanceof RefusedException e && e.hasEnded()) {
      restart(e.getMessage());
    } else if (error instanceof RefusedException && isReused) {
      sessions.closeIdle(); // The idle sessions may belong to a previous access token.
      restart(error.getMessage());
    } else {
      result.completeExceptionally(error);
    }
  }

  private void restart(String reason) {
    if (isCancelled()) {
      result.completeExceptionally(cancellation());
      return;
    }

    if (session != null) {
      sessions.discard(session);
    }
    isReused = false;
    restarts++;
    if (restarts > RESTARTS_MAX) {
      String message =
          "the lease on %s repeatedly ended before it could be used: %s".formatted(request, reason);
      if (waitLeft() == 0) {
        result.completeExceptionally(new UnavailableException(message));
        return;
      }
      Threads.warn(message);
    }
    Threads.after(Call.backoff(restarts), this::reopen);
  }

  /**
   * Opens a new session after a restart. Except in a campaign, this first closes the old session
   * and checks the response for a termination by an operator. A client that was paused or
   * partitioned may have missed the termination, and would otherwise rejoin the queue with a job
   * that the operator has cancelled.
   */
  private void reopen() {
    if (session == null || request.isCampaign) {
      open();
      return;
    }

    var close = call(Request.delete("/v1/sessions/" + session.id)).unlessDone(result);
    close
        .start(cluster.requestLimiter)
        .whenComplete((response, error) -> onOldSessionClosed(error));
  }

  private void onOldSessionClosed(Throwable error) {
    if (error instanceof RefusedException e) {
      session.cause = e.sessionEnd;
    } else if (error != null) {
      result.completeExceptionally(error);
      return;
    }

    if (isCancelled()) {
      result.completeExceptionally(cancellation());
    } else {
      open();
    }
  }

  private RefusedException cancellation() {
    String message = "an operator terminated the session that was waiting for " + request;
    return new RefusedException("session_gone", message);
  }

  /** Returns whether an operator has cancelled the wait by terminating its session. */
  private boolean isCancelled() {
    if (session == null || wasIdle || request.isCampaign) {
      return false;
    }
    return session.cause.equals("ended_by_operator");
  }

  private long waitLeft() {
    return Math.max(deadline - Clock.now(), 0);
  }
}
