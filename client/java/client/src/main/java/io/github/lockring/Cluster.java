package io.github.lockring;

import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.gson.JsonParser;
import java.net.ConnectException;
import java.net.URI;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.regex.Pattern;

/** Chooses the node for the next request, and checks that all responses come from one cluster. */
final class Cluster {
  /** How long after a node's failure the client ignores headers that name it as the Raft leader. */
  private static final long AVOID_TIME = SECONDS.toNanos(10);

  /** The {@code Lockring-Cluster} header: the cluster ID and the generation. */
  private static final Pattern IDENTITY = Pattern.compile("(\\p{XDigit}+)-(\\d{1,18})");

  final List<Node> nodes;
  final Batcher batcher = new Batcher(this);
  // Limits the requests that wait in lock queues, each of which occupies a connection.
  final Limiter waitLimiter = new Limiter(256);

  private final Token token;
  private final Map<Node, Long> avoidedUntil = new HashMap<>();
  private final AtomicBoolean hasWarned = new AtomicBoolean();
  private Node preferred;
  private String id;
  private long generation;
  private volatile boolean isClosed;
  private volatile boolean isDisconnected;

  /** Creates the cluster state. {@code token} is null if no access token is configured. */
  Cluster(List<Node> nodes, Token token) {
    this.nodes = nodes;
    this.token = token;
    preferred = nodes.get(0);
  }

  synchronized Node pick() {
    return preferred;
  }

  /** Records that a node has failed, so that subsequent requests start at another node. */
  void avoid(Node node, Throwable error) {
    // After a transport error, replace the HttpClient and its connections. A load balancer that has
    // silently dropped one connection has dropped the idle ones too, and an HttpClient whose
    // selector thread has died fails every request. A refused connection indicates neither problem.
    boolean isBroken = !(error instanceof LockringException || error instanceof ConnectException);
    // Also reconnect if the node cannot serve: behind a load balancer, only a new connection can
    // reach a different node.
    if (isBroken || RefusedException.hasCode(error, "unready", "indeterminate")) {
      node.dropIdleConnections();
    }
    synchronized (this) {
      avoidedUntil.put(node, Clock.now() + AVOID_TIME);
      if (preferred == node) {
        preferred = nodes.get((nodes.indexOf(node) + 1) % nodes.size());
      }
    }
  }

  HttpRequest prepare(Node node, Request request) {
    return prepare(node, request, "respond-async");
  }

  /** {@code preference} is the {@code Prefer} header of an acquire request. */
  HttpRequest prepare(Node node, Request request, String preference) {
    var http = HttpRequest.newBuilder(URI.create(node.url + request.path()));
    if (token != null) {
      http.header("Authorization", "Bearer " + token.get());
    }
    if (request.idempotencyKey() != null) {
      http.header("Idempotency-Key", request.idempotencyKey());
    }
    if (request.isAcquire()) {
      http.header("Prefer", preference);
    }
    if (request.body() == null) {
      return http.method(request.method(), BodyPublishers.noBody()).build();
    }
    http.header("Content-Type", "application/json");
    return http.method(request.method(), BodyPublishers.ofString(request.body())).build();
  }

  /**
   * Parses a response. Throws unless it reports success and comes from the cluster that this client
   * has been using.
   */
  Response read(Connections.RawResponse response, long sent) {
    var headers = response.headers();
    var identity = IDENTITY.matcher(headers.firstValue("Lockring-Cluster").orElse(""));
    if (!identity.matches()) {
      String message =
          "the response (status " + response.status() + ") is not from a lockring node";
      // Quote a short body in the error. For example, a TLS port responds to plain HTTP with a
      // one-line explanation.
      String line = response.body().strip();
      boolean isShortLine = line.matches("[ -~]{1,200}");
      throw new UnavailableException(isShortLine ? message + ": " + line : message);
    }

    checkIdentity(identity.group(1), Long.parseLong(identity.group(2)));
    headers.firstValue("Lockring-Leader").ifPresent(this::preferLeader);

    var body = JsonParser.parseString(response.body()).getAsJsonObject();
    if (response.status() >= 300) {
      throw new RefusedException(body);
    }
    long revision = headers.firstValueAsLong("Lockring-Revision").orElse(0);
    return new Response(response.status(), body, revision, sent);
  }

  synchronized boolean hasEverResponded() {
    return id != null;
  }

  /** Records that a call has received a final response, which shows that the cluster is up. */
  void served() {
    hasWarned.set(false);
  }

  void warnOncePerOutage(String message) {
    if (!hasWarned.getAndSet(true)) {
      Threads.warn(message);
    }
  }

  boolean isClosed() {
    return isClosed;
  }

  boolean isDisconnected() {
    return isDisconnected;
  }

  /** Makes all subsequent requests fail, except for releases and saves. */
  void close() {
    isClosed = true;
  }

  /** Makes all subsequent requests fail, and closes the connections. */
  void disconnect() {
    isDisconnected = true;
    nodes.forEach(Node::close);
  }

  private synchronized void checkIdentity(String id, long generation) {
    if (this.id != null && (!this.id.equals(id) || generation < this.generation)) {
      throw new OtherClusterException();
    }
    this.id = id;
    this.generation = generation;
  }

  /**
   * Sends subsequent requests to the Raft leader, but only if the leader is a configured endpoint.
   * Requests carry the access token, which must not be sent to any other address.
   */
  private synchronized void preferLeader(String leader) {
    for (var node : nodes) {
      if (node.url.equals(leader) && avoidedUntil.getOrDefault(node, 0L) <= Clock.now()) {
        preferred = node;
      }
    }
  }
}
