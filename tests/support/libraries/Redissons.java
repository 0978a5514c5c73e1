import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.io.File;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/**
 * Runs scenarios with Redisson; see {@code tests/support/libraries/mod.rs}.
 *
 * <p>Arguments: the scenario, and the ports of all nodes.
 */
public class Redissons {
  static final ExecutorService THREADS = Executors.newCachedThreadPool();
  static final List<Future<?>> RUNNING = new ArrayList<>();
  static List<String> ports;

  public static void main(String[] words) {
    ports = List.of(words).subList(1, words.length);
    try {
      switch (words[0]) {
        case "queue" -> queue(atLeader(new Config(), "redis"));
        case "waiters" -> waiters(atLeader(new Config(), "redis"));
        case "tls" -> tls("worker");
        case "watchdog-sentinel" -> watchdog(port -> atLeader(new Config(), "redis"));
        // Uses the settings that docs/guides/redis-libraries.md gives for a load balancer.
        case "watchdog-balanced" -> watchdog(port -> at(port, 1, 10_000));
        case "watchdog-defaults" -> watchdog(port -> at(port, 100, 3_000));
        default -> throw new IllegalArgumentException(words[0]);
      }
    } catch (Throwable error) {
      error.printStackTrace();
      System.exit(1);
    }
    System.exit(0);
  }

  static RedissonClient atLeader(Config config, String scheme) {
    var nodes = config.useSentinelServers().setMasterName("lockring");
    // By default, only 250 threads can wait for fair locks.
    nodes.setSubscriptionsPerConnection(20);
    for (String port : ports) nodes.addSentinelAddress(scheme + "://127.0.0.1:" + port);
    return Redisson.create(config);
  }

  static RedissonClient at(String port, int renewedTogether, int timeoutMs) {
    var config = new Config().setLockWatchdogBatchSize(renewedTogether);
    config.useSingleServer().setAddress("redis://127.0.0.1:" + port).setTimeout(timeoutMs);
    return Redisson.create(config);
  }

  static void check(boolean isTrue, String what) {
    if (!isTrue) throw new AssertionError(what);
  }

  static void start(Callable<?> work) {
    RUNNING.add(THREADS.submit(work));
  }

  static void tls(String token) throws Exception {
    var config = new Config();
    config.setPassword(token)
        .setSslTruststore(new File("ca.p12").toURI().toURL()).setSslTruststorePassword("changeit");
    RLock lock = atLeader(config, "rediss").getLock("team-a/job");
    lock.lock();
    lock.unlock();
  }

  /** Alternates between plain and fair locks. */
  static RLock lock(RedissonClient client, String prefix, int nth) {
    return nth % 2 == 0 ? client.getLock(prefix + nth) : client.getFairLock(prefix + nth);
  }

  /**
   * One client per node holds 100 locks for two minutes. Meanwhile, all clients compete for other
   * locks at half of their peak rate. The watchdog also renews any contended lock that is held at
   * the time of a renewal.
   */
  static void watchdog(Function<String, RedissonClient> connect) throws Exception {
    List<RLock> held = new ArrayList<>();
    AtomicLong pairs = new AtomicLong(), everyMs = new AtomicLong();
    for (String port : ports) {
      var client = connect.apply(port);
      for (int nth = 0; nth < 100; nth++) held.add(lock(client, port + "/", nth));
      for (int nth = 0; nth < 24; nth++) start(() -> {
        for (var random = ThreadLocalRandom.current(); ; pairs.incrementAndGet()) {
          long next = System.currentTimeMillis() + random.nextLong(2 * everyMs.get() + 1);
          RLock lock = lock(client, "busy/", random.nextInt(40));
          lock.lock();
          Thread.sleep(10);
          lock.unlock();
          MILLISECONDS.sleep(next - System.currentTimeMillis());
        }
      });
    }

    Thread.sleep(10_000);
    pairs.set(0);
    Thread.sleep(5_000);
    long peak = pairs.get() / 5, leastMs = 20_000;
    everyMs.set(2_000L * RUNNING.size() / peak);

    held.forEach(RLock::lock);
    pairs.set(0);
    for (long end = System.currentTimeMillis() + 120_000; System.currentTimeMillis() < end; ) {
      RLock lock = held.get(ThreadLocalRandom.current().nextInt(held.size()));
      leastMs = Math.min(leastMs, lock.remainTimeToLive());
      Thread.sleep(10);
    }

    // A renewal is due when 20 s of the TTL remain.
    System.out.printf("%d of %d pairs a second; the latest renewal was %d ms late%n",
        pairs.get() / 120, peak, 20_000 - leastMs);

    // Unlocking throws an exception if the lock was lost.
    held.forEach(RLock::unlock);
    for (var thread : RUNNING) if (thread.isDone()) thread.get();
  }

  /** Holds a fair lock with 500 waiters for longer than its TTL, so the watchdog must renew it. */
  static void queue(RedissonClient client) throws Exception {
    RLock fair = client.getFairLock("fair"), named = client.getLock("n".repeat(1000));
    fair.lock();
    named.lock();
    List<Integer> order = new ArrayList<>();
    for (int nth = 0; nth < 500; nth++) {
      int place = nth;
      start(() -> {
        fair.lock();
        order.add(place);
        fair.unlock();
        return null;
      });
      while (client.getList("redisson_lock_queue:{fair}").size() <= nth) Thread.sleep(1);
    }
    MILLISECONDS.sleep(client.getConfig().getLockWatchdogTimeout() + 2000);
    check(order.isEmpty(), "a waiter got the fair lock");
    fair.unlock();
    named.unlock();
    for (var thread : RUNNING) thread.get();
    for (int nth = 0; nth < 500; nth++) check(order.get(nth) == nth, "the order of the queue");
  }

  /**
   * Waits for three permits and a latch. A second latch was opened and reset earlier, and must
   * remain closed.
   */
  static void waiters(RedissonClient client) throws Exception {
    var semaphore = client.getSemaphore("permits");
    var opens = client.getCountDownLatch("opens");
    var closed = client.getCountDownLatch("closed");
    opens.trySetCount(1);
    closed.trySetCount(1);
    closed.countDown();
    closed.trySetCount(1);
    for (int nth = 0; nth < 3; nth++) start(() -> { semaphore.acquire(); return null; });
    start(() -> { opens.await(); return null; });
    var stays = THREADS.submit(() -> { closed.await(); return null; });
    Thread.sleep(1000);
    System.out.println("waiting");
    for (var thread : RUNNING) thread.get();
    Thread.sleep(1000);
    check(!stays.isDone(), "the latch has opened");
  }
}
