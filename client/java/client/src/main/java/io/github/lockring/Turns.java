package io.github.lockring;

import static java.util.concurrent.CompletableFuture.completedFuture;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.util.TreeMap;
import java.util.concurrent.CompletableFuture;

/**
 * A semaphore whose waiters need no thread. It limits the connections in use.
 *
 * <p>For {@code lifoTime} after a caller has given up, the newest goes first (adaptive LIFO).
 * Otherwise each turn would go to a caller that is about to give up, too.
 */
final class Turns {
  static final long LIFO_TIME = SECONDS.toNanos(1);

  /** Under overload, one of so many turns still goes to the oldest caller, so that none starves. */
  private static final int OLDEST_EVERY = 4;

  private final TreeMap<Long, CompletableFuture<Boolean>> waiters = new TreeMap<>();
  private final long lifoTime;
  private long lifoUntil;
  private long arrived;
  private long passed;
  private int free;

  /** Turns that always go in order. */
  Turns(int count) {
    this(count, 0);
  }

  Turns(int count, long lifoTime) {
    free = count;
    this.lifoTime = lifoTime;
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
    long place = arrived++;
    waiters.put(place, turn);
    turn.whenComplete((value, error) -> forget(place));
    return turn;
  }

  /** Notes that a caller has given up, in the line or during its turn. */
  synchronized void noteGivenUp() {
    lifoUntil = Clock.now() + lifoTime;
  }

  synchronized void giveBack() {
    if (waiters.isEmpty()) {
      free++;
      return;
    }

    passed++;
    boolean isLifo = Clock.now() < lifoUntil && passed % OLDEST_EVERY != 0;
    var next = waiters.remove(isLifo ? waiters.lastKey() : waiters.firstKey());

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

  private synchronized void forget(long place) {
    waiters.remove(place);
  }
}
