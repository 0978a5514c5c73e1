package io.github.lockring;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;
import java.util.stream.Stream;

/** Helpers for implementing blocking methods on top of futures. */
final class Futures {
  private Futures() {}

  /** Waits for a result. An interrupt cancels the future. */
  static <T> T await(CompletableFuture<T> future) throws InterruptedException {
    try {
      return future.get();
    } catch (InterruptedException e) {
      future.cancel(false);
      throw e;
    } catch (ExecutionException e) {
      throw forCaller(e.getCause());
    }
  }

  /** Waits for a future to complete, even if the thread is interrupted. */
  static void join(CompletableFuture<?> future) {
    try {
      future.join();
    } catch (CompletionException e) {
      throw forCaller(e.getCause());
    }
  }

  /** Completes when all futures have, and fails if one of them has failed. */
  static CompletableFuture<Void> allOf(Stream<? extends CompletableFuture<?>> futures) {
    return CompletableFuture.allOf(futures.toArray(CompletableFuture<?>[]::new));
  }

  /** Unwraps the {@link CompletionException} that a dependent stage adds. Accepts null. */
  static Throwable cause(Throwable error) {
    return error instanceof CompletionException ? error.getCause() : error;
  }

  static <T> void settle(CompletableFuture<T> future, T value, Throwable error) {
    if (error == null) {
      future.complete(value);
    } else {
      future.completeExceptionally(cause(error));
    }
  }

  private static RuntimeException forCaller(Throwable error) {
    if (error instanceof LockringException) {
      // The exception was created on one of the client's threads. Replace its stack trace with the
      // caller's, which shows the call that failed.
      error.fillInStackTrace();
    }
    return error instanceof RuntimeException e ? e : new CompletionException(error);
  }
}
