package io.github.lockring;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.lang.ref.WeakReference;
import java.time.Duration;
import java.time.Instant;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.BooleanSupplier;

/**
 * The client-side state of one acquisition's session: its leases and their local deadline.
 *
 * <p>Each acquisition has its own session. As a result, threads exclude each other, and closing the
 * session undoes everything that a cancelled call has done.
 *
 * <p>Futures are completed without holding the monitor, because completing a future runs its
 * callbacks.
 */
final class Session {
  /** The settings with which a session is opened. */
  record Settings(Duration ttl, Duration lockDelay) {}

  /**
   * A request that waits for a lock, or for any lock of a list if {@code lock} is null. Completing
   * {@code response} aborts the request.
   */
  private record Wait(String lock, CompletableFuture<Response> response) {
    void addTo(JsonObject check) {
      if (lock == null) {
        check.addProperty("awaits_any", true);
      } else {
        check.addProperty("awaited", lock);
      }
    }

    boolean isFor(JsonObject lease) {
      return lock == null || lock.equals(lease.get("lock").getAsString());
    }
  }

  /** A session never returns to an earlier state. */
  enum State {
    VALID,
    /** No longer valid, during a release with a checkpoint. Its response decides about a loss. */
    RELEASING,
    LOST,
    CLOSED
  }

  static final String MAX_HOLD_REACHED = "the lease reached its maximum hold time";

  private static final CompletableFuture<?> NO_WRITE = completedFuture(null);

  final String id = Request.randomId();
  final Settings settings;
  final long ttl;
  final CompletableFuture<String> lost = new CompletableFuture<>();
  final CompletableFuture<Lease.Revocation> revoked = new CompletableFuture<>();

  /** Whether the session may exist in the cluster, and must therefore be closed. */
  volatile BooleanSupplier mayExist = () -> false;

  /** The earliest time for the next renewal, set while one is in flight or after it finishes. */
  volatile long nextRenewal;

  /** Why the session ended in the cluster, or an empty string if no response has reported that. */
  volatile String cause = "";

  private final Map<String, Long> fences = new HashMap<>();
  private final Map<String, Integer> indexes = new HashMap<>();
  private final Map<String, Checkpoint> checkpoints = new HashMap<>();

  /** Incomplete while a release with a checkpoint is in progress. Never fails. */
  private volatile CompletableFuture<?> lastWrite = NO_WRITE;

  private State state = State.VALID;
  private String loss;
  private long expires = Clock.FOREVER;
  private boolean isOpen;

  /** When the current TTL started: when the latest request was sent that the cluster confirmed. */
  private long ttlStart;

  /** The deadline from a maximum hold time or a revocation, which renewals cannot extend. */
  private long hardDeadline = Long.MAX_VALUE;

  private String hardDeadlineReason;
  private volatile CompletableFuture<?> step = completedFuture(null);

  /**
   * The application's lease, or null until the locks have been acquired. The tick thread polls this
   * reference to detect a leaked lease. A Cleaner is not used, because its thread would outlive the
   * client.
   */
  private volatile WeakReference<Lease> handle;
  private boolean isDiscarded;

  private boolean hasWarned;

  /** The latest request that has waited for a lock, or null. */
  private volatile Wait wait;

  /** Creates a session that an acquire request has yet to open. */
  Session(Settings settings) {
    this.settings = settings;
    ttl = settings.ttl().toNanos();
  }

  synchronized boolean isOpen() {
    return isOpen;
  }

  /** Sets the first local deadline, from the first response to the request that opens it. */
  synchronized void opened(Response response) {
    isOpen = true;
    var opened = response.body().getAsJsonObject("opened");
    expires = response.localDeadline(opened.get("expires_in_ms"));
    // Part of the TTL has passed if the request has waited or was retried.
    long left = MILLISECONDS.toNanos(opened.get("expires_in_ms").getAsLong());
    ttlStart = response.sent() - Math.max(ttl - left, 0);
  }

  /**
   * Returns whether the session is still valid, and marks it as lost if its local deadline has
   * passed. This reads the clock, so the result is accurate even immediately after a process pause.
   */
  boolean isValid() {
    String reason;
    synchronized (this) {
      if (state != State.VALID || left() > 0) {
        return state == State.VALID;
      }
      reason =
          hardDeadline <= expires
              ? hardDeadlineReason
              : "the session could not be renewed within its TTL";
    }
    lapse(reason);
    return false;
  }

  /** Returns whether the session is valid, or its release still has to complete a save. */
  boolean needsRenewal() {
    return isValid() || !waitingSaves().isEmpty();
  }

  /** Returns why the leases were lost, or null if they were not lost. */
  synchronized String loss() {
    return loss;
  }

  synchronized Map<String, Long> fences() {
    return Map.copyOf(fences);
  }

  /** Returns the permit index of each lease that has exactly one permit, by lock name. */
  synchronized Map<String, Integer> indexes() {
    return Map.copyOf(indexes);
  }

  synchronized Checkpoint checkpoint(String lock) {
    return checkpoints.computeIfAbsent(lock, _ -> new Checkpoint(null, 0));
  }

  /** Adds a save, unless the lease has ended or its release has been called. */
  boolean trySave(String lock, Checkpoint.Save save) {
    isValid(); // If the deadline has passed undetected, record the loss first.
    return enqueue(lock, save, NO_WRITE);
  }

  /** Like {@link #trySave}, for a release with a checkpoint that lasts until {@code ended}. */
  boolean tryLastWrite(String lock, Checkpoint.Save save, CompletableFuture<?> ended) {
    isValid();
    return enqueue(lock, save, ended);
  }

  private synchronized boolean enqueue(
      String lock, Checkpoint.Save save, CompletableFuture<?> release) {
    if (state != State.VALID || !lastWrite.isDone()) {
      return false;
    }
    lastWrite = release;
    checkpoint(lock).enqueue(save);
    return true;
  }

  /** Runs {@code action} as soon as no release with a checkpoint is in progress. */
  CompletableFuture<Void> afterLastWrite(Runnable action) {
    return lastWrite.thenRun(action);
  }

  /** Completes when the saves that are waiting now have, and fails if a lock's newest one fails. */
  synchronized CompletableFuture<Void> saved() {
    return Futures.allOf(checkpoints.values().stream().map(Checkpoint::newestResult));
  }

  private synchronized List<Checkpoint.Save> waitingSaves() {
    return checkpoints.values().stream().flatMap(it -> it.waiting().stream()).toList();
  }

  /**
   * Makes renewals look up a lock until {@code response} is complete, and completes it if a renewal
   * reports the grant first. The request may get stuck at a frozen node, which the health probes
   * cannot detect behind a load balancer, or get no permit.
   */
  void awaitGrant(String lock, CompletableFuture<Response> response) {
    wait = new Wait(lock, response);
  }

  /** Returns the leases that the next renewal looks up, in the format of the request. */
  synchronized JsonObject leaseCheck() {
    var held = new JsonArray();
    fences.forEach(
        (lock, fence) -> {
          var lease = new JsonObject();
          lease.addProperty("lock", lock);
          lease.addProperty("fence", fence);
          held.add(lease);
        });
    var check = new JsonObject();
    check.add("held", held);
    currentWait().ifPresent(it -> it.addTo(check));
    return check;
  }

  /** Returns how much of the TTL has elapsed. */
  synchronized long age(long now) {
    return isOpen ? now - ttlStart : 0;
  }

  /** Schedules a check at the local deadline if the next tick could detect the loss too late. */
  void watch() {
    if (isValid() && left() < 2 * Sessions.TICK) {
      Threads.after(left(), this::isValid);
    }
  }

  /** Registers the acquisition's current step, so that it is cancelled when this session ends. */
  <T> CompletableFuture<T> whileValid(CompletableFuture<T> step) {
    this.step = step;
    if (!isValid()) {
      step.cancel(false);
    }
    return step;
  }

  /**
   * Records a grant. A grant must not extend the local deadline, because unlike a renewal response,
   * it does not report revocations.
   */
  void granted(Response response) {
    var body = response.body();
    Iterable<JsonElement> leases =
        body.has("leases") ? body.getAsJsonArray("leases") : List.of(body);
    synchronized (this) {
      for (var element : leases) {
        var lease = element.getAsJsonObject();
        String name = lease.get("lock").getAsString();
        fences.put(name, lease.get("fence").getAsLong());
        Response.optional(lease, "index").ifPresent(index -> indexes.put(name, index.getAsInt()));
        if (lease.has("checkpoint_version")) {
          String text =
              Response.optional(lease, "checkpoint").map(JsonElement::getAsString).orElse(null);
          checkpoints.put(name, new Checkpoint(text, lease.get("checkpoint_version").getAsLong()));
        }
      }
    }
    Response.optional(body, "hold_ends_in_ms")
        .ifPresent(millis -> shorten(response.localDeadline(millis), MAX_HOLD_REACHED));
  }

  /** Applies the result of a renewal. */
  void renewed(Response response, JsonObject result) {
    synchronized (this) {
      ttlStart = Math.max(ttlStart, response.sent());
    }
    if (!isValid()) {
      return;
    }
    String cause = Response.textOrEmpty(result, "cause");
    if (!cause.isEmpty()) {
      this.cause = cause;
      lapse("the session ended: " + cause);
    } else if (result.has("missing")
        && !result.getAsJsonArray("missing").isEmpty()
        && lastWrite.isDone()) {
      lapse("the lease no longer exists, usually because an operator broke the lock");
    } else {
      Response.optional(result, "revoked")
          .map(JsonElement::getAsJsonArray)
          .ifPresent(all -> all.forEach(lease -> revoke(response, lease.getAsJsonObject())));
      extend(response.localDeadline(result.get("expires_in_ms")));
      Response.optional(result, "granted")
          .ifPresent(lease -> endWait(response, lease.getAsJsonObject()));
    }
  }

  private Optional<Wait> currentWait() {
    return Optional.ofNullable(wait).filter(it -> !it.response().isDone());
  }

  private void endWait(Response renewal, JsonObject lease) {
    var current = currentWait().filter(it -> it.isFor(lease));
    if (current.isPresent()) {
      var grant = new Response(renewal.status(), lease, renewal.revision(), renewal.sent());
      current.get().response().complete(grant);
    }
  }

  /** Marks the session as closed, and returns its previous state. */
  State close() {
    isValid(); // If the deadline has passed undetected, record the loss before closing.
    return end(State.CLOSED, null);
  }

  /** Reports the session as lost, unless it has already ended. */
  void lose(String reason) {
    if (isValid()) {
      end(State.LOST, reason);
    }
  }

  /**
   * Ends the session because of a deadline or a renewal. Once a release has been called, neither is
   * a loss, because only the response to the release decides.
   */
  private void lapse(String reason) {
    synchronized (this) {
      if (state == State.VALID && !lastWrite.isDone()) {
        state = State.RELEASING;
      }
    }
    end(State.LOST, reason);
  }

  /** Reports the session as lost if the error of a write shows that its lease has ended. */
  void loseIfEnded(Throwable error) {
    if (Futures.cause(error) instanceof RefusedException e && e.hasEnded()) {
      lose("the lease ended before the checkpoint was saved");
    }
  }

  /** Returns whether the application has a lease that is lost, but that it has not closed. */
  synchronized boolean awaitsRelease() {
    return state == State.LOST && handle != null;
  }

  /** Returns whether the closing client may end this session, which then gets no lease. */
  synchronized boolean tryDiscard() {
    isDiscarded = !awaitsRelease();
    return isDiscarded;
  }

  /** Records the lease that the application holds, in order to detect its garbage collection. */
  synchronized void attach(Lease lease) {
    if (isDiscarded) {
      throw LockringClient.closed();
    }
    handle = new WeakReference<>(lease);
  }

  /**
   * Logs a warning if the lease was garbage collected without being closed. The locks remain held,
   * because a lease can be collected while the protected work is still running.
   */
  synchronized void warnOnceIfCollected() {
    if (state == State.VALID && isCollected() && !hasWarned) {
      hasWarned = true;
      Threads.warn(
          "the Lease on %s was garbage collected; the lock is renewed until the client is closed"
              .formatted(String.join(", ", fences.keySet())));
    }
  }

  /**
   * Returns whether the session is lost and its lease has been garbage collected. Such a session is
   * neither renewed nor closed, and is left to expire in the cluster.
   */
  synchronized boolean isLostAndCollected() {
    return state == State.LOST && isCollected();
  }

  private boolean isCollected() {
    return handle != null && handle.refersTo(null);
  }

  /**
   * Moves to the state {@code next}, and returns the previous state. Only a valid session can be
   * lost. If the session was valid, this cancels the current step. Unless {@code reason} is null,
   * it then also reports a loss, and fails the saves.
   */
  private State end(State next, String reason) {
    synchronized (this) {
      var before = state;
      if (before == State.VALID || next == State.CLOSED) {
        state = next;
      }
      if (before != State.VALID) {
        return before;
      }
      loss = reason;
    }
    if (reason != null) {
      lost.complete(reason);
      for (var save : waitingSaves()) {
        save.result().completeExceptionally(new LockLostException(reason));
      }
    }
    step.cancel(false);
    return State.VALID;
  }

  private void revoke(Response response, JsonObject lease) {
    String reason = lease.get("reason").getAsString();
    long end = response.localDeadline(lease.get("ends_in_ms"));
    shorten(end, "the lease was revoked: " + reason);
    revoked.complete(new Lease.Revocation(reason, Instant.now().plusNanos(end - Clock.now())));
  }

  private void shorten(long end, String reason) {
    synchronized (this) {
      if (end < hardDeadline) {
        hardDeadline = end;
        hardDeadlineReason = reason;
      }
    }
    watch();
  }

  /** Extends the local deadline, unless it has already passed. */
  private synchronized void extend(long end) {
    if (left() > 0) {
      expires = Math.max(expires, end);
    }
  }

  private synchronized long left() {
    return Math.min(expires, hardDeadline) - Clock.now();
  }
}
