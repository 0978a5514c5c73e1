import io.github.lockring.LockringClient;
import io.github.lockring.LockringException;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.lang.management.ManagementFactory;
import java.util.ArrayList;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import org.apache.curator.framework.CuratorFrameworkFactory;
import org.apache.curator.framework.recipes.locks.InterProcessMutex;
import org.apache.curator.retry.RetryOneTime;
import org.redisson.Redisson;
import org.redisson.config.Config;

/** Takes and releases locks as standard input says; see ../README.md. */
public class Pairs {
  interface Pair {
    long run(String name) throws Exception;
  }

  static Pair withLockring() {
    var client = LockringClient.fromEnv();
    return name -> {
      try (var lease = client.lock(name)) {
        return lease.fence();
      }
    };
  }

  static Pair withCurator(String address) {
    var client = CuratorFrameworkFactory.newClient(address, new RetryOneTime(100));
    client.start();
    return name -> {
      var lock = new InterProcessMutex(client, "/" + name);
      lock.acquire();
      lock.release();
      return 0;
    };
  }

  static Pair withRedisson(String address) {
    var config = new Config();
    config.useSingleServer().setAddress("redis://" + address).setConnectionPoolSize(256);
    var client = Redisson.create(config);
    return name -> {
      var lock = client.getLock(name);
      lock.lock();
      lock.unlock();
      return 0;
    };
  }

  static long load(Pair pair, String[] words) throws Exception {
    int callers = Integer.parseInt(words[1]);
    int locks = Integer.parseInt(words[2]);
    long end = System.nanoTime() + (long) (Double.parseDouble(words[3]) * 1e9);
    var tasks = new ArrayList<Callable<Long>>();
    for (int caller = 0; caller < callers; caller++) {
      String name = "load-" + caller % locks;
      tasks.add(
          () -> {
            long count = 0;
            for (; System.nanoTime() < end; count++) {
              pair.run(name);
            }
            return count;
          });
    }

    var threads = Executors.newCachedThreadPool();
    long count = 0;
    for (var task : threads.invokeAll(tasks)) {
      count += task.get();
    }
    threads.shutdown();
    return count;
  }

  static long heap() {
    System.gc();
    return ManagementFactory.getMemoryMXBean().getHeapMemoryUsage().getUsed();
  }

  public static void main(String[] arguments) throws Exception {
    String address = System.getenv("ADDRESS");
    Pair pair =
        switch (System.getenv().getOrDefault("SYSTEM", "")) {
          case "ZooKeeper" -> withCurator(address);
          case "Redis" -> withRedisson(address);
          default -> withLockring();
        };
    var input = new BufferedReader(new InputStreamReader(System.in));
    for (String line; (line = input.readLine()) != null; ) {
      long begun = System.nanoTime();
      String[] words = line.split(" ");
      try {
        long result =
            switch (words[0]) {
              case "load" -> load(pair, words);
              case "heap" -> heap();
              default -> pair.run(words[0]);
            };
        System.out.println(result + " " + (System.nanoTime() - begun) / 1e9);
      } catch (LockringException error) {
        System.out.println("error " + error);
      }
    }
  }
}
