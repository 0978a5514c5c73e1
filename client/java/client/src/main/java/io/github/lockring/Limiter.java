package io.github.lockring;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.CompletableFuture;

/** An asynchronous semaphore, whose callers get their permits in the order of their arrival. */
final class Limiter {
  private final Set<CompletableFuture<Boolean>> queue = new LinkedHashSet<>();
  private int available;

  Limiter(int permits) {
    available = permits;
  }

  /**
   * Returns a future that completes with true when the caller has a permit. To leave the queue,
   * complete the future with false.
   */
  synchronized CompletableFuture<Boolean> acquire() {
    if (available > 0) {
      available--;
      return completedFuture(true);
    }
    var permit = new CompletableFuture<Boolean>();
    queue.add(permit);
    permit.thenRun(() -> remove(permit));
    return permit;
  }

  void release() {
    for (var next = nextOrFree(); next != null && !next.complete(true); next = nextOrFree()) {
      // That caller has just left the queue.
    }
  }

  private synchronized void remove(CompletableFuture<Boolean> permit) {
    queue.remove(permit);
  }

  private synchronized CompletableFuture<Boolean> nextOrFree() {
    if (queue.isEmpty()) {
      available++;
      return null;
    }
    var next = queue.iterator().next();
    queue.remove(next);
    return next;
  }
}
