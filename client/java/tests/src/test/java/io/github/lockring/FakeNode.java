package io.github.lockring;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.sun.net.httpserver.HttpExchange;
import com.sun.net.httpserver.HttpServer;
import java.io.IOException;
import java.net.InetSocketAddress;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.Executors;
import java.util.function.Function;

/** A server that responds like a node, and its client. It grants each lock with the token 7. */
final class FakeNode implements AutoCloseable {
  record Received(String method, String path, String key, JsonObject body) {
    boolean isAcquire() {
      return path.endsWith("/acquire");
    }

    boolean isRenewal() {
      return path.endsWith("/renew");
    }

    Reply usualReply() {
      if (isAcquire()) {
        return Reply.of(200, "{lock: a, fence: 7, opened: {expires_in_ms: 3600000}}");
      }
      int renewed = isRenewal() ? body.getAsJsonArray("sessions").size() : 0;
      return Reply.of(200, "{sessions: [], omitted: " + renewed + "}");
    }
  }

  record Reply(int status, JsonObject body) {
    static Reply of(int status, String body) {
      return new Reply(status, JsonParser.parseString(body).getAsJsonObject());
    }
  }

  final List<Received> requests = new CopyOnWriteArrayList<>();
  final LockringClient client;
  private final HttpServer server = HttpServer.create(new InetSocketAddress("127.0.0.1", 0), 0);

  FakeNode(Function<Received, Reply> handler) throws IOException {
    server.setExecutor(Executors.newCachedThreadPool(Threads.named("fake")));
    server.createContext("/", exchange -> respond(exchange, handler));
    server.start();
    String endpoint = "127.0.0.1:" + server.getAddress().getPort();
    client = LockringClient.builder().endpoints(endpoint).ttl(Duration.ofHours(1)).build();
  }

  private void respond(HttpExchange exchange, Function<Received, Reply> handler)
      throws IOException {
    try (exchange) {
      byte[] content = exchange.getRequestBody().readAllBytes();
      var body = JsonParser.parseString(new String(content, UTF_8));
      var request =
          new Received(
              exchange.getRequestMethod(),
              exchange.getRequestURI().getPath(),
              exchange.getRequestHeaders().getFirst("Idempotency-Key"),
              body.isJsonObject() ? body.getAsJsonObject() : new JsonObject());
      requests.add(request);
      var reply = handler.apply(request);
      exchange.getResponseHeaders().add("Lockring-Cluster", "0123456789abcdef-1");
      exchange.sendResponseHeaders(reply.status(), 0);
      exchange.getResponseBody().write(reply.body().toString().getBytes(UTF_8));
    }
  }

  @Override
  public void close() {
    client.close();
    server.stop(0);
  }
}
