package io.github.lockring;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.lang.ref.Reference;
import java.time.Duration;
import java.time.Instant;
import java.util.Map;
import java.util.Objects;
import java.util.Optional;
import java.util.OptionalInt;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.Consumer;

/**
 * A handle for one or more acquired locks. The client renews the lease in the background until the
 * lease is closed or lost. Any thread can use and close a lease.
 *
 * <p>A process that has been paused can write before it detects that its lease has expired. To
 * protect your data, send the {@linkplain #fence() fencing token} with each write, and have the
 * database reject any token lower than the highest that it has seen.
 *
 * <p>Garbage collection does not release the locks: if an open lease is collected, the client only
 * logs a warning. A lease that is never closed is renewed until its client is closed or the
 * process exits, and then expires after its TTL.
 */
public final class Lease implements AutoCloseable {
  /**
   * An operator's request to release a lock by a deadline.
   *
   * @param reason the explanation that the operator gave
   * @param deadline the time at which the lease ends if it has not been released
   */
  public record Revocation(String reason, Instant deadline) {}

  /**
   * A block of code for {@link #interruptOnLoss(Work)}.
   *
   * @param <E> the type of exception that the code can throw
   */
  @FunctionalInterface
  public interface Work<E extends Exception> {
    /** Does the work. */
    void run() throws E, InterruptedException;
  }

  /**
   * A block of code that returns a result, for {@link #interruptOnLoss(Computation)}.
   *
   * @param <T> the type of the result
   * @param <E> the type of exception that the code can throw
   */
  @FunctionalInterface
  public interface Computation<T, E extends Exception> {
    /** Does the work. */
    T call() throws E, InterruptedException;
  }

  private final Sessions sessions;
  private final Session session;
  private final LockRequest request;
  private final Map<String, Long> fences;
  private final Map<String, Integer> indexes;
  private final CompletableFuture<String> lost;
  private final CompletableFuture<Revocation> revoked;
  private final Interrupter interrupter = new Interrupter();
  private final AtomicBoolean isClosed = new AtomicBoolean();

  Lease(Sessions sessions, Session session, LockRequest requested) {
    this.sessions = sessions;
    this.session = session;
    fences = session.fences();
    var request = requested.isAny ? LockRequest.of(name()) : requested;
    this.request = request;
    indexes = session.indexes();
    // These callbacks must not capture this object. The session would then keep the lease
    // reachable, and the client could never detect a lease that the application has leaked.
    lost = new Notice<>(session.lost);
    revoked = new Notice<>(session.revoked);
    session.lost.thenRunAsync(interrupter::interruptAll, Threads.NOTICES);
    session.lost.thenAccept(reason -> Threads.warn(describeLoss(request, reason)));
    session.attach(this);
  }

  /**
   * Returns the name of the lock. For {@link LockRequest#anyOf}, this is the lock that was granted.
   *
   * @throws IllegalStateException if the lease covers multiple locks
   */
  public String name() {
    if (fences.size() > 1) {
      throw new IllegalStateException(
          request + " covers multiple locks; use a method that takes the name of one");
    }
    return fences.keySet().iterator().next();
  }

  /**
   * Returns the fencing token, which is higher than the token of every earlier holder of the lock.
   * The token does not change during the lease.
   *
   * @throws IllegalStateException if the lease covers multiple locks; use {@link #fence(String)}
   */
  public long fence() {
    if (fences.size() > 1) {
      throw new IllegalStateException(
          "each of " + request + " has its own fencing token; use fence(name)");
    }
    return fences.values().iterator().next();
  }

  /**
   * Returns the fencing token for one of the lease's locks.
   *
   * @throws IllegalArgumentException if the lease does not cover a lock with this name
   */
  public long fence(String name) {
    checkName(name);
    return fences.get(name);
  }

  /**
   * Returns the permit index of a lock that was acquired with {@code withPermits(1, n)}. In all
   * other modes, the result is empty.
   *
   * <p>The index is a number from 0 to n - 1 that no other holder has. Use the index to select an
   * item of a resource pool, and check fencing tokens separately for each item.
   *
   * @throws IllegalStateException if the lease covers multiple locks; use {@link #index(String)}
   */
  public OptionalInt index() {
    if (fences.size() > 1) {
      throw new IllegalStateException(request + " covers multiple locks; use index(name)");
    }
    return index(fences.keySet().iterator().next());
  }

  /**
   * Returns the {@linkplain #index() permit index} for one of the lease's locks.
   *
   * @throws IllegalArgumentException if the lease does not cover a lock with this name
   */
  public OptionalInt index(String name) {
    checkName(name);
    Integer index = indexes.get(name);
    return index == null ? OptionalInt.empty() : OptionalInt.of(index);
  }

  /**
   * Returns the text that was last saved for the lock, by this holder or an earlier one.
   *
   * @throws IllegalStateException if the lease covers multiple locks
   */
  public Optional<String> checkpoint() {
    return checkpoint(name());
  }

  /** Like {@link #checkpoint()}, for one of the lease's locks. */
  public Optional<String> checkpoint(String name) {
    checkName(name);
    return session.checkpoint(name).text();
  }

  /**
   * Stores a checkpoint for the next holder of the lock, and returns once it is durable. After a
   * {@link LockLostException}, an {@link UnavailableException} or an interrupt, the text may or may
   * not have been saved, but it never overwrites a later one.
   *
   * <p>If multiple calls are waiting, only the newest text is written, and all of them get its
   * result. Closing the lease or its client first completes the calls that are waiting.
   *
   * @param text up to 4,096 bytes of UTF-8 without NUL
   * @throws LockLostException if the lease has ended
   * @throws RefusedException with the code {@code limit}, if the storage quota is full
   * @throws IllegalStateException if the lease is closed, is not exclusive or covers multiple locks
   */
  public void save(String text) throws InterruptedException {
    save(name(), text);
  }

  /** Like {@link #save(String)}, for one of the lease's locks. */
  public void save(String name, String text) throws InterruptedException {
    Futures.await(write(name, Checkpoint.check(text), Runnable::run));
  }

  /**
   * Like {@link #save(String)}, but returns a future instead of blocking. Concurrent calls take
   * effect in their order.
   */
  public CompletableFuture<Void> saveAsync(String text) {
    return saveAsync(name(), text);
  }

  /** Like {@link #saveAsync(String)}, for one of the lease's locks. */
  public CompletableFuture<Void> saveAsync(String name, String text) {
    return write(name, Checkpoint.check(text), Threads.RESULTS);
  }

  /** Deletes the checkpoint. The exceptions are those of {@link #save(String)}. */
  public void clearCheckpoint() throws InterruptedException {
    clearCheckpoint(name());
  }

  /** Like {@link #clearCheckpoint()}, for one of the lease's locks. */
  public void clearCheckpoint(String name) throws InterruptedException {
    Futures.await(write(name, null, Runnable::run));
  }

  /**
   * Like {@link #save(String)} followed by {@link #close}, but in one commit, and even if the
   * calling thread is interrupted. Finish the work first, because the next holder can start before
   * this method returns. The text replaces those of the saves that are waiting.
   *
   * <p>If the text is refused, the lease stays open. If the outcome is unknown, it is closed.
   */
  public void saveAndClose(String text) {
    Checkpoint.check(text);
    String name = name();
    checkExclusive();

    try {
      Futures.join(sessions.releaseWith(session, name, fence(), text));
    } catch (CancellationException e) {
      if (!isValid()) {
        close();
      }
      throw ended();
    } catch (LockringException e) {
      if (!isValid() && !isClosed.getAndSet(true)) {
        release(Duration.ZERO); // The lease may have ended just after the refusal.
      }
      throw forSave(e);
    }
    isClosed.set(true);
  }

  /** Starts a save, whose future {@code executor} completes. */
  private CompletableFuture<Void> write(String name, String text, Executor executor) {
    checkExclusive();
    var saved = sessions.save(session, name, fence(name), text);
    var result = new CompletableFuture<Void>();
    result.whenComplete((done, error) -> saved.cancel(false));
    saved
        .whenComplete((done, error) -> session.loseIfEnded(error))
        .whenCompleteAsync(
            (done, error) -> Futures.settle(result, null, error == null ? null : forSave(error)),
            executor);
    return result;
  }

  /** Returns the exception that the application gets for a failed save. */
  private RuntimeException forSave(Throwable error) {
    return switch (Futures.cause(error)) {
      case CancellationException _, LockLostException _ -> ended();
      case RefusedException e when e.hasEnded() -> lostBefore("the checkpoint was saved");
      case RuntimeException e -> e;
      case Throwable e -> new CompletionException(e);
    };
  }

  private LockLostException lostBefore(String event) {
    String reason = Objects.requireNonNullElse(session.loss(), "the lease ended before " + event);
    return new LockLostException(describeLoss(request, reason));
  }

  private void checkExclusive() {
    if (!request.isExclusive()) {
      throw new IllegalStateException(
          request + " is not held exclusively, so its checkpoint is read-only");
    }
  }

  /** Returns the exception for a lease that is no longer valid. */
  private RuntimeException ended() {
    String loss = session.loss();
    return loss == null ? closed() : new LockLostException(describeLoss(request, loss));
  }

  private void checkName(String name) {
    if (!fences.containsKey(name)) {
      throw new IllegalArgumentException("name must be one of " + request + ", got " + name);
    }
  }

  /**
   * Returns whether the application may still use the lock. The check is local and sends no
   * request. Once this method has returned false, it never returns true again.
   */
  public boolean isValid() {
    return session.isValid();
  }

  /**
   * Returns a future that completes with the reason when the lease is lost or its client is closed.
   * The future never completes if the lease is closed first.
   *
   * <p>All callers share the same future. For this reason, {@code cancel} and {@code complete} have
   * no effect, and {@code orTimeout} and {@code completeOnTimeout} apply to a copy, which they
   * return. A callback that blocks delays the other users of this future, but does not affect other
   * leases.
   */
  public CompletableFuture<String> lost() {
    return lost;
  }

  /**
   * Calls {@code action} with the reason when {@link #lost()} completes, in a task of its own. The
   * callbacks of that future therefore cannot delay the action.
   */
  public void whenLost(Consumer<String> action) {
    session.lost.thenAcceptAsync(action, Threads.NOTICES);
  }

  /**
   * Returns a future that completes when the client learns that an operator has revoked the lease.
   * When that happens, finish your work and close the lease. All callers share the same future, as
   * described for {@link #lost()}.
   */
  public CompletableFuture<Revocation> revoked() {
    return revoked;
  }

  /**
   * Runs {@code work} in the calling thread, and interrupts the thread if the lease is lost in the
   * meantime.
   *
   * <p>After a loss, this method clears its interrupt and throws a {@link LockLostException}, so
   * the interrupt never affects the code that follows. A thread has only one interrupt flag, so
   * this can also clear an interrupt that your own code has sent.
   *
   * @return the result of the work
   * @throws LockLostException if the lease is lost before the work has finished
   * @throws InterruptedException if the work was interrupted for another reason
   * @throws IllegalStateException if the lease is closed
   */
  public <T, E extends Exception> T interruptOnLoss(Computation<T, E> work)
      throws E, InterruptedException {
    T result;
    var block = interrupter.enter();
    try {
      if (!isValid()) {
        throwIfLost(null);
        throw closed();
      }
      result = work.call();
    } catch (LockLostException e) {
      throw e;
    } catch (Exception e) {
      throwIfLost(e);
      throw e;
    } finally {
      block.leave();
    }
    throwIfLost(null);
    return result;
  }

  /** Like {@link #interruptOnLoss(Computation)}, but for work that returns no result. */
  public <E extends Exception> void interruptOnLoss(Work<E> work) throws E, InterruptedException {
    interruptOnLoss(
        () -> {
          work.run();
          return null;
        });
  }

  /**
   * Closes the lease after a successful run of a job that runs once per period. The lock cannot be
   * acquired again until the period has elapsed, counting from when the lock was granted.
   *
   * <p>If the job fails, call {@link #close} instead, so that another process can retry the job.
   *
   * @param period the length of the period, from 1 ms to 366 days
   * @throws LockringException if the lease was lost, if the newest waiting save failed, or if the
   *     cluster did not acknowledge the period within 10 s; the job may then run again
   * @throws IllegalArgumentException if the period is invalid; the lease is closed without one
   * @throws IllegalStateException if the lease is closed
   */
  public void complete(Duration period) {
    try {
      LockRequest.checkRange("the period", period, Duration.ofMillis(1), Duration.ofDays(366));
    } catch (RuntimeException e) {
      try (this) {
        throw e;
      }
    }
    if (isClosed.getAndSet(true)) {
      throw closed();
    }
    var release = release(period);
    var released = confirmation(release);
    String late =
        "timed out waiting for the cluster to acknowledge the period of "
            + request
            + "; the job may run again";
    Threads.unlessDone(
        released,
        Call.RETRY_TIMEOUT,
        () -> released.completeExceptionally(new UnavailableException(late)));
    Futures.join(released.thenRun(() -> checkSaved(release)));
  }

  /**
   * Releases the lock, even if the calling thread is interrupted. This method is idempotent.
   *
   * <p>An outage alone does not cause an exception, because the lock was held for the duration of
   * the work. During an outage, this method logs a warning and returns after 10 s, and the client
   * keeps retrying in the background until the lease expires.
   *
   * @throws LockLostException if the lease had already ended, which means that the work was not
   *     protected for its whole duration, or if the cluster no longer knows how the lease ended
   * @throws LockringException if the newest waiting save, which this method completes first, has
   *     failed; the lock is still released
   */
  @Override
  public void close() {
    Futures.join(startClose());
  }

  /** Like {@link #close}, but returns a future instead of blocking. */
  public CompletableFuture<Void> closeAsync() {
    // The empty stage moves the application's callbacks off the client's internal threads.
    return startClose().whenCompleteAsync((done, error) -> {}, Threads.RESULTS);
  }

  @Override
  public String toString() {
    return "Lease" + fences;
  }

  private CompletableFuture<Void> startClose() {
    if (isClosed.getAndSet(true)) {
      return completedFuture(null);
    }
    var release = release(Duration.ZERO);
    var released = confirmation(release);
    Threads.unlessDone(
        released,
        Call.RETRY_TIMEOUT,
        () ->
            released.completeExceptionally(
                new UnavailableException("timed out waiting for the cluster")));
    return released
        .exceptionally(
            error -> {
              if (Futures.cause(error) instanceof LockLostException e) {
                throw e;
              }
              Threads.warn(
                  "cannot release "
                      + request
                      + "; it may remain held until its TTL expires: "
                      + Futures.cause(error));
              return null;
            })
        .thenRun(() -> checkSaved(release));
  }

  private Sessions.Release release(Duration period) {
    var release = sessions.release(session, period);
    Reference.reachabilityFence(this); // Prevents a false warning about a leaked lease.
    return release;
  }

  /** Returns a future that fails unless the cluster confirms that the locks were still held. */
  private CompletableFuture<Void> confirmation(Sessions.Release release) {
    return release
        .wasHeld()
        .thenAccept(
            wasHeld -> {
              if (!wasHeld) {
                throw lostBefore("it was released");
              }
            });
  }

  /** Throws unless the saves that were waiting for a release have succeeded by now. */
  private void checkSaved(Sessions.Release release) {
    if (!release.saved().isDone()) {
      throw new UnavailableException(
          "timed out waiting for the cluster to acknowledge the checkpoint of " + request);
    }
    if (release.saved().isCompletedExceptionally()) {
      throw forSave(release.saved().exceptionNow());
    }
  }

  private void throwIfLost(Exception cause) {
    if (!isValid() && session.loss() != null) {
      throw new LockLostException(describeLoss(request, session.loss()), cause);
    }
  }

  private IllegalStateException closed() {
    return new IllegalStateException(
        "the lease on " + request + " is closed; acquire the lock again");
  }

  private static String describeLoss(LockRequest request, String reason) {
    return "the lock " + request + " was lost: " + reason;
  }
}
