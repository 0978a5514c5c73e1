package io.github.lockring;

import java.util.ArrayList;
import java.util.List;

/** Interrupts the threads that are inside a block. The monitor ensures that none has left it. */
final class Interrupter {
  private static final ThreadLocal<Block> INNERMOST = new ThreadLocal<>();

  private final List<Block> blocks = new ArrayList<>();
  private boolean isLost;

  final class Block {
    private final Thread thread = Thread.currentThread();
    private final Block outer = INNERMOST.get();
    private boolean wasInterrupted;

    void leave() {
      synchronized (Interrupter.this) {
        blocks.remove(this);
        if (wasInterrupted) {
          Thread.interrupted();
        }
      }
      INNERMOST.set(outer);
      // A thread has one flag, which may also have stood for the loss of another lease.
      for (var block = outer; block != null; block = block.outer) {
        block.interruptIfLost();
      }
    }

    private void interruptIfLost() {
      synchronized (Interrupter.this) {
        // An interrupt that is already pending is not this block's, and must not be cleared.
        // But a wait such as CompletableFuture.join hides it until it ends, and then it is lost.
        if (isLost && !thread.isInterrupted()) {
          wasInterrupted = true;
          thread.interrupt();
        }
      }
    }
  }

  synchronized Block enter() {
    var block = new Block();
    blocks.add(block);
    INNERMOST.set(block);
    return block;
  }

  synchronized void interruptAll() {
    isLost = true;
    blocks.forEach(Block::interruptIfLost);
  }
}
