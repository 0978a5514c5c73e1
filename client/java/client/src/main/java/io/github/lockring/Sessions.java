package io.github.lockring;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Function;

/** Manages a client's sessions: creates them, schedules their renewals, and closes them. */
final class Sessions {
  /**
   * The interval at which sessions are checked. Timers stop while the host is suspended, so one
   * long timer per session would fire late after a resume.
   */
  static final long TICK = MILLISECONDS.toNanos(50);

  private final Cluster cluster;
  private final String owner;
  private final Renewer renewer;

  /** All sessions, including those that are being opened or closed. */
  private final Set<Session> all = ConcurrentHashMap.newKeySet();

  private final CompletableFuture<Void> drained = new CompletableFuture<>();
  private boolean isTicking;
  private boolean isClosed;

  /** Whether a request to close a session has failed since {@link #close} was called. */
  private volatile boolean hasFailedToClose;

  Sessions(Cluster cluster, String owner) {
    this.cluster = cluster;
    this.owner = owner;
    renewer = new Renewer(cluster);
  }

  /** Returns the fields with which an acquire request names a session, and opens it if needed. */
  JsonObject fieldsOf(Session session) {
    var fields = new JsonObject();
    fields.addProperty("session", session.id);
    if (!session.isOpen()) {
      var open = new JsonObject();
      open.addProperty("owner", owner);
      open.addProperty("ttl_ms", LockRequest.millis(session.settings.ttl()));
      open.addProperty("lock_delay_ms", LockRequest.millis(session.settings.lockDelay()));
      fields.add("open", open);
    }
    return fields;
  }

  /**
   * Closes a session whose locks were never handed to the application. This releases any leases and
   * cancels any queued request.
   */
  void discard(Session session) {
    if (session.close() == Session.State.CLOSED) {
      return;
    }
    if (session.mayExist.getAsBoolean()) {
      delete(session);
    } else {
      remove(session);
    }
  }

  /**
   * Releases a session's locks. The future completes with whether the session still held all of
   * them. If {@code period} is not zero, the locks cannot be acquired again until the period has
   * elapsed since they were granted.
   */
  CompletableFuture<Boolean> release(Session session, Duration period) {
    var before = session.close();
    if (before == Session.State.LOST) {
      var givenUp = giveUp(session).handle((response, error) -> false);
      if (cluster.isClosed()) {
        // Closing the client no longer waits for this release, and the JVM may be about to exit.
        Threads.unlessDone(givenUp, Call.RETRY_TIMEOUT / 2, () -> givenUp.complete(false));
        return givenUp;
      }
    }
    if (before != Session.State.VALID) {
      return completedFuture(false);
    }
    var released = period.isZero() ? releaseAll(session) : complete(session, period);
    return released.exceptionallyCompose(
        error -> {
          if (Futures.cause(error) instanceof RefusedException e && e.hasEnded()) {
            // The lease was valid when the work finished. If the session has expired or been closed
            // since then, the work was still protected, so report success. The exception is a
            // release with a period: the period may not have started, so the job could run again.
            return completedFuture(period.isZero() && e.hasExpiredOrClosed());
          }
          return failedFuture(error);
        });
  }

  /**
   * Writes the checkpoint of a lock, or deletes it if {@code text} is null. The future is cancelled
   * when the session ends.
   */
  CompletableFuture<Void> save(Session session, String name, long fence, String text) {
    if (!session.isValid()) {
      return failedFuture(new CancellationException());
    }
    Function<JsonObject, CompletableFuture<Response>> send =
        body -> {
          body.addProperty("session", session.id);
          body.addProperty("fence", fence);
          var request = Request.put(Request.lockPath(name) + "/checkpoint", body);
          return Call.forCheckpoint(cluster, request).start();
        };
    var saved = session.checkpoint(name).write(text, send);
    session.addSave(saved);
    return saved;
  }

  /**
   * Releases the only lock of a session with a last write. The session stays valid only if no
   * attempt can have released the lock.
   */
  CompletableFuture<Void> releaseWith(Session session, String name, long fence, String text) {
    var ended = new CompletableFuture<Void>();
    session.lastWrite = ended;
    var last = new AtomicReference<Call>();
    Function<JsonObject, CompletableFuture<Response>> send =
        change -> {
          var body = new JsonObject();
          body.addProperty("session", session.id);
          body.addProperty("fence", fence);
          body.add("checkpoint", change);
          var request = Request.post(Request.lockPath(name) + "/release", body);
          last.set(Call.forCheckpoint(cluster, request));
          return last.get().startRelease();
        };
    return session
        .checkpoint(name)
        .write(text, send)
        .whenComplete(
            (done, error) -> {
              session.loseIfEnded(error);
              if (last.get().mayHaveEffect() || !session.isValid()) {
                release(session, Duration.ZERO);
              }
              ended.complete(null);
            });
  }

  /**
   * Reports the held locks as lost, and closes all other sessions. The future completes when those
   * sessions are closed, or when none has been closed for 10 s.
   */
  CompletableFuture<Void> close() {
    synchronized (this) {
      isClosed = true;
    }
    for (var session : all) {
      session.lastWrite.thenRun(() -> loseOrDiscard(session));
    }
    disconnectIfUnused();
    awaitProgress(Integer.MAX_VALUE);
    return drained.thenRun(this::warnIfUnconfirmed);
  }

  private void loseOrDiscard(Session session) {
    session.lose("the client is closed");
    // The holder of a lease may still be working, so its session must stay in the cluster.
    if (session.tryDiscard()) {
      discard(session);
    }
  }

  private boolean isDrained() {
    return all.stream().allMatch(Session::awaitsRelease);
  }

  private synchronized void disconnectIfUnused() {
    if (isClosed && all.isEmpty()) {
      cluster.disconnect();
    }
  }

  private void warnIfUnconfirmed() {
    if (hasFailedToClose || !isDrained()) {
      Threads.warn(
          "the client closed before all releases were acknowledged;"
              + " those locks may remain held until their TTL expires");
    }
  }

  /**
   * Completes {@link #drained} if no sessions are left to close, or if none has been closed since
   * the previous check. Otherwise, checks again after {@link Call#RETRY_TIMEOUT}.
   */
  private void awaitProgress(long sessionsBefore) {
    long left = all.stream().filter(session -> !session.awaitsRelease()).count();
    if (left == 0 || left >= sessionsBefore) {
      drained.complete(null);
    } else {
      Threads.unlessDone(drained, Call.RETRY_TIMEOUT, () -> awaitProgress(left));
    }
  }

  /** Releases the locks one by one, because closing the session cannot start a period. */
  private CompletableFuture<Boolean> complete(Session session, Duration period) {
    var releases = new ArrayList<CompletableFuture<Response>>();
    session
        .fences()
        .forEach(
            (name, fence) -> {
              var body = new JsonObject();
              body.addProperty("session", session.id);
              body.addProperty("fence", fence);
              body.addProperty("once_per_ms", LockRequest.millis(period));
              releases.add(send(session, Request.post(Request.lockPath(name) + "/release", body)));
            });
    return CompletableFuture.allOf(releases.toArray(CompletableFuture<?>[]::new))
        .whenComplete((done, error) -> delete(session))
        .thenApply(done -> true);
  }

  /** Releases all locks by closing the session. Completes with false if a lease had ended. */
  private CompletableFuture<Boolean> releaseAll(Session session) {
    int expected = session.fences().size();
    return delete(session)
        .thenApply(Response::body)
        .thenApply(body -> body.get("released_total").getAsInt() >= expected);
  }

  /**
   * Closes a lost session. Without {@code gave_up}, the cluster would treat the loss as a normal
   * release, and skip the lock delay.
   */
  private CompletableFuture<Response> giveUp(Session session) {
    return delete(session, "?gave_up=true");
  }

  private CompletableFuture<Response> delete(Session session) {
    return delete(session, "");
  }

  private CompletableFuture<Response> delete(Session session, String query) {
    return send(session, Request.delete("/v1/sessions/" + session.id + query))
        .whenComplete((response, error) -> deleted(session, error));
  }

  private synchronized void deleted(Session session, Throwable error) {
    if (isClosed && error != null && !RefusedException.hasCode(error, "session_gone")) {
      hasFailedToClose = true;
    }
    remove(session);
  }

  private CompletableFuture<Response> send(Session session, Request request) {
    return new Call(cluster, request, session.ttl).startRelease();
  }

  /** Returns a session that an acquire request has yet to open. */
  synchronized Session create(Session.Settings settings) {
    var session = new Session(settings);
    all.add(session);
    if (!isTicking) {
      Threads.named("tick").newThread(this::tickWhileNeeded).start();
      isTicking = true;
    }
    return session;
  }

  private synchronized void remove(Session session) {
    all.remove(session);
    disconnectIfUnused();
    if (isClosed && !drained.isDone() && isDrained()) {
      drained.complete(null);
    }
  }

  private synchronized boolean needsTick() {
    isTicking = !all.isEmpty();
    return isTicking;
  }

  /**
   * Checks and renews the sessions until none are left. This loop runs on a dedicated thread
   * instead of a timer, because scheduling the next timer task would fail while the heap is full.
   */
  private void tickWhileNeeded() {
    while (needsTick()) {
      try {
        NANOSECONDS.sleep(TICK);
        all.forEach(Session::watch);
        renewer.renewDue(all);
        all.forEach(Session::warnOnceIfCollected);
        all.stream().filter(Session::isLostAndCollected).forEach(this::remove);
      } catch (InterruptedException | RuntimeException | Error e) {
        // The next tick retries everything. If ticks keep failing, renewals stop, but isValid()
        // still reports each loss at the local deadline.
      }
    }
  }
}
