package io.github.lockring;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.gson.JsonObject;
import io.github.lockring.FakeNode.Received;
import io.github.lockring.FakeNode.Reply;
import io.github.lockring.shedlock.LockringLockProvider;
import java.time.Duration;
import java.time.Instant;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;
import net.javacrumbs.shedlock.core.LockConfiguration;
import org.junit.jupiter.api.Test;

/** Tests that need responses that a real node does not send on demand. */
class ResponsesTest {
  private static final LockRequest A = LockRequest.of("a");

  private final CompletableFuture<Void> hasWrite = new CompletableFuture<>();
  private final CompletableFuture<Void> writesFlow = new CompletableFuture<>();
  private final Semaphore renewals = new Semaphore(0);

  @Test
  void allowanceDoesNotMakeRenewalsEarlier() {
    var session = new Session(new Session.Settings(Duration.ofHours(1), Duration.ZERO));
    long sent = Clock.now();
    var body = Reply.of(200, "{opened: {expires_in_ms: 3600000}}").body();
    session.opened(new Response(200, body, 0, sent));
    assertEquals(5, session.age(sent + 5));
    session.renewed(new Response(200, body, 0, sent + 3), body.getAsJsonObject("opened"));
    assertEquals(2, session.age(sent + 5));
  }

  @Test
  void holdTimeBelowARoundTripFails() throws Exception {
    var grant = Reply.of(200, "{lock: a, fence: 7, hold_ends_in_ms: 0}");
    grant.body().add("opened", Reply.of(200, "{expires_in_ms: 3600000}").body());
    for (var refresh : List.of(grant, Reply.of(409, "{code: lease_ended}"))) {
      Set<String> keys = ConcurrentHashMap.newKeySet();
      try (var node =
          new FakeNode(
              it -> !it.isAcquire() ? it.usualReply() : keys.add(it.key()) ? grant : refresh)) {
        var request = A.withMaxHold(Duration.ofMillis(1));
        var error = assertThrows(LockringException.class, () -> node.client.lock(request));
        assertTrue(error.getMessage().contains("withMaxHold"), error.getMessage());
        assertEquals(2, keys.size());
      }
    }
  }

  @Test
  void waitThatTimesOutFirstReleasesItsOtherLocks() throws Exception {
    var lastRefusal = new AtomicLong();
    Function<Received, Reply> handler =
        request -> {
          if (request.method().equals("DELETE")) {
            writesFlow.join();
          } else if (request.isAcquire() && !request.path().equals("/v1/locks/a/acquire")) {
            lastRefusal.set(Clock.now());
            return Reply.of(409, "{code: held}");
          }
          return request.usualReply();
        };
    try (var node = new FakeNode(handler)) {
      assertTrue(node.client.tryLock(LockRequest.of("a", "b"), Duration.ofSeconds(2)).isEmpty());
      // The release is not acknowledged, so the call has waited as long as it may. On a slow host,
      // the wait time can pass before the first lock is requested.
      long waited = Clock.now() - lastRefusal.get();
      writesFlow.complete(null);
      boolean hadLock = node.requests.stream().anyMatch(it -> it.path().contains("/locks/a/"));
      assertTrue(!hadLock || waited >= SECONDS.toNanos(1));
    }
  }

  @Test
  void releaseRenewsUntilItsSaveIsStored() throws Exception {
    try (var node = new FakeNode(this::delayWrites)) {
      var lease = node.client.lock(A.withTtl(Duration.ofSeconds(1)));
      var saved = lease.saveAsync("text");
      var closed = lease.closeAsync();
      assertThrows(IllegalStateException.class, () -> lease.save("late"));
      // One more renewal may have started before the release.
      renewals.drainPermits();
      assertTrue(renewals.tryAcquire(2, 60, SECONDS));
      writesFlow.complete(null);
      CompletableFuture.allOf(saved, closed).get();
    }
  }

  @Test
  void cancelledSaveDoesNotDelayTheRelease() throws Exception {
    try (var node = new FakeNode(this::delayWrites)) {
      var lease = node.client.lock(A);
      var saved = lease.saveAsync("text");
      hasWrite.get();
      var closed = lease.closeAsync();
      saved.cancel(false);
      closed.get();
      writesFlow.complete(null);
    }
  }

  @Test
  void endOfTheSessionDuringTheLastWriteIsNoLoss() throws Exception {
    try (var node =
        new FakeNode(it -> it.isRenewal() && hasWrite.isDone() ? expired(it) : delayWrites(it))) {
      var lease = node.client.lock(A.withTtl(Duration.ofSeconds(1)));
      var closed = CompletableFuture.runAsync(() -> lease.saveAndClose("text"));
      while (lease.isValid()) {
        Thread.sleep(10);
      }
      writesFlow.complete(null);
      closed.get();
      assertThrows(IllegalStateException.class, () -> lease.interruptOnLoss(() -> {}));
      assertFalse(lease.lost().isDone());
    }
  }

  @Test
  void shedLockLeaseIsValidForLockAtMostFor() throws Exception {
    for (long seconds : List.of(1, 100, 101, 3_600, 86_400)) {
      try (var node = new FakeNode(Received::usualReply)) {
        var job =
            new LockConfiguration(Instant.now(), "a", Duration.ofSeconds(seconds), Duration.ZERO);
        new LockringLockProvider(node.client, "").lock(job).orElseThrow().unlock();
        var hold = node.requests.getFirst().body().get("max_hold_ms");
        long valid = new Response(200, new JsonObject(), 0, 0).localDeadline(hold);
        assertEquals(SECONDS.toMillis(seconds), valid / 1_000_000);
      }
    }
  }

  private Reply delayWrites(Received request) {
    if (request.method().equals("PUT") || request.body().has("checkpoint")) {
      hasWrite.complete(null);
      writesFlow.join();
    } else if (request.isRenewal()) {
      renewals.release();
    }
    return request.usualReply();
  }

  private static Reply expired(Received renewal) {
    var session = renewal.body().getAsJsonArray("sessions").get(0);
    return Reply.of(200, "{sessions: [{session: " + session + ", cause: expired}], omitted: 0}");
  }
}
