package io.github.lockring;

import static java.util.concurrent.TimeUnit.SECONDS;

import java.net.URI;
import java.net.http.HttpRequest;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;

/** One endpoint, with separate connection pools for ordinary requests and for renewals. */
final class Node {
  /** The timeout for one attempt of a request that does not wait for a lock. */
  static final long TIMEOUT = SECONDS.toNanos(3);

  static final long PROBE_INTERVAL = SECONDS.toNanos(1);

  final String url;
  final Connections requests;
  final Connections renewals;
  private CompletableFuture<?> probe;
  private long probeStarted;

  Node(String url, Supplier<SSLContext> tls) {
    this.url = url;
    requests = new Connections(tls, Threads.REQUESTS);
    renewals = new Connections(tls, Threads.RENEWALS);
  }

  /**
   * Probes this node every second while a request is waiting for a lock, and fails the request if a
   * probe fails. Otherwise, a paused node could hide a grant until the request's long timeout.
   */
  void watch(CompletableFuture<?> response) {
    Threads.unlessDone(response, PROBE_INTERVAL, () -> probeOnce(response));
  }

  void dropIdleConnections() {
    requests.dropIdle();
    renewals.dropIdle();
  }

  void close() {
    requests.close();
    renewals.close();
  }

  private void probeOnce(CompletableFuture<?> response) {
    probe()
        .whenComplete(
            (health, error) -> {
              if (error == null) {
                watch(response);
              } else {
                response.completeExceptionally(error);
              }
            });
  }

  /** Returns the latest {@code /healthz} probe, or starts one if due. Waiting requests share it. */
  private synchronized CompletableFuture<?> probe() {
    if (probe == null || (probe.isDone() && Clock.now() - probeStarted >= PROBE_INTERVAL)) {
      probeStarted = Clock.now();
      probe = requests.send(HttpRequest.newBuilder(URI.create(url + "/healthz")).build(), TIMEOUT);
    }
    return probe;
  }
}
