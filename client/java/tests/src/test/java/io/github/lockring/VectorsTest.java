package io.github.lockring;

import static java.util.Map.entry;
import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;
import static org.junit.jupiter.api.DynamicTest.dynamicTest;

import com.google.gson.Gson;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.gson.JsonPrimitive;
import io.github.lockring.FakeNode.Received;
import io.github.lockring.FakeNode.Reply;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Map;
import java.util.Objects;
import java.util.concurrent.Callable;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;
import org.junit.jupiter.api.DynamicTest;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.TestFactory;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.function.ThrowingConsumer;
import org.junit.jupiter.api.io.TempDir;

/** Checks the tables in {@code tests/vectors/clients.json}, which all clients share. */
class VectorsTest {
  private static final Gson GSON = new Gson();

  @Test
  void constants() throws IOException {
    Map<String, ?> actual =
        Map.ofEntries(
            entry("default_endpoints", Endpoints.DEFAULT),
            entry("default_ttl_ms", LockringClient.Builder.DEFAULT_TTL.toMillis()),
            entry("call_timeout_ms", millis(Call.RETRY_TIMEOUT)),
            // Each acquire request gets a second more, in which a node confirms that it is queued.
            entry("attempt_timeout_ms", millis(Node.TIMEOUT)),
            entry("close_timeout_ms", millis(Sessions.CLOSE_TIMEOUT)),
            entry("health_check_interval_ms", millis(Node.PROBE_INTERVAL)),
            entry("health_check_timeout_ms", millis(Node.TIMEOUT)),
            // An observer replaces its stream after this time, whether or not it was silent.
            entry("stream_silence_ms", millis(LeaderObserver.READ_INTERVAL)),
            entry("renewal_due_divisor", Renewer.DUE_DIVISOR),
            entry("renewal_joins_divisor", Renewer.JOINS_DIVISOR),
            entry("renewal_timeout_divisor", Renewer.TIMEOUT_DIVISOR),
            entry("sessions_per_renewal_max", Renewer.REQUEST_BYTES_MAX / Renewer.SESSION_BYTES),
            entry("hedges_max", Renewer.HEDGES_MAX),
            entry("open_hedges_max", Renewer.OPEN_HEDGES_MAX),
            entry("hedge_interval_ms", millis(Renewer.HEDGE_INTERVAL)),
            entry("unbatched_writes_max", Batcher.UNBATCHED_MAX),
            entry("batches_max", Batcher.BATCHES_MAX),
            entry("batches_with_extra_max", Batcher.WITH_EXTRA_MAX),
            entry("extra_batch_delay_ms", millis(Batcher.EXTRA_DELAY)),
            entry("hold_refresh_divisor", Acquisition.HOLD_REFRESH_DIVISOR),
            entry("checkpoint_bytes_max", Checkpoint.TEXT_BYTES_MAX));
    assertEquals(table("constants"), GSON.toJsonTree(actual));
  }

  @TestFactory
  Stream<DynamicTest> endpoints() throws IOException {
    return eachRow(
        "endpoints",
        row -> {
          String text = row.get("text").getAsString();
          var inCode = LockringClient.builder().endpoints(text);
          var fromEnv = LockringClient.builder().env(Map.of("LOCKRING_ENDPOINTS", text));
          for (var builder : new LockringClient.Builder[] {inCode, fromEnv}) {
            if (row.has("token")) {
              builder.token("token");
            }
            if (row.has("tls")) {
              builder.sslContext(SSLContext.getDefault());
            }
            assertResult(row, "urls", builder::urls);
          }
        });
  }

  @TestFactory
  Stream<DynamicTest> tokens(@TempDir Path folder) throws IOException {
    return eachRow(
        "tokens",
        row -> {
          String text = row.get("text").getAsString();
          var file = Files.writeString(folder.resolve("token"), text);
          assertResult(row, "token", () -> Token.of(text).get());
          assertResult(row, "token", () -> Token.inFile(file).get());
        });
  }

  @TestFactory
  Stream<DynamicTest> durations() throws IOException {
    return eachRow(
        "durations",
        row -> {
          String setting = row.get("setting").getAsString();
          String field = setting.equals("period") ? "once_per_ms" : setting + "_ms";
          long nanos = row.get("ms").getAsBigDecimal().movePointRight(6).longValueExact();
          try (var node = new FakeNode(Received::usualReply)) {
            Executable call = () -> use(node.client, setting, Duration.ofNanos(nanos));
            if (row.has("sent_ms")) {
              call.execute();
            } else {
              assertThrows(IllegalArgumentException.class, call);
            }
            var sent =
                node.requests.stream()
                    .map(Received::body)
                    .flatMap(body -> Stream.of(body, body.getAsJsonObject("open")))
                    .filter(Objects::nonNull)
                    .map(object -> object.get(field))
                    .filter(Objects::nonNull);
            assertEquals(row.get("sent_ms"), sent.findFirst().orElse(null));
          }
        });
  }

  @TestFactory
  Stream<DynamicTest> deadlines() throws IOException {
    return eachRow(
        "deadlines",
        row -> {
          long sent = Clock.now();
          long deadline = new Response(200, row, 0, sent).localDeadline(row.get("reported_ms"));
          assertEquals(MILLISECONDS.toNanos(row.get("valid_ms").getAsLong()), deadline - sent);
        });
  }

  @TestFactory
  Stream<DynamicTest> closes() throws IOException {
    return eachRow(
        "closes",
        row -> {
          var reply = new Reply(row.get("status").getAsInt(), row.getAsJsonObject("body"));
          try (var node =
              new FakeNode(it -> it.method().equals("DELETE") ? reply : it.usualReply())) {
            var lease = node.client.lock("a");
            if (row.get("result").getAsString().equals("released")) {
              lease.close();
            } else {
              assertThrows(LockLostException.class, lease::close);
            }
          }
        });
  }

  private static void use(LockringClient client, String setting, Duration duration)
      throws InterruptedException {
    var request = LockRequest.of("a");
    switch (setting) {
      case "ttl" -> client.lock(request.withTtl(duration)).close();
      case "lock_delay" -> client.lock(request.withLockDelay(duration)).close();
      case "max_hold" -> client.lock(request.withMaxHold(duration)).close();
      case "period" -> client.lock(request).complete(duration);
      default -> throw new AssertionError("unknown setting " + setting);
    }
  }

  private static void assertResult(JsonObject row, String field, Callable<?> call)
      throws Exception {
    if (row.has("error")) {
      String message = assertThrows(IllegalArgumentException.class, call::call).getMessage();
      assertTrue(message.contains(row.get("error").getAsString()), message);
      assertFalse(row.has("secret") && message.contains(row.get("secret").getAsString()), message);
    } else {
      assertEquals(row.get(field), GSON.toJsonTree(call.call()));
    }
  }

  private static Stream<DynamicTest> eachRow(String name, ThrowingConsumer<JsonObject> check)
      throws IOException {
    var java = new JsonPrimitive("java");
    return table(name).getAsJsonArray().asList().stream()
        .map(JsonElement::getAsJsonObject)
        .filter(row -> !row.has("except") || !row.getAsJsonArray("except").contains(java))
        .map(row -> dynamicTest(row.toString(), () -> check.accept(row)));
  }

  private static JsonElement table(String name) throws IOException {
    String text = Files.readString(Path.of("../../../tests/vectors/clients.json"));
    return JsonParser.parseString(text).getAsJsonObject().get(name);
  }

  private static long millis(long nanos) {
    return NANOSECONDS.toMillis(nanos);
  }
}
