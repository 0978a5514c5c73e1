package io.github.lockring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.github.lockring.junit.LockringNode;
import io.github.lockring.shedlock.LockringLockProvider;
import java.time.Duration;
import java.time.Instant;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import net.javacrumbs.shedlock.core.DefaultLockingTaskExecutor;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

class ShedLockTest {
  @RegisterExtension static final LockringNode node = new LockringNode();

  private static final Duration HOUR = Duration.ofHours(1);

  private final LockringClient client = node.client();
  private final LockProvider provider = new LockringLockProvider(client, "jobs/");
  private final List<Long> reports = new ArrayList<>();

  void nightlyReport() {
    writeReport(LockringLockProvider.currentLease().fence());
  }

  @Test
  void jobIsSkippedDuringLockAtLeastFor() throws Throwable {
    var executor = new DefaultLockingTaskExecutor(provider);
    DefaultLockingTaskExecutor.Task task = this::nightlyReport;
    for (var atLeast : List.of(Duration.ZERO, HOUR, HOUR)) {
      executor.executeWithLock(task, new LockConfiguration(Instant.now(), "report", HOUR, atLeast));
    }
    assertEquals(2, reports.size());
    assertTrue(reports.get(0) < reports.get(1));
  }

  @Test
  void nestedJobsHaveTheirOwnLeases() {
    var outer = provider.lock(job("outer", HOUR)).orElseThrow();
    var inner = provider.lock(job("inner", HOUR)).orElseThrow();
    long fence = LockringLockProvider.currentLease().fence("jobs/inner");
    assertThrows(UnsupportedOperationException.class, () -> inner.extend(HOUR, Duration.ZERO));
    CompletableFuture.runAsync(inner::unlock).join();
    assertTrue(LockringLockProvider.currentLease().fence("jobs/outer") < fence);
    outer.unlock();
    assertThrows(IllegalStateException.class, LockringLockProvider::currentLease);
  }

  @Test
  void jobContinuesWithoutItsLockAfterLockAtMostFor() throws Exception {
    var lock = provider.lock(job("slow", Duration.ofSeconds(2))).orElseThrow();
    try (var next = client.lock("jobs/slow")) {
      assertFalse(LockringLockProvider.currentLease().isValid());
      Thread.sleep(500); // An interrupt would end the wait above, or this one.
      lock.unlock();
    }
  }

  @Test
  void jobThatIsCutOffIsInterrupted() throws Exception {
    var proxy = new Proxy(node.endpoint());
    // It is not closed, as in a process that dies.
    var cutOff =
        LockringClient.builder().endpoints(proxy.endpoint()).ttl(Duration.ofSeconds(3)).build();
    var job = new LockConfiguration(Instant.now(), "cut", HOUR, HOUR);
    var lock = new LockringLockProvider(cutOff, "jobs/").lock(job).orElseThrow();
    var lease = LockringLockProvider.currentLease();
    proxy.cut();
    assertThrows(InterruptedException.class, () -> Thread.sleep(60_000));
    try (var next = client.lock("jobs/cut")) {
      assertTrue(next.fence() > lease.fence());
      lock.unlock();
    }
  }

  @Test
  void interruptEndsWithTheJobsThatHaveLostTheirLocks() throws Exception {
    var outer = provider.lock(job("lost-outer", HOUR)).orElseThrow();
    var inner = provider.lock(job("lost-inner", HOUR)).orElseThrow();
    assertBreakInterrupts("jobs/lost-outer");
    inner.unlock();
    assertTrue(Thread.currentThread().isInterrupted());
    outer.unlock();
    assertFalse(Thread.interrupted());
  }

  @Test
  void callbackOfTheJobDoesNotDelayTheInterrupt() throws Exception {
    var lock = provider.lock(job("callback", HOUR)).orElseThrow();
    var stopped = new CompletableFuture<Void>();
    LockringLockProvider.currentLease().lost().thenRun(stopped::join);
    try {
      assertBreakInterrupts("jobs/callback");
    } finally {
      stopped.complete(null);
      lock.unlock();
    }
  }

  /** The interrupt can arrive before the response to the break. */
  private void assertBreakInterrupts(String name) {
    assertThrows(
        InterruptedException.class,
        () -> {
          node.breakLock(name);
          Thread.sleep(60_000);
        });
  }

  private void writeReport(long fence) {
    reports.add(fence);
  }

  private static LockConfiguration job(String name, Duration atMost) {
    return new LockConfiguration(Instant.now(), name, atMost, Duration.ZERO);
  }
}
