package io.github.lockring;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;

/**
 * A future that all users of a lease share, and that none of them can end for the others. A new
 * future for each call would fill the heap of a program that polls it.
 */
final class Notice<T> extends CompletableFuture<T> {
  Notice(CompletableFuture<T> source) {
    source.thenAcceptAsync(super::complete, Threads.NOTICES);
  }

  @Override
  public CompletableFuture<T> orTimeout(long timeout, TimeUnit unit) {
    return copy().orTimeout(timeout, unit);
  }

  @Override
  public CompletableFuture<T> completeOnTimeout(T value, long timeout, TimeUnit unit) {
    return copy().completeOnTimeout(value, timeout, unit);
  }

  /** Unlike the inherited method, this keeps no reference to a copy that has timed out. */
  @Override
  public CompletableFuture<T> copy() {
    var copy = new CompletableFuture<T>();
    anyOf(this, copy).thenRun(() -> copy.complete(getNow(null)));
    return copy;
  }

  @Override
  public boolean cancel(boolean mayInterrupt) {
    return false;
  }

  @Override
  public boolean complete(T value) {
    return false;
  }

  @Override
  public boolean completeExceptionally(Throwable error) {
    return false;
  }
}
