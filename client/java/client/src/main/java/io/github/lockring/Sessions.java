package io.github.lockring;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.CompletableFuture.failedFuture;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.ArrayList;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.Function;
import java.util.function.Predicate;

/** Manages a client's sessions: creates them, schedules their renewals, and closes them. */
final class Sessions {
  /**
   * The interval at which sessions are checked. Timers stop while the host is suspended, so one
   * long timer per session would fire late after a resume.
   */
  static final long TICK = MILLISECONDS.toNanos(50);

  /** How long {@link #close} waits for saves and releases. */
  static final long CLOSE_TIMEOUT = SECONDS.toNanos(10);

  /**
   * The two steps of a release.
   *
   * @param saved the result of the saves that were waiting
   * @param wasHeld whether the session held all of its locks until the release was called
   */
  record Release(CompletableFuture<Void> saved, CompletableFuture<Boolean> wasHeld) {}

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
  CompletableFuture<?> discard(Session session) {
    if (session.close() != Session.State.CLOSED) {
      if (session.mayExist.getAsBoolean()) {
        return delete(session);
      }
      remove(session);
    }
    return completedFuture(null);
  }

  /**
   * Completes the saves that are waiting, and then releases a session's locks. If {@code period} is
   * not zero and the saves succeed, the locks cannot be acquired again until the period has elapsed
   * since they were granted.
   */
  Release release(Session session, Duration period) {
    var before = session.close();
    if (before == Session.State.LOST) {
      var givenUp = giveUp(session).handle((response, error) -> false);
      if (cluster.isClosed()) {
        // Closing the client no longer waits for this release, and the JVM may be about to exit.
        Threads.unlessDone(givenUp, Call.RETRY_TIMEOUT / 2, () -> givenUp.complete(false));
        return new Release(completedFuture(null), givenUp);
      }
    }
    if (before == Session.State.LOST || before == Session.State.CLOSED) {
      return new Release(completedFuture(null), completedFuture(false));
    }

    var saved = session.saved();
    var wasHeld =
        saved
            .handle((done, error) -> error == null && !period.isZero())
            .thenCompose(hasPeriod -> hasPeriod ? complete(session, period) : releaseAll(session));
    return new Release(saved, wasHeld);
  }

  /**
   * Writes the checkpoint of a lock, or deletes it if {@code text} is null. Cancelling the future
   * abandons the call. It fails with a {@link LockLostException} when the session is lost, and is
   * cancelled from the start if the lease has ended or its release has been called.
   */
  CompletableFuture<Void> save(Session session, String name, long fence, String text) {
    Function<JsonObject, CompletableFuture<Response>> send =
        body -> {
          body.addProperty("session", session.id);
          body.addProperty("fence", fence);
          var request = Request.put(Request.lockPath(name) + "/checkpoint", body);
          return Call.forCheckpoint(cluster, request).startRelease();
        };
    var save = new Checkpoint.Save(text, send, new CompletableFuture<>());
    if (!session.trySave(name, save)) {
      save.result().cancel(false);
    }
    return save.result();
  }

  /**
   * Releases the only lock of a session with a last write, which fails like {@link #save}. The
   * session stays valid only if no attempt can have released the lock.
   */
  CompletableFuture<Void> releaseWith(Session session, String name, long fence, String text) {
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
    var save = new Checkpoint.Save(text, send, new CompletableFuture<>());
    var ended = new CompletableFuture<Void>();
    if (!session.tryLastWrite(name, save, ended)) {
      return failedFuture(new CancellationException());
    }
    return save.result()
        .whenComplete(
            (done, error) -> {
              session.loseIfEnded(error);
              if (!session.isValid() || last.get().mayHaveEffect()) {
                release(session, Duration.ZERO);
              }
              ended.complete(null);
            });
  }

  /**
   * Completes the saves that are waiting, then reports the held locks as lost, and closes all other
   * sessions. Returns when those sessions are closed, or after {@link #CLOSE_TIMEOUT}.
   */
  void close() {
    long deadline = Clock.now() + CLOSE_TIMEOUT;
    synchronized (this) {
      isClosed = true;
    }

    var saved = Futures.allOf(all.stream().map(Session::saved));
    var late = new UnavailableException("timed out waiting for the cluster");
    Threads.unlessDone(saved, CLOSE_TIMEOUT, () -> saved.completeExceptionally(late));
    var failure = saved.handle((done, error) -> Futures.cause(error)).join();
    if (failure != null) {
      Threads.warn("the client closed, and a checkpoint may not have been saved: " + failure);
    }

    Futures.allOf(all.stream().map(session -> session.afterLastWrite(() -> loseOrDiscard(session))))
        .thenRun(this::checkProgressOfClose);
    Threads.unlessDone(drained, deadline - Clock.now(), () -> drained.complete(null));
    drained.join();
    warnIfUnconfirmed();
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

  private synchronized void checkProgressOfClose() {
    if (isClosed && all.isEmpty()) {
      cluster.disconnect();
    }
    if (isClosed && !drained.isDone() && isDrained()) {
      drained.complete(null);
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
   * Releases the locks one by one, because closing the session cannot start a period. Completes
   * with false if a lease had ended for any reason, because its period has then not started.
   */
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
    return Futures.allOf(releases.stream())
        .whenComplete((done, error) -> delete(session))
        .thenApply(done -> true)
        .exceptionallyCompose(error -> ifEnded(error, refusal -> false));
  }

  /**
   * Releases all locks by closing the session. Completes with whether the cluster confirms that no
   * lease was taken away. A session that has expired or was closed is no loss: its leases were
   * valid when the release was called, and the protected work had finished by then.
   */
  private CompletableFuture<Boolean> releaseAll(Session session) {
    return delete(session)
        .thenApply(response -> Response.optional(response.body(), "broken_fence").isEmpty())
        .exceptionallyCompose(error -> ifEnded(error, RefusedException::hasEndedWithoutLoss));
  }

  /** Applies {@code wasHeld} if the error says that a lease or session has ended, or else fails. */
  private static CompletableFuture<Boolean> ifEnded(
      Throwable error, Predicate<RefusedException> wasHeld) {
    return Futures.cause(error) instanceof RefusedException e && e.hasEnded()
        ? completedFuture(wasHeld.test(e))
        : failedFuture(error);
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
    checkProgressOfClose();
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
