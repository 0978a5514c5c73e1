import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RedissonClient;
import org.redisson.config.Config;

/**
 * Uses Redisson with its default timeouts; see {@code tests/support/libraries/mod.rs}.
 *
 * <p>Arguments: {@code loads} or {@code waiters}, how many threads may send a request at a time,
 * ports of all nodes.
 */
public class Redissons {
  static final ExecutorService THREADS = Executors.newCachedThreadPool();
  static final List<Future<?>> RUNNING = new ArrayList<>();
  static RedissonClient client;
  static Semaphore sending;

  public static void main(String[] words) {
    var config = new Config();
    var nodes = config.useSentinelServers().setMasterName("lockring");
    // By default, only 250 threads can wait for fair locks.
    nodes.setSubscriptionsPerConnection(20);
    for (int at = 2; at < words.length; at++) {
      nodes.addSentinelAddress("redis://127.0.0.1:" + words[at]);
    }
    client = Redisson.create(config);
    sending = new Semaphore(Integer.parseInt(words[1]));
    try {
      if (words[0].equals("loads")) loads(); else waiters();
    } catch (Throwable error) {
      error.printStackTrace();
      System.exit(1);
    }
    System.exit(0);
  }

  static void check(boolean isTrue, String what) {
    if (!isTrue) throw new AssertionError(what);
  }

  static void start(Callable<?> work) {
    RUNNING.add(THREADS.submit(work));
  }

  static void send(Runnable request) throws Exception {
    sending.acquire();
    try {
      request.run();
    } finally {
      sending.release();
    }
  }

  /** Holds many locks for longer than they would live without the watchdog. */
  static void loads() throws Exception {
    List<String> names = new ArrayList<>(List.of("shared"));
    CountDownLatch held = new CountDownLatch(1000), done = new CountDownLatch(1);
    for (int nth = 0; nth < 1000; nth++) {
      names.add("own/" + nth);
      RLock own = client.getReadWriteLock("own/" + nth).readLock();
      RLock shared = client.getReadWriteLock("shared").readLock();
      start(() -> {
        try {
          send(own::lock);
          send(shared::lock);
        } finally {
          held.countDown();
        }
        done.await();
        send(shared::unlock);
        send(own::unlock);
        return null;
      });
    }
    held.await();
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
    for (String name : names) {
      check(!client.getReadWriteLock(name).writeLock().tryLock(), "a writer got " + name);
    }
    check(order.isEmpty(), "a waiter got the fair lock");
    fair.unlock();
    named.unlock();
    done.countDown();
    for (var thread : RUNNING) thread.get();
    for (int nth = 0; nth < 500; nth++) check(order.get(nth) == nth, "the order of the queue");
    for (String name : names) {
      check(client.getReadWriteLock(name).writeLock().tryLock(), name + " is still held");
    }
  }

  /** Waits for three permits and a latch. Another latch was open before, and must stay closed. */
  static void waiters() throws Exception {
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
