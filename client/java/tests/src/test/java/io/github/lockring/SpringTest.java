package io.github.lockring;

import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotNull;
import static org.junit.jupiter.api.Assertions.assertTrue;

import io.github.lockring.junit.LockringNode;
import io.github.lockring.shedlock.LockringLockProvider;
import java.io.IOException;
import java.nio.file.Path;
import java.time.Duration;
import java.util.concurrent.CountDownLatch;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.spring.annotation.EnableSchedulerLock;
import net.javacrumbs.shedlock.spring.annotation.SchedulerLock;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.Timeout;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.springframework.context.annotation.AnnotationConfigApplicationContext;
import org.springframework.context.annotation.Bean;
import org.springframework.scheduling.annotation.EnableScheduling;
import org.springframework.scheduling.annotation.Scheduled;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;

/** Stops a Spring application during a job, which the application's own scheduler lets finish. */
// No interrupt would end the wait for the output of a process.
@Timeout(value = 180, threadMode = Timeout.ThreadMode.SEPARATE_THREAD)
class SpringTest {
  private static final String WAITING = "the scheduler waits for the job";

  @RegisterExtension final LockringNode node = new LockringNode();

  private final StringBuilder output = new StringBuilder();

  static class Recipe {
    @Bean
    LockProvider lockProvider() {
      return new LockringLockProvider(LockringClient.fromEnv(), "jobs/");
    }
  }

  static class ClientThatStaysOpen extends ProviderForClient {
    @Bean(destroyMethod = "")
    LockringClient lockringClient() {
      return LockringClient.fromEnv();
    }
  }

  static class ClientThatSpringCloses extends ProviderForClient {
    @Bean
    LockringClient lockringClient() {
      return LockringClient.builder().env(System.getenv()).ttl(Duration.ofHours(1)).build();
    }
  }

  static class ProviderForClient {
    @Bean
    LockProvider lockProvider(LockringClient client) {
      return new LockringLockProvider(client, "jobs/");
    }
  }

  @Test
  void jobKeepsItsLockWithTheBeansOfOurPages() throws Exception {
    assertTrue(isLockedDuringShutdown(Recipe.class), output::toString);
    assertTrue(isLockedDuringShutdown(ClientThatStaysOpen.class), output::toString);
  }

  @Test
  void clientThatSpringClosesKeepsTheLockUntilTheJobEnds() throws Exception {
    assertTrue(isLockedDuringShutdown(ClientThatSpringCloses.class), output::toString);
    assertTrue(output.toString().contains("the lock jobs/billing was lost"), output::toString);
  }

  /** Needs another process, because the beans read its variables. */
  private boolean isLockedDuringShutdown(Class<?> beans) throws Exception {
    String java = Path.of(System.getProperty("java.home"), "bin", "java").toString();
    var command = new ProcessBuilder(java, Application.class.getName(), beans.getName());
    command.environment().put("CLASSPATH", System.getProperty("java.class.path"));
    command.environment().put("LOCKRING_ENDPOINTS", node.endpoint());
    var process = command.redirectErrorStream(true).start();
    try (var rival = node.client()) {
      String line;
      do {
        line = process.inputReader().readLine();
        assertNotNull(line, output::toString);
        output.append(line).append('\n');
      } while (!line.equals(WAITING));
      var taken = rival.tryLock("jobs/billing");
      taken.ifPresent(Lease::close);
      process.getOutputStream().close();
      process.inputReader().lines().forEach(output::append);
      assertEquals(0, process.waitFor(), output::toString);
      rival.tryLock("jobs/billing").orElseThrow().close();
      return taken.isEmpty();
    } finally {
      process.destroyForcibly();
    }
  }

  @EnableScheduling
  @EnableSchedulerLock(defaultLockAtMostFor = "1h")
  static class Application {
    private static final CountDownLatch WORKING = new CountDownLatch(1);

    public static void main(String[] args) throws Exception {
      var beans = Class.forName(args[0]);
      // Spring destroys beans in reverse order, so the scheduler is the last one.
      try (var spring =
          new AnnotationConfigApplicationContext(Scheduler.class, Application.class, beans)) {
        WORKING.await();
      }
    }

    @Scheduled(fixedDelay = 1_000)
    @SchedulerLock(name = "billing")
    public void billing() throws IOException {
      WORKING.countDown();
      System.in.read();
    }
  }

  @SuppressWarnings("serial")
  static class Scheduler extends ThreadPoolTaskScheduler {
    Scheduler() {
      setWaitForTasksToCompleteOnShutdown(true);
      setAwaitTerminationSeconds(180);
    }

    @Override
    public void destroy() {
      System.out.println(WAITING);
      super.destroy();
    }
  }
}
