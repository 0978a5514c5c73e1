package io.github.lockring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.MILLISECONDS;

import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicBoolean;

/**
 * Renews sessions in batches, using dedicated connections and threads.
 *
 * <p>There is no retry loop: a session that was not renewed becomes due again at a later tick of
 * {@link Sessions}.
 *
 * <p>Requests are hedged: if a response is late, copies of the request follow in quick succession,
 * each on a new connection. The first request stays open, because a late response still extends the
 * local deadline.
 */
final class Renewer {
  // The fractions of the TTL after which a session is due, after which it joins the renewal of
  // another session, and after which an attempt times out.
  static final int DUE_DIVISOR = 3;
  static final int JOINS_DIVISOR = 6;
  static final int TIMEOUT_DIVISOR = 6;

  // The size limit of a request, and the bytes that a session counts in addition to its check. The
  // latter is high enough that a request also stays within the limit of 8,192 sessions.
  static final int REQUEST_BYTES_MAX = 1024 * 1024;
  static final int SESSION_BYTES = 128;

  // The maximum number of hedged requests for one late request. An attempt sends at most one for
  // each HEDGE_INTERVAL in its timeout, and with multiple endpoints, one to each of the others.
  static final int HEDGES_MAX = 8;
  static final long HEDGE_INTERVAL = MILLISECONDS.toNanos(100);

  /**
   * A hedged request cancels the one that was sent this many earlier. Each needs a TLS handshake,
   * and a node that resumes after a stall skips those of closed connections.
   */
  static final int OPEN_HEDGES_MAX = 3;

  /** A request stays open for a late response for this many times the timeout of its attempt. */
  private static final int LATE_RESPONSE_FACTOR = 6;

  /** A retry starts at least {@code timeout / BACKOFF_DIVISOR} after the failed attempt began. */
  private static final int BACKOFF_DIVISOR = 10;

  private final Cluster cluster;
  private final AtomicBoolean isFailing = new AtomicBoolean();

  /**
   * Whether the latest response arrived in time, and no request has been late since. Only then is
   * an attempt hedged, so that a cluster that is merely slow gets no additional load.
   */
  private volatile boolean isPrompt = true;

  Renewer(Cluster cluster) {
    this.cluster = cluster;
  }

  /**
   * Sends a renewal if any session has used a third of its TTL. The renewal also includes the
   * sessions that have used at least a sixth of their TTL.
   */
  void renewDue(Collection<Session> sessions) {
    long now = Clock.now();
    var ready =
        sessions.stream()
            .filter(session -> session.nextRenewal <= now)
            .filter(session -> session.age(now) >= session.ttl / JOINS_DIVISOR)
            .filter(Session::needsRenewal)
            .toList();
    if (ready.stream().anyMatch(session -> session.age(now) >= session.ttl / DUE_DIVISOR)) {
      batches(ready).forEach(batch -> new Attempt(batch).start());
    }
  }

  /** Splits the sessions into groups that each fit into one request. */
  private static List<List<Session>> batches(List<Session> sessions) {
    var groups = new ArrayList<List<Session>>();
    int first = 0;
    int total = 0;
    for (int i = 0; i < sessions.size(); i++) {
      int size = SESSION_BYTES + sessions.get(i).leaseCheck().toString().getBytes(UTF_8).length;
      if (total + size > REQUEST_BYTES_MAX) {
        groups.add(sessions.subList(first, i));
        first = i;
        total = 0;
      }
      total += size;
    }
    groups.add(sessions.subList(first, sessions.size()));
    return groups;
  }

  /** One request and its hedged copies. The first successful response cancels the others. */
  private final class Attempt {
    private final List<Session> sessions;
    private final Request request;
    private final long timeout;
    private final int hedges;
    private final Node node = cluster.pick();
    private final long started = Clock.now();
    private final CompletableFuture<Void> succeeded = new CompletableFuture<>();

    /** The first request, and then its copies. */
    private final List<CompletableFuture<?>> exchanges = new ArrayList<>();

    Attempt(List<Session> sessions) {
      this.sessions = sessions;
      request = request(sessions);
      timeout =
          sessions.stream()
              .mapToLong(session -> session.ttl / TIMEOUT_DIVISOR)
              .reduce(Node.TIMEOUT, Math::min);
      int others = cluster.nodes.size() - 1;
      int hedgesMax = others == 0 ? HEDGES_MAX : Math.min(others, HEDGES_MAX);
      hedges = isPrompt ? (int) Math.min(hedgesMax, timeout / HEDGE_INTERVAL) : 0;
    }

    void start() {
      // Block other renewals of these sessions until well after the hedged requests, which take up
      // to another timeout. The end of the attempt sets the real time of the next renewal.
      renewAgainAt(started + 3 * timeout);

      // The timer fails only a copy of the future, so a late response is still applied.
      var first = send(node).copy();
      var late = new TimeoutException("timed out waiting for a response");
      Threads.unlessDone(first, timeout, () -> first.completeExceptionally(late));
      first.whenComplete(
          (done, error) -> {
            if (error == null) {
              renewAgainAt(started + timeout);
              return;
            }
            cluster.avoid(node, Futures.cause(error));
            if (error == late) {
              isPrompt = false;
              hedge(1, late);
            } else {
              fail(Futures.cause(error));
            }
          });
    }

    private void hedge(int nth, TimeoutException late) {
      if (succeeded.isDone() || sessions.stream().noneMatch(Session::needsRenewal)) {
        renewAgainAt(started + timeout);
      } else if (nth > hedges) {
        fail(late);
      } else {
        if (nth > OPEN_HEDGES_MAX) {
          exchanges.get(nth - OPEN_HEDGES_MAX).cancel(false);
        }
        send(cluster.nodes.get((cluster.nodes.indexOf(node) + nth) % cluster.nodes.size()));
        long interval = timeout / hedges;
        long jittered = ThreadLocalRandom.current().nextLong(interval / 2, interval);
        Threads.after(jittered, () -> hedge(nth + 1, late));
      }
    }

    private CompletableFuture<Void> send(Node to) {
      long sent = Clock.now();
      var exchange = to.renewals.send(cluster.prepare(to, request), LATE_RESPONSE_FACTOR * timeout);
      exchanges.add(exchange);
      succeeded.thenRun(() -> exchange.cancel(false));
      return exchange.thenAccept(
          raw -> {
            apply(cluster.read(raw, sent), sessions);
            isPrompt = Clock.now() - sent < timeout;
            succeeded.complete(null);
          });
    }

    private void fail(Throwable error) {
      warn(node.url + ": " + error);
      // Retry soon, but not immediately, which could cause a busy loop.
      renewAgainAt(started + timeout / BACKOFF_DIVISOR);
    }

    private void renewAgainAt(long time) {
      sessions.forEach(session -> session.nextRenewal = time);
    }
  }

  private static Request request(List<Session> sessions) {
    var ids = new JsonArray();
    var checks = new JsonArray();
    for (var session : sessions) {
      ids.add(session.id);
      checks.add(session.leaseCheck());
    }
    var body = new JsonObject();
    body.add("sessions", ids);
    body.add("checks", checks);
    body.addProperty("brief", true);
    return new Request("POST", "/v1/sessions/renew", body.toString(), null);
  }

  private void apply(Response response, List<Session> sessions) {
    var listed = new HashMap<String, JsonObject>();
    for (var result : response.body().getAsJsonArray("sessions")) {
      listed.put(result.getAsJsonObject().get("session").getAsString(), result.getAsJsonObject());
    }
    if (listed.size() + response.body().get("omitted").getAsInt() != sessions.size()) {
      throw new UnavailableException("the response does not account for all sessions");
    }

    boolean hasErrors = false;
    for (var session : sessions) {
      var result = listed.get(session.id);
      if (result == null) {
        result = new JsonObject();
        result.addProperty("expires_in_ms", LockRequest.millis(session.settings.ttl()));
      }
      String error = Response.textOrEmpty(result, "error");
      if (error.isEmpty()) {
        session.renewed(response, result);
      } else {
        hasErrors = true;
        warn(error);
      }
    }
    isFailing.set(hasErrors);
  }

  private void warn(String reason) {
    if (!isFailing.getAndSet(true)) {
      Threads.warn("session renewal failed, retrying: " + reason);
    }
  }
}
