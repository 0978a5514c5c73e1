package io.github.lockring;

import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.github.lockring.junit.LockringNode;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

class ErrorsTest {
  @RegisterExtension static final LockringNode node = new LockringNode();

  @Test
  void badArgumentsAreNamed() {
    var a = LockRequest.of("a");
    assertRejects("between 1 and 128 locks, got 0", LockRequest::of);
    assertRejects("1 to 512 bytes", () -> LockRequest.of(""));
    assertRejects("UTF-8", () -> LockRequest.of("\ud83d"));
    assertRejects("TTL must be between PT0.5S", () -> a.withTtl(Duration.ofMillis(20)));
    assertRejects("got PT744H", () -> a.withMaxHold(Duration.ofDays(31)));
    assertRejects("total of 2, got 3", () -> a.withPermits(3, 2));
    assertRejects("listed twice", () -> LockRequest.of("gpus", "gpus").withPermits(1, 4));
    assertRejects("exactly one lock", () -> LockRequest.of("a", "b").withValue("v"));
    assertRejects("http[s]://HOST", () -> LockringClient.builder().endpoints("node:x").build());
    assertRejects(
        "no underscore", () -> LockringClient.builder().endpoints("http://node_1").build());
    assertRejects("visible ASCII", () -> LockringClient.builder().token("a\nb"));
    assertRejects("/absent", () -> LockringClient.builder().caFile(Path.of("/absent")));
    assertRejects("token file", () -> LockringClient.builder().tokenFile(Path.of("/absent")));
    assertRejects(
        "LOCKRING_KEY", () -> LockringClient.builder().env(Map.of("LOCKRING_CERT", "file")));
  }

  /** These calls share a test because each takes 10 s. */
  @Test
  void callsEndWhileTheClusterIsDown() throws Exception {
    var proxy = new Proxy(node.endpoint());
    var builder = LockringClient.builder().endpoints(proxy.endpoint()).ttl(Duration.ofHours(1));
    var holder = builder.build();
    var lease = holder.lock("a");
    var job = holder.lock("b");
    proxy.cut();
    var closed = lease.closeAsync();
    var completed = CompletableFuture.runAsync(() -> job.complete(Duration.ofHours(1)));
    try (var client = builder.build()) {
      var error = assertThrows(UnavailableException.class, () -> client.lock("a"));
      assertContains("check the endpoints", error.getMessage());
      assertContains(proxy.endpoint(), error.getMessage());
      assertContains("ErrorsTest", Arrays.toString(error.getStackTrace()));
    }
    closed.get();
    var failure = assertThrows(ExecutionException.class, completed::get);
    assertInstanceOf(UnavailableException.class, failure.getCause());
  }

  private static void assertRejects(String expected, Runnable call) {
    assertContains(expected, assertThrows(IllegalArgumentException.class, call::run).getMessage());
  }

  private static void assertContains(String expected, String text) {
    assertTrue(text.contains(expected), text);
  }
}
