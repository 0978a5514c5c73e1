package io.github.lockring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import com.google.gson.JsonObject;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Function;

/**
 * What the holder knows of a lock's checkpoint. See "Checkpoints" in {@code
 * docs/internals/client-specification.md}.
 */
final class Checkpoint {
  private static final int TEXT_BYTES_MAX = 4_096;

  /** Admits one write at a time, in the order of the calls. */
  private final Limiter turns = new Limiter(1);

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
   * Stores {@code next}, or deletes the checkpoint if that is null, after all earlier writes have
   * ended. {@code send} starts the request that carries the change. A write that fails or is
   * cancelled may still arrive, but names a version that the next write replaces.
   */
  CompletableFuture<Void> write(
      String next, Function<JsonObject, CompletableFuture<Response>> send) {
    var result = new CompletableFuture<Void>();
    // The timer thread starts the write, so that passing the turn on cannot recurse.
    turns.acquire().thenRun(() -> Threads.after(0, () -> attempt(next, send, result)));
    return result;
  }

  private void attempt(
      String next,
      Function<JsonObject, CompletableFuture<Response>> send,
      CompletableFuture<Void> result) {
    if (result.isDone()) {
      turns.release();
      return;
    }

    var change = new JsonObject();
    change.addProperty("version", version);
    if (next == null) {
      change.addProperty("delete", true);
    } else {
      change.addProperty("text", next);
    }
    var sent = send.apply(change);
    result.whenComplete((done, error) -> sent.cancel(false));
    sent.thenAccept(
            response -> {
              // The response to a release has no version.
              Response.optional(response.body(), "version")
                  .ifPresent(it -> version = it.getAsLong());
              text = next;
            })
        .whenComplete(
            (done, error) -> {
              if (Futures.cause(error) instanceof RefusedException e
                  && e.code().equals("version_stale")) {
                version = e.version;
                attempt(next, send, result);
              } else {
                turns.release();
                Futures.settle(result, null, error);
              }
            });
  }
}
