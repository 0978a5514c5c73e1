import io.github.lockring.LockringClient;
import io.github.lockring.LockringException;
import java.io.BufferedReader;
import java.io.File;
import java.io.IOException;
import java.io.InputStreamReader;
import org.redisson.Redisson;
import org.redisson.config.Config;

/** Takes and releases the locks that standard input names; see ../README.md. */
public class Pairs {
  interface Pair {
    long run(String name) throws InterruptedException;
  }

  static Pair withLockring() {
    var client = LockringClient.fromEnv();
    return name -> {
      try (var lease = client.lock(name)) {
        return lease.fence();
      }
    };
  }

  static Pair withRedisson(String port) throws IOException {
    var store = new File(System.getenv("LOCKRING_CACERT").replace(".pem", ".p12"));
    var config = new Config().setPassword(System.getenv("LOCKRING_TOKEN"));
    config.setSslTruststore(store.toURI().toURL()).setSslTruststorePassword("changeit");
    config.useSingleServer().setAddress("rediss://127.0.0.1:" + port);
    var client = Redisson.create(config);
    return name -> {
      var lock = client.getLock(name);
      lock.lock();
      lock.unlock();
      return 0;
    };
  }

  public static void main(String[] words) throws Exception {
    String port = System.getenv("REDIS_PORT");
    Pair pair = port == null ? withLockring() : withRedisson(port);
    var input = new BufferedReader(new InputStreamReader(System.in));
    for (String line; (line = input.readLine()) != null; ) {
      long begun = System.nanoTime();
      try {
        System.out.println(pair.run(line.split(" ")[0]) + " " + (System.nanoTime() - begun) / 1e9);
      } catch (LockringException error) {
        System.out.println("error " + error);
      }
    }
  }
}
