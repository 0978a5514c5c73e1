package io.github.lockring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.github.lockring.junit.LockringNode;
import java.time.Duration;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.stream.IntStream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

/** What is special about checkpoints and {@code anyOf} in Java. The scenarios test the rest. */
class CheckpointTest {
  private static final Duration LONG = Duration.ofHours(1);
  private static final LockRequest A = LockRequest.of("a").withTtl(LONG);

  @RegisterExtension final LockringNode node = new LockringNode();

  @Test
  void invalidTextChangesNothing() throws Exception {
    try (var lease = node.client().lock(A)) {
      assertThrows(IllegalArgumentException.class, () -> lease.save("\ud800"));
      assertThrows(IllegalArgumentException.class, () -> lease.saveAndClose("\ud800"));
      assertThrows(NullPointerException.class, () -> lease.save(null));
      lease.saveAndClose("last");
      assertThrows(IllegalStateException.class, () -> lease.save("late"));
      assertThrows(IllegalStateException.class, () -> lease.saveAndClose("late"));
    }
    assertEquals(Optional.of("last"), stored());
  }

  @Test
  void concurrentSavesKeepTheirOrderDespiteCancellations() throws Exception {
    try (var lease = node.client().lock(A)) {
      var saves = IntStream.range(0, 5_000).mapToObj(nth -> lease.saveAsync("" + nth)).toList();
      saves.subList(0, 4_980).forEach(save -> save.cancel(false));
      saves.subList(4_980, 5_000).forEach(CompletableFuture::join);
    }
    assertEquals(Optional.of("4999"), stored());
  }

  @Test
  void futureReportsTheLoss() throws Exception {
    var lease = node.client().lock(A);
    node.breakLock("a");
    for (var save : List.of(lease.saveAsync("sent"), lease.saveAsync("queued"))) {
      var error = assertThrows(ExecutionException.class, save::get);
      assertInstanceOf(LockLostException.class, error.getCause());
    }
    assertThrows(LockLostException.class, lease::close);
    assertEquals(Optional.empty(), stored());
  }

  @Test
  void eachOfMultipleLocksHasItsCheckpoint() throws Exception {
    try (var lease = node.client().lock(LockRequest.of("b", "a").withTtl(LONG))) {
      lease.save("a", "text");
      assertTrue(lease.checkpoint("b").isEmpty());
      assertThrows(IllegalArgumentException.class, () -> lease.save("c", "text"));
      assertThrows(IllegalStateException.class, () -> lease.save("text"));
      assertThrows(IllegalStateException.class, () -> lease.saveAndClose("text"));
    }
    assertEquals(Optional.of("text"), stored());
  }

  @Test
  void anyOfIsExclusiveAndKeepsItsOptions() throws Exception {
    var pool = LockRequest.anyOf(List.of("b", "a")).withTtl(LONG).withValue("v");
    assertThrows(IllegalArgumentException.class, pool::withSharedMode);
    assertThrows(IllegalArgumentException.class, () -> pool.withPermits(1, 2));
    try (var first = node.client().lock(pool);
        var second = node.client().lock(pool)) {
      assertEquals(List.of("b", "a"), List.of(first.name(), second.name()));
      assertEquals("v", node.client().observe("a").next().orElseThrow().value());
    }
  }

  private Optional<String> stored() throws InterruptedException {
    try (var lease = node.client().lock(A)) {
      return lease.checkpoint();
    }
  }
}
