import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.time.Duration;
import java.util.List;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.ThreadLocalRandom;
import java.util.concurrent.locks.Lock;
import org.redisson.Redisson;
import org.redisson.api.RLock;
import org.redisson.api.RScript;
import org.redisson.api.RateType;
import org.redisson.api.RedissonClient;
import org.redisson.client.codec.StringCodec;
import org.redisson.config.Config;
import org.redisson.config.ConstantDelay;
import org.springframework.data.redis.connection.RedisSentinelConfiguration;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.integration.redis.util.RedisLockRegistry;
import org.springframework.integration.redis.util.RedisLockRegistry.RedisLockType;

/**
 * Exercises a Java lock library; see {@code tests/support/libraries/mod.rs}.
 *
 * <p>Arguments: the library, the number of contenders (0 checks the features), and the ports of one
 * node or of all nodes.
 */
public class Clients {
  static final boolean IS_ALONE = System.getenv("ALONE") != null;
  static final long TTL_MS = IS_ALONE ? 3_600_000 : 5000;
  static String[] ports;

  public static void main(String[] words) throws Exception {
    int contenders = Integer.parseInt(words[1]);
    ports = java.util.Arrays.copyOfRange(words, 2, words.length);
    var library = words[0].equals("redisson") ? redisson() : spring();
    if (contenders == 0) {
      library.check();
      System.exit(0);
    }
    for (int nth = 0; nth < contenders; nth++) {
      String own = nth == 0 || IS_ALONE ? "own:" + words[0] + "-" + nth + "-" : null;
      new Thread(() -> contend(library, words[0], own)).start();
    }
  }

  interface Library {
    /** Returns a function that releases the lock, or null if the lock was not acquired. */
    Runnable take(String name) throws Exception;

    void check() throws Exception;
  }

  /**
   * Repeatedly acquires a private or a contended lock, and prints each interval during which it
   * definitely held the lock.
   */
  static void contend(Library library, String label, String own) {
    var random = ThreadLocalRandom.current();
    for (int turn = 0; ; turn++) {
      String name = own != null ? own + turn : random.nextBoolean() ? "mutex:lock" : "lock:lock";
      try {
        long asked = System.nanoTime();
        Runnable release = library.take(name);
        if (release == null) continue;
        long held = System.nanoTime();
        Thread.sleep(random.nextInt(20));
        long until = Math.min(System.nanoTime(), asked + MILLISECONDS.toNanos(TTL_MS));
        if (held < until) System.out.println(name + " " + held + " " + until + " " + label);
        release.run();
      } catch (Exception error) {
        try {
          Thread.sleep(10);
        } catch (InterruptedException interrupted) {
          return;
        }
      }
    }
  }

  static void works(String feature, Callable<Boolean> test) throws Exception {
    if (!test.call()) throw new AssertionError(feature);
    System.out.println(feature);
  }

  static void isRefused(Lock lock) {
    try {
      lock.lock();
    } catch (RuntimeException error) {
      if (error.toString().contains("lockring does not support")) return;
      throw error;
    }
    throw new AssertionError(lock + " was granted");
  }

  /** Returns whether another thread can acquire the lock only after it has been released. */
  static boolean excludes(Lock lock) throws Exception {
    lock.lock();
    var other = Executors.newSingleThreadExecutor();
    try {
      if (other.submit(() -> lock.tryLock()).get()) return false;
      var waits = other.submit(() -> lock.tryLock(10, SECONDS));
      Thread.sleep(100);
      if (waits.isDone()) return false;
      lock.unlock();
      boolean got = waits.get();
      other.submit(lock::unlock).get();
      return got;
    } finally {
      other.shutdown();
    }
  }

  static Library redisson() {
    var config = new Config();
    if (ports.length == 1) {
      config.setLockWatchdogBatchSize(1);
      config.useSingleServer().setAddress("redis://127.0.0.1:" + ports[0]);
    } else {
      var nodes = config.useSentinelServers().setMasterName("lockring")
          .setScanInterval(200)
          .setRetryDelay(new ConstantDelay(Duration.ofMillis(200))).setRetryAttempts(20);
      for (String port : ports) nodes.addSentinelAddress("redis://127.0.0.1:" + port);
    }
    RedissonClient client = Redisson.create(config);
    return new Library() {
      public Runnable take(String name) throws Exception {
        RLock lock = client.getLock(name);
        return lock.tryLock(1000, TTL_MS, MILLISECONDS) ? lock::unlock : null;
      }

      public void check() throws Exception {
        works("lock", () -> excludes(client.getLock("lock")));
        works("lock with `FENCE`", () -> {
          RLock lock = client.getLock("plain");
          lock.lock();
          Long fence = client.getScript(StringCodec.INSTANCE).eval(
              RScript.Mode.READ_WRITE, "return redis.call('fence', KEYS[1], 'ifeq', ARGV[1])",
              RScript.ReturnType.LONG, List.of(lock.getName()),
              client.getId() + ":" + Thread.currentThread().getId());
          lock.unlock();
          return fence > 0;
        });
        works("fair lock", () -> excludes(client.getFairLock("fair")));
        works("spin lock", () -> excludes(client.getSpinLock("spin")));
        isRefused(client.getReadWriteLock("read-write").readLock());
        isRefused(client.getReadWriteLock("read-write").writeLock());
        isRefused(client.getMultiLock("group", List.of("one", "two")));
        works("multi-lock", () -> excludes(
            client.getMultiLock(client.getLock("one"), client.getLock("two"))));
        works("fenced lock", () -> {
          var lock = client.getFencedLock("fenced");
          long first = lock.lockAndGetToken();
          lock.unlock();
          client.getKeys().delete("redisson_lock_token:{fenced}");
          long second = lock.lockAndGetToken();
          lock.unlock();
          return first < second;
        });
        works("semaphore", () -> {
          var semaphore = client.getSemaphore("semaphore");
          semaphore.trySetPermits(1);
          semaphore.acquire();
          boolean isFull = !semaphore.tryAcquire();
          semaphore.release();
          return isFull && semaphore.tryAcquire(1, Duration.ofSeconds(10));
        });
        works("semaphore with expiry", () -> {
          var semaphore = client.getPermitExpirableSemaphore("expiring");
          semaphore.trySetPermits(1);
          String permit = semaphore.acquire();
          boolean isFull = semaphore.tryAcquire() == null;
          semaphore.release(permit);
          return isFull && semaphore.tryAcquire(10, SECONDS) != null;
        });
        works("rate limiter", () -> {
          var limiter = client.getRateLimiter("rate");
          limiter.trySetRate(RateType.OVERALL, 2, Duration.ofHours(1));
          return limiter.tryAcquire(2) && !limiter.tryAcquire();
        });
        works("latch", () -> {
          var latch = client.getCountDownLatch("latch");
          latch.trySetCount(1);
          var other = Executors.newSingleThreadExecutor();
          var opened = other.submit(() -> latch.await(10, SECONDS));
          latch.countDown();
          other.shutdown();
          return opened.get();
        });
      }
    };
  }

  static Library spring() {
    var nodes = new RedisSentinelConfiguration().master("lockring");
    for (String port : ports) nodes.sentinel("127.0.0.1", Integer.parseInt(port));
    var connections = ports.length == 1
        ? new LettuceConnectionFactory("127.0.0.1", Integer.parseInt(ports[0]))
        : new LettuceConnectionFactory(nodes);
    connections.afterPropertiesSet();
    connections.start();
    var spinning = new RedisLockRegistry(connections, "spin", TTL_MS);
    var waiting = new RedisLockRegistry(connections, "wait", TTL_MS);
    waiting.setRedisLockType(RedisLockType.PUB_SUB_LOCK);
    return new Library() {
      public Runnable take(String name) throws Exception {
        // The registry prefixes the lock name with its own name and a colon.
        int colon = name.indexOf(':');
        var registry = new RedisLockRegistry(connections, name.substring(0, colon), TTL_MS);
        Lock lock = registry.obtain(name.substring(colon + 1));
        return lock.tryLock(1, SECONDS) ? lock::unlock : null;
      }

      public void check() throws Exception {
        works("`SPIN_LOCK`", () -> excludes(spinning.obtain("a")));
        works("`PUB_SUB_LOCK`", () -> excludes(waiting.obtain("a")));
      }
    };
  }
}
