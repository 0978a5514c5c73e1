package io.github.lockring;

import static java.util.concurrent.TimeUnit.SECONDS;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.gson.Gson;
import io.github.lockring.junit.LockringNode;
import java.lang.ref.WeakReference;
import java.net.URL;
import java.net.URLClassLoader;
import java.time.Duration;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.FutureTask;
import java.util.function.BooleanSupplier;
import java.util.logging.Logger;
import java.util.stream.Stream;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;

/** What the garbage collector may free, and what it may not. */
class CollectorTest {
  @RegisterExtension static final LockringNode node = new LockringNode();

  @Test
  void leaderThatForgetsItsLeaseLeadsUntilItsClientIsClosed() throws Exception {
    var logger = Logger.getLogger("io.github.lockring");
    var warnings = new CopyOnWriteArrayList<String>();
    logger.setFilter(it -> it.getMessage().contains("for-life") && warnings.add(it.getMessage()));
    try (var client = node.client()) {
      var lost = client.campaign("for-life", "me").lost();
      collectUntil(() -> !warnings.isEmpty());
      assertTrue(node.client().tryLock("for-life", Duration.ofSeconds(1)).isEmpty());
      assertFalse(lost.isDone());
      assertEquals(1, warnings.size());
    } finally {
      logger.setFilter(null);
    }
    node.client().lock("for-life").close();
  }

  @Test
  void undeployedApplicationLeavesNoClassesBehind() throws Exception {
    var loader = deploy();
    collectUntil(() -> loader.refersTo(null));
  }

  /** Runs the application as a web server does, with its own copy of our classes. */
  private static WeakReference<ClassLoader> deploy() throws Exception {
    var paths =
        Stream.of(Application.class, LockringClient.class, Gson.class)
            .map(type -> type.getProtectionDomain().getCodeSource().getLocation())
            .toArray(URL[]::new);
    var loader = new URLClassLoader(paths, ClassLoader.getPlatformClassLoader());
    var run = loader.loadClass(Application.class.getName()).getMethod("run", String.class);
    var task = new FutureTask<>(() -> run.invoke(null, node.endpoint()));
    var thread = new Thread(task);
    thread.setContextClassLoader(loader);
    thread.start();
    task.get();
    return new WeakReference<>(loader);
  }

  private static void collectUntil(BooleanSupplier condition) throws InterruptedException {
    while (!condition.getAsBoolean()) {
      System.gc();
      SECONDS.sleep(1);
    }
  }

  public static final class Application {
    public static void run(String endpoint) throws InterruptedException {
      try (var client = LockringClient.builder().endpoints(endpoint).build()) {
        client.lock("a").close();
      }
    }
  }
}
