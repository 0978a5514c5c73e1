/** A lock provider for ShedLock. */
module io.github.lockring.shedlock {
  requires transitive io.github.lockring;
  requires transitive net.javacrumbs.shedlock.core;

  exports io.github.lockring.shedlock;
}
