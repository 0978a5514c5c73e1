package io.github.lockring;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.gson.JsonArray;
import com.google.gson.JsonParser;
import java.net.http.HttpResponse.BodyHandlers;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.Flow;

/**
 * Observes the leader of an election. An observer is not thread-safe. It holds no resources between
 * calls to {@link #next}, so it does not need to be closed.
 */
public final class LeaderObserver {
  /**
   * The interval at which the lock is polled if no event arrives. Because of this polling, a failed
   * event stream only delays the detection of a change.
   */
  static final long READ_INTERVAL = SECONDS.toNanos(4);

  /**
   * The leader of an election, which is the holder of the election's lock.
   *
   * @param owner the {@linkplain LockringClient.Builder#owner(String) owner label} of the
   *     leader's client
   * @param value the value that the leader has published, or an empty string
   * @param fence the fencing token of the leader's lease
   */
  public record Leader(String owner, String value, long fence) {}

  private final Cluster cluster;
  private final String election;
  private boolean isFirst = true;
  private Optional<Leader> last = Optional.empty();

  LeaderObserver(Cluster cluster, String election) {
    this.cluster = cluster;
    this.election = election;
  }

  /**
   * Returns the leader, or an empty {@code Optional} if there is no leader.
   *
   * <p>The first call returns the current leader. Each subsequent call blocks until the leader
   * changes, and keeps waiting during an outage. If leaders change in quick succession, some of
   * them can be skipped.
   *
   * @throws UnavailableException after 10 s, if no node has ever responded to this client
   */
  public Optional<Leader> next() throws InterruptedException {
    while (true) {
      var read = new Call(cluster, Request.get(Request.lockPath(election)), Clock.FOREVER);
      var response = Futures.await(read.start());
      var leader = leader(response.body().getAsJsonArray("holders"));
      if (isFirst || !leader.equals(last)) {
        isFirst = false;
        last = leader;
        return leader;
      }
      awaitEvent(response.revision());
    }
  }

  private static Optional<Leader> leader(JsonArray holders) {
    if (holders.isEmpty()) {
      return Optional.empty();
    }
    var holder = holders.get(0).getAsJsonObject();
    String value = Response.textOrEmpty(holder, "value");
    return Optional.of(
        new Leader(holder.get("owner").getAsString(), value, holder.get("fence").getAsLong()));
  }

  private void awaitEvent(long revision) throws InterruptedException {
    var node = cluster.pick();
    var request =
        Request.get("/v1/events?prefix=" + Request.encode(election) + "&after=" + revision);
    var events = new Events();
    var stream = new CompletableFuture<Void>();
    node.requests.sendAsync(
        cluster.prepare(node, request), BodyHandlers.fromLineSubscriber(events), stream);
    try {
      events.first.await(READ_INTERVAL, NANOSECONDS);
    } finally {
      stream.cancel(false);
    }
  }

  /**
   * Signals the first event for the election. Errors and the end of the stream are ignored, because
   * the lock is read again after {@link #READ_INTERVAL} in any case.
   */
  private final class Events implements Flow.Subscriber<String> {
    final CountDownLatch first = new CountDownLatch(1);

    @Override
    public void onSubscribe(Flow.Subscription subscription) {
      subscription.request(Long.MAX_VALUE);
    }

    @Override
    public void onNext(String line) {
      if (line.startsWith("data:")) {
        var event = JsonParser.parseString(line.substring("data:".length())).getAsJsonObject();
        if (Response.textOrEmpty(event, "lock").equals(election)) {
          first.countDown();
        }
      }
    }

    @Override
    public void onError(Throwable error) {}

    @Override
    public void onComplete() {}
  }
}
