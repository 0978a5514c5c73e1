package io.github.lockring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;
import static java.util.concurrent.CompletableFuture.completedFuture;

import com.google.gson.JsonObject;
import java.util.LinkedHashSet;
import java.util.List;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/**
 * What the holder knows of a lock's checkpoint. See "Checkpoints" in {@code
 * docs/internals/client-specification.md}.
 */
final class Checkpoint {
  static final int TEXT_BYTES_MAX = 4_096;

  /**
   * A call that waits until its text, or a newer one, has been written. Cancelling {@code result}
   * abandons the call.
   *
   * @param text null to delete the checkpoint
   * @param send starts the request that carries the change
   */
  record Save(
      String text,
      Function<JsonObject, CompletableFuture<Response>> send,
      CompletableFuture<Void> result) {}

  /** The calls that have not ended, oldest first. */
  private final Set<Save> waiting = new LinkedHashSet<>();

  private boolean isWriting;
  private volatile String text;
  private volatile long version;

  Checkpoint(String text, long version) {
    this.text = text;
    this.version = version;
  }

  /** Returns the text if it is valid. The exceptions do not quote it, as it may be a secret. */
  static String check(String text) {
    int bytes = requireNonNull(text, "text").getBytes(UTF_8).length;
    if (bytes > TEXT_BYTES_MAX) {
      throw new IllegalArgumentException(
          "a checkpoint must be at most %d bytes, got %d".formatted(TEXT_BYTES_MAX, bytes));
    }
    // An unpaired surrogate would be stored as "?".
    if (text.contains("\0") || !UTF_8.newEncoder().canEncode(text)) {
      throw new IllegalArgumentException(
          "a checkpoint must not contain NUL or an unpaired surrogate");
    }
    return text;
  }

  Optional<String> text() {
    return Optional.ofNullable(text);
  }

  /**
   * Adds a call. One write is in flight at a time. When it has ended, the next write carries the
   * text of the newest call that is still waiting, and completes all calls that were waiting.
   */
  synchronized void enqueue(Save save) {
    waiting.add(save);
    save.result().whenComplete((done, error) -> remove(save));
    if (!isWriting) {
      isWriting = true;
      scheduleWrite();
    }
  }

  /** Returns the calls that have not ended, oldest first. */
  synchronized List<Save> waiting() {
    return waiting.stream().filter(save -> !save.result().isDone()).toList();
  }

  /**
   * Returns the result of the newest call that is waiting now and that its caller does not abandon.
   * Without such a call, the future succeeds.
   */
  CompletableFuture<Void> newestResult() {
    var calls = waiting();
    return allEnded(calls)
        .thenCompose(
            done ->
                calls.reversed().stream()
                    .map(Save::result)
                    .filter(result -> !result.isCancelled())
                    .findFirst()
                    .orElseGet(() -> completedFuture(null)));
  }

  private static CompletableFuture<Void> allEnded(List<Save> calls) {
    return Futures.allOf(calls.stream().map(Save::result)).exceptionally(error -> null);
  }

  private synchronized void remove(Save save) {
    waiting.remove(save);
  }

  /** The timer thread starts each write, so that one write after the other cannot recurse. */
  private void scheduleWrite() {
    Threads.after(0, () -> write(nextCalls()));
  }

  private synchronized List<Save> nextCalls() {
    var calls = waiting();
    isWriting = !calls.isEmpty();
    return calls;
  }

  /**
   * Stores the text of the newest call, and gives up when none of the calls is waiting. A write
   * that fails or is given up may still arrive, but names a version that the next write replaces.
   */
  private void write(List<Save> calls) {
    if (calls.isEmpty()) {
      return;
    }

    var newest = calls.getLast();
    var change = new JsonObject();
    change.addProperty("version", version);
    if (newest.text() == null) {
      change.addProperty("delete", true);
    } else {
      change.addProperty("text", newest.text());
    }
    var sent = newest.send().apply(change);
    var ended = allEnded(calls);
    ended.thenRun(() -> sent.cancel(false));
    sent.thenAccept(
            response -> {
              // The response to a release has no version.
              Response.optional(response.body(), "version")
                  .ifPresent(it -> version = it.getAsLong());
              text = newest.text();
            })
        .whenComplete(
            (done, error) -> {
              if (Futures.cause(error) instanceof RefusedException e
                  && e.code().equals("version_stale")
                  && !ended.isDone()) {
                version = e.version;
                write(calls);
              } else {
                calls.forEach(save -> Futures.settle(save.result(), null, error));
                scheduleWrite();
              }
            });
  }
}
