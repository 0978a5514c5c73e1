package io.github.lockring;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;
import static java.util.concurrent.TimeUnit.DAYS;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * Acquires the locks of one {@link LockRequest}, in a session that the first request opens.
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
   * How often a call without a connection asks whether it is still queued. Renewals do not report a
   * lease that has started and ended between two of them.
   */
  private static final long RECHECK_INTERVAL = SECONDS.toNanos(25);

  /** The hold time is refreshed if its grant took at least this fraction of it to arrive. */
  static final int HOLD_REFRESH_DIVISOR = 100;

  /** How long a call that has acquired only some of its locks waits for their release. */
  private static final long UNDO_TIMEOUT = SECONDS.toNanos(1);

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

  private int restarts;
  private boolean hasOutlastedHold;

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
    open();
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
    session = sessions.create(settings);
    if (result.isDone()) {
      sessions.discard(session);
    } else if (request.isAny || names.size() == 1) {
      acquireNext();
    } else {
      var http = request.forAll(sessions.fieldsOf(session));
      then(acquire(http), isGranted -> proceed(isGranted, this::acquireNext));
    }
  }

  /**
   * Acquires the next lock, or finishes if all locks are held. All clients acquire multiple locks
   * in the same order, which prevents deadlocks between them.
   */
  private void acquireNext() {
    if (session.fences().size() == (request.isAny ? 1 : names.size())) {
      finish();
      return;
    }
    // Round up, so that the wait does not time out just before the deadline.
    long waitMillis = Math.min(NANOSECONDS.toMillis(waitLeft() + 999_999), WAIT_MS_MAX);
    var http = request.forOne(sessions.fieldsOf(session), nextName(), waitMillis);
    // The cluster ends a wait after WAIT_MS_MAX, so the caller may still have time left.
    Runnable again = () -> Threads.after(Call.backoff(0), this::acquireNext);
    then(acquire(http), isGranted -> proceed(isGranted, again));
  }

  /**
   * Continues after a response: requests the next lock after a grant, runs {@code waitLonger} if
   * the lock was not free and there is time left, and otherwise completes with an empty result.
   */
  private void proceed(boolean isGranted, Runnable waitLonger) {
    if (isGranted) {
      acquireNext();
    } else if (waitLeft() > 0) {
      waitLonger.run();
    } else {
      var closed = sessions.discard(session);
      Runnable giveUp = () -> result.complete(Optional.empty());
      if (session.fences().isEmpty()) {
        giveUp.run();
      } else {
        // The caller may next ask for one of the locks that it still holds, or exit.
        closed.whenComplete((response, error) -> giveUp.run());
        Threads.unlessDone(result, UNDO_TIMEOUT, giveUp);
      }
    }
  }

  /** Returns the lock to wait for, or null for any lock of the list. */
  private String nextName() {
    return request.isAny ? null : names.get(session.fences().size());
  }

  /**
   * Sends an acquire request, and records its result. The future completes with true if the request
   * was granted, and with false if the lock was not free.
   */
  private CompletableFuture<Boolean> acquire(Request http) {
    boolean opens = !session.isOpen();
    var call = call(http);
    if (opens) {
      session.mayExist = call::mayHaveEffect;
    }
    session.whileValid(call.result);
    // Ask for the permit early, because later requests may be confirmed before this one.
    var permit = cluster.waitLimiter.acquire();
    return call.start()
        .thenCompose(
            response -> {
              if (opens) {
                session.opened(response);
              }
              return response.status() == 202
                  ? waitInQueue(http, permit)
                  : completedFuture(response);
            })
        .whenComplete((response, error) -> returnPermit(permit))
        .thenCompose(grant -> withFullHoldTime(http, grant))
        .thenAccept(session::granted)
        .thenApply(done -> true)
        .exceptionallyCompose(
            error -> {
              if (Futures.cause(error) instanceof RefusedException e) {
                lastRefusal = e;
                session.cause = e.sessionEnd;
              }
              boolean isNotFree =
                  RefusedException.hasCode(error, "held", "delayed", "wait_timeout");
              if (opens && (isNotFree || RefusedException.hasCode(error, "session_gone"))) {
                session.mayExist = () -> false;
              }
              return isNotFree ? completedFuture(false) : failedFuture(error);
            });
  }

  private void returnPermit(CompletableFuture<Boolean> permit) {
    if (!permit.complete(false) && permit.join()) {
      cluster.waitLimiter.release();
    }
  }

  /** Resends a request that has joined the queue of the next lock, until it has a result. */
  private CompletableFuture<Response> waitInQueue(Request http, CompletableFuture<Boolean> permit) {
    var call = call(http);
    session.awaitGrant(nextName(), call.result);
    // Once the wait has timed out, the node responds immediately.
    Threads.unlessDone(permit, waitLeft(), () -> permit.complete(false));
    session.whileValid(call.result);
    // The timer thread starts the call, so that passing a permit on cannot recurse.
    permit.thenRun(() -> Threads.after(0, call::startWaiting));
    Threads.unlessDone(permit, RECHECK_INTERVAL, () -> recheck(call, permit));
    return call.result;
  }

  /** Asks for the result of a call that still waits for its permit. */
  private void recheck(Call waiting, CompletableFuture<?> permit) {
    var asking = call(waiting.request).start();
    waiting.result.whenComplete((response, error) -> asking.cancel(false));
    asking.whenComplete(
        (response, error) -> {
          if (error == null && response.status() == 202) {
            Threads.unlessDone(permit, RECHECK_INTERVAL, () -> recheck(waiting, permit));
          } else {
            Futures.settle(waiting.result, response, Futures.cause(error));
          }
        });
  }

  /**
   * Resends a granted request if the grant was slow to arrive. The client counts the hold time from
   * when it sent the request, so time spent in the queue would shorten the lease. The cluster
   * responds to the duplicate immediately, with the time that remains. The first grant stays in
   * effect unless the cluster responds that the lease has ended.
   */
  private CompletableFuture<Response> withFullHoldTime(Request http, Response grant) {
    var hold = Response.optional(grant.body(), "hold_ends_in_ms");
    long took = Clock.now() - grant.sent();
    if (hold.isEmpty()
        || took < MILLISECONDS.toNanos(hold.get().getAsLong()) / HOLD_REFRESH_DIVISOR) {
      return completedFuture(grant);
    }
    return session
        .whileValid(new Call(cluster, http, 0).start())
        .exceptionallyCompose(
            error ->
                RefusedException.hasCode(error, "lease_ended", "session_gone") || !session.isValid()
                    ? failedFuture(error)
                    : completedFuture(grant));
  }

  private Call call(Request http) {
    return Call.until(cluster, http, deadline);
  }

  private void finish() {
    if (session.isValid()) {
      result.complete(Optional.of(session));
    } else if (Session.MAX_HOLD_REACHED.equals(session.loss())) {
      restartAfterEndOfLease(session.loss());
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
    } else if (RefusedException.hasCode(error, "lease_ended")) {
      restartAfterEndOfLease(error.getMessage());
    } else if (error instanceof RefusedException e && e.hasEnded()) {
      restart(e.getMessage());
    } else {
      result.completeExceptionally(error);
    }
  }

  /** Starts over, but only once if the maximum hold time seems shorter than a round trip. */
  private void restartAfterEndOfLease(String reason) {
    // With multiple locks, the hold time can also run out during the wait for a later one.
    if (hasOutlastedHold && request.hasMaxHold() && (request.isAny || names.size() == 1)) {
      String message =
          "the lease on %s ended twice before its grant arrived; the maximum hold time is too"
              + " short, so increase withMaxHold";
      result.completeExceptionally(new UnavailableException(message.formatted(request)));
    } else {
      hasOutlastedHold = true;
      restart(reason);
    }
  }

  private void restart(String reason) {
    if (isCancelled()) {
      result.completeExceptionally(cancellation());
      return;
    }

    sessions.discard(session);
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
    if (request.isCampaign) {
      open();
      return;
    }

    var close = call(Request.delete("/v1/sessions/" + session.id)).start();
    close.whenComplete((response, error) -> onOldSessionClosed(error));
    result.whenComplete((granted, error) -> close.cancel(false));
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
    return !request.isCampaign && session.cause.equals("ended_by_operator");
  }

  private long waitLeft() {
    return Math.max(deadline - Clock.now(), 0);
  }
}
