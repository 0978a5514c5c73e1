package io.github.lockring;

import java.util.ArrayList;
import java.util.List;

/** Interrupts the threads that are inside a block. The monitor ensures that none has left it. */
final class Interrupter {
  static final class Block {
    private final Thread thread = Thread.currentThread();
    private boolean wasInterrupted;
  }

  private final List<Block> blocks = new ArrayList<>();

  synchronized Block enter() {
    var block = new Block();
    blocks.add(block);
    return block;
  }

  synchronized void leave(Block block) {
    blocks.remove(block);
    if (block.wasInterrupted) {
      Thread.interrupted();
    }
  }

  synchronized void interruptAll() {
    for (var block : blocks) {
      // An interrupt that is already pending is the program's own, and must not be cleared.
      if (!block.thread.isInterrupted()) {
        block.wasInterrupted = true;
        block.thread.interrupt();
      }
    }
  }
}
