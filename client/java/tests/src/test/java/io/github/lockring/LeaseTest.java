package io.github.lockring;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import io.github.lockring.junit.LockringNode;
import java.net.URI;
import java.net.http.HttpClient;
import java.net.http.HttpRequest;
import java.net.http.HttpResponse.BodyHandlers;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.FutureTask;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.LockSupport;
import java.util.function.Predicate;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

/** What is special about Java. The scenarios test the rest. */
class LeaseTest {
  private static final HttpClient HTTP = HttpClient.newHttpClient();

  /** With this TTL, the lock is only free if the client has released it. */
  private static final LockRequest A = LockRequest.of("a").withTtl(Duration.ofHours(1));

  @RegisterExtension final LockringNode node = new LockringNode();

  @Test
  void anyThreadReleasesOnceEvenIfItIsInterrupted() throws Exception {
    var client = node.client();
    var lease = client.lockAsync(A).get();
    assertTrue(client.tryLock("a").isEmpty());
    Thread.currentThread().interrupt();
    lease.close();
    assertTrue(Thread.interrupted());
    try (var next = client.lock(A)) {
      lease.close();
      assertTrue(next.fence() > lease.fence());
      assertFalse(lease.isValid());
      assertThrows(IllegalStateException.class, () -> lease.interruptOnLoss(() -> {}));
      assertThrows(IllegalStateException.class, () -> lease.complete(Duration.ofHours(1)));
    }
  }

  @Test
  void invalidPeriodReleasesTheLock() throws Exception {
    var client = node.client();
    var lease = client.lock(A);
    assertThrows(IllegalArgumentException.class, () -> lease.complete(Duration.ZERO));
    client.tryLock("a").orElseThrow().close();
  }

  @Test
  void interruptedAcquireLeavesNothingBehind() throws Exception {
    var client = node.client();
    for (int round = 0; round < 20; round++) {
      var lease = client.lock(A);
      var wait = new FutureTask<>(() -> client.lock(A));
      var thread = new Thread(wait);
      thread.start();
      awaitQueue(1);
      // In most rounds, the interrupt competes with the grant.
      if (round > 0) {
        lease.closeAsync();
        Thread.sleep(round / 2);
      }
      thread.interrupt();
      try {
        wait.get().close();
      } catch (ExecutionException e) {
        assertInstanceOf(InterruptedException.class, e.getCause());
      }
      awaitQueue(0);
      lease.close();
    }
    await("/v1/sessions", page -> page.getAsJsonArray("sessions").isEmpty());
  }

  @Test
  void futureThatTimesOutLeavesTheQueue() throws Exception {
    var client = node.client();
    try (var lease = client.lock(A)) {
      var wait = client.lockAsync(A);
      awaitQueue(1);
      wait.orTimeout(0, SECONDS);
      awaitQueue(0);
    }
  }

  @Test
  void manyWaitersNeedNoCommonPool() throws Exception {
    var client = node.client();
    var first = client.lock(A);
    var gate = new Semaphore(0);
    assertTrue(ForkJoinPool.getCommonPoolParallelism() > 1, "futures would not use the pool");
    for (int i = 0; i < 100; i++) {
      ForkJoinPool.commonPool().execute(gate::acquireUninterruptibly);
    }
    try {
      var done = new CountDownLatch(300);
      for (int i = 0; i < 300; i++) {
        client.lockAsync(A).thenCompose(Lease::closeAsync).thenRun(done::countDown);
      }
      awaitQueue(300);
      first.close();
      done.await();
    } finally {
      gate.release(100);
    }
  }

  @Test
  void interruptOfALossEndsWithItsBlock() throws Exception {
    var client = node.client();
    var lease = client.lock(A);
    assertThrows(
        LockLostException.class,
        () ->
            lease.interruptOnLoss(
                () -> {
                  client.close();
                  awaitInterrupt();
                }));
    assertFalse(Thread.interrupted());
    var hasRun = new AtomicBoolean();
    assertThrows(LockLostException.class, () -> lease.interruptOnLoss(() -> hasRun.set(true)));
    assertFalse(hasRun.get());
  }

  @Test
  void innerBlockDoesNotSwallowTheLossOfTheOuterOne() throws Exception {
    var first = node.client();
    var second = node.client();
    var outer = first.lock(A);
    var inner = second.lock("b");
    Lease.Work<RuntimeException> loseBoth =
        () -> {
          second.close();
          awaitInterrupt();
          first.close();
        };
    Lease.Work<RuntimeException> goOn =
        () -> {
          assertThrows(LockLostException.class, () -> inner.interruptOnLoss(loseBoth));
          Thread.sleep(30_000);
        };
    var loss = assertThrows(LockLostException.class, () -> outer.interruptOnLoss(goOn));
    assertInstanceOf(InterruptedException.class, loss.getCause());
    assertFalse(Thread.interrupted());
  }

  /** An interrupt closes the channel that a thread waits for, which blocks if its disk hangs. */
  @Test
  void interruptThatBlocksDelaysNoOtherLease() throws Exception {
    var client = node.client();
    var lease = client.lock(A.withMaxHold(Duration.ofSeconds(2)));
    var other = client.lock(LockRequest.of("b").withMaxHold(Duration.ofSeconds(3)));
    var gate = new Semaphore(0);
    var work =
        new FutureTask<>(
            () -> {
              lease.interruptOnLoss(() -> gate.acquire());
              return null;
            });
    new Thread(work) {
      @Override
      public void interrupt() {
        gate.acquireUninterruptibly();
      }
    }.start();
    try {
      other.lost().get(30, SECONDS);
    } finally {
      gate.release(2);
    }
  }

  @Test
  void callbacksThatBlockDelayNoOtherLease() throws Exception {
    var client = node.client();
    var told = new CountDownLatch(20);
    var gate = new Semaphore(0);
    for (int i = 0; i < 20; i++) {
      client.lock("a" + i).lost().thenRun(told::countDown).thenRun(gate::acquireUninterruptibly);
    }
    try {
      client.close();
      assertTrue(told.await(60, SECONDS));
    } finally {
      gate.release(20);
    }
  }

  @Test
  void oneCallerCannotSpoilTheNoticesOfOthers() throws Exception {
    var client = node.client();
    var lease = client.lock(A);
    for (var notice : List.of(lease.lost(), lease.revoked())) {
      assertThrows(ExecutionException.class, notice.orTimeout(0, SECONDS)::get);
      assertNull(notice.completeOnTimeout(null, 0, SECONDS).get());
      notice.cancel(false);
      assertFalse(notice.isDone());
    }
    var patient = lease.lost().orTimeout(3_600, SECONDS);
    client.close();
    assertEquals("the client is closed", patient.get());
  }

  @Test
  void pollingForALossTakesNoMemory() throws Exception {
    try (var lease = node.client().lock(A)) {
      assertSame(lease.lost(), lease.lost());
      assertSame(lease.revoked(), lease.revoked());
      lease.lost().orTimeout(3_600, SECONDS).cancel(false);
      assertEquals(0, lease.lost().getNumberOfDependents());
    }
  }

  @Test
  void blockReturnsTheValueOfItsWork() throws Exception {
    try (var lease = node.client().lock(A)) {
      long fence = lease.interruptOnLoss(() -> lease.fence());
      assertEquals(lease.fence(), fence);
    }
  }

  @Test
  void lossAfterTheBlockDoesNotInterrupt() throws Exception {
    var client = node.client();
    var lease = client.lock(A);
    lease.interruptOnLoss(() -> {});
    client.close();
    assertFalse(Thread.interrupted());
    assertEquals("the client is closed", lease.lost().get());
  }

  @Test
  void interruptOfTheProgramIsKeptWithoutALoss() throws Exception {
    try (var lease = node.client().lock(A)) {
      lease.interruptOnLoss(Thread.currentThread()::interrupt);
      assertTrue(Thread.interrupted());
    }
  }

  /** Without a client, because waiting for its {@code close} would hide the flag. */
  @Test
  void interruptOfTheProgramIsKeptIfTheLossSeesIt() {
    var interrupter = new Interrupter();
    var block = interrupter.enter();
    Thread.currentThread().interrupt();
    interrupter.interruptAll();
    block.leave();
    assertTrue(Thread.interrupted());
  }

  @Test
  void closeReportsALossThatNoRenewalHasSeen() throws Exception {
    String name = "a b+ü/../%2F?*";
    for (var request : List.of(LockRequest.of(name), LockRequest.of(name, "b"))) {
      var lease = node.client().lock(request.withTtl(Duration.ofHours(1)));
      assertTrue(lease.fence(name) > 0);
      node.breakLock(name);
      assertThrows(LockLostException.class, lease::close);
    }
    assertThrows(IllegalStateException.class, () -> node.breakLock(name));
  }

  private static void awaitInterrupt() {
    while (!Thread.currentThread().isInterrupted()) {
      LockSupport.park();
    }
  }

  private void awaitQueue(int length) throws Exception {
    await("/v1/locks/a", lock -> lock.get("queue_total").getAsInt() == length);
  }

  private void await(String path, Predicate<JsonObject> condition) throws Exception {
    var request = HttpRequest.newBuilder(URI.create(node.endpoint() + path)).build();
    while (true) {
      String body = HTTP.send(request, BodyHandlers.ofString()).body();
      if (condition.test(JsonParser.parseString(body).getAsJsonObject())) {
        return;
      }
      Thread.sleep(10);
    }
  }
}
