package io.github.lockring;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CompletionException;
import java.util.concurrent.ExecutionException;

/** Turns the results of futures into those of blocking methods. */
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

  /** Waits for a result, also in a thread that is interrupted. */
  static void join(CompletableFuture<?> future) {
    try {
      future.join();
    } catch (CompletionException e) {
      throw forCaller(e.getCause());
    }
  }

  /** Removes the wrapper that a dependent stage adds. Returns null for null. */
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
      // The stack of one of our threads would not show which call has failed.
      error.fillInStackTrace();
    }
    return error instanceof RuntimeException e ? e : new CompletionException(error);
  }
}
