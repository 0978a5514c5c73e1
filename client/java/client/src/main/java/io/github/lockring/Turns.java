package io.github.lockring;

import static java.util.concurrent.CompletableFuture.completedFuture;

import java.util.LinkedHashSet;
import java.util.Set;
import java.util.concurrent.CompletableFuture;

/** A fair semaphore whose waiters need no thread. It limits the connections in use. */
final class Turns {
  private final Set<CompletableFuture<Boolean>> waiters = new LinkedHashSet<>();
  private int free;

  Turns(int count) {
    free = count;
  }

  synchronized boolean tryTake() {
    if (free == 0) {
      return false;
    }
    free--;
    return true;
  }

  /** Completes with true when the caller has a turn. To give up, complete it in another way. */
  synchronized CompletableFuture<Boolean> take() {
    if (tryTake()) {
      return completedFuture(true);
    }
    var turn = new CompletableFuture<Boolean>();
    waiters.add(turn);
    turn.whenComplete((value, error) -> forget(turn));
    return turn;
  }

  synchronized void giveBack() {
    if (waiters.isEmpty()) {
      free++;
      return;
    }
    var next = waiters.iterator().next();
    waiters.remove(next);
    // In this thread, waiters that give their turn back at once would overflow the stack.
    Threads.after(
        0,
        () -> {
          if (!next.complete(true)) {
            giveBack();
          }
        });
  }

  synchronized int waiting() {
    return waiters.size();
  }

  private synchronized void forget(CompletableFuture<Boolean> turn) {
    waiters.remove(turn);
  }
}
