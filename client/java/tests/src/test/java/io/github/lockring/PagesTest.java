package io.github.lockring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.google.gson.Gson;
import io.github.lockring.junit.LockringNode;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.time.Instant;
import java.time.temporal.ChronoUnit;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ForkJoinPool;
import java.util.regex.Pattern;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.RegisterExtension;
import org.junit.jupiter.api.io.TempDir;

/** Runs the examples of the documentation. */
class PagesTest {
  private final Set<Long> fences = ConcurrentHashMap.newKeySet();

  @RegisterExtension final LockringNode node = new LockringNode();

  @Test
  void holderLearnsOfItsLoss() throws Exception {
    var lease = node.client().lock("invoices/7");
    node.breakLock("invoices/7");
    assertEquals(
        "the lease no longer exists, usually because an operator broke the lock",
        lease.lost().get());
  }

  @Test
  void firstProgramRunsWithModules(@TempDir Path folder) throws Exception {
    var source = Files.writeString(folder.resolve("First.java"), blocks("../README.md").get(0));
    var java = Path.of(System.getProperty("java.home"), "bin", "java");
    String modules = location(LockringClient.class) + ":" + location(Gson.class);
    var command =
        new ProcessBuilder(
            java.toString(), "-p", modules, "--add-modules=io.github.lockring", source.toString());
    command.environment().put("LOCKRING_ENDPOINTS", node.endpoint());
    var process = command.redirectErrorStream(true).start();
    String output = new String(process.getInputStream().readAllBytes(), UTF_8);
    assertEquals(0, process.waitFor(), output);
    assertTrue(output.contains("write with the fence"), output);
  }

  @Test
  void examplesForLocksRun() throws Exception {
    var client = node.client();
    try (var lease = client.lock("invoices/7")) {
      lease.interruptOnLoss(() -> write(lease.fence()));
    }

    var both = LockRequest.of("accounts/1", "accounts/2").withMaxHold(Duration.ofMinutes(1));
    try (var lease = client.tryLock(both, Duration.ofSeconds(5)).orElseThrow()) {
      write(lease.fence("accounts/1"));
      write(lease.fence("accounts/2"));
    }

    var executor = ForkJoinPool.commonPool();
    var granted = client.lockAsync(LockRequest.of("invoices/7"), Duration.ofSeconds(60));
    var done =
        granted.thenAcceptAsync(
            lease -> {
              try (lease) {
                write(lease.fence());
              }
            },
            executor);
    done.get();

    for (var time : new String[] {"2027-01-04T02:00:00Z", "2027-01-04T02:31:07Z"}) {
      var scheduled = Instant.parse(time);
      var name = "reports/" + scheduled.truncatedTo(ChronoUnit.HOURS);
      var free = client.tryLock(name);
      if (free.isPresent()) {
        try (var lease = free.get()) {
          write(lease.fence());
          lease.complete(Duration.ofHours(2));
        }
      }
    }

    var name = "reports/2027-01-04T02:00:00Z";
    try (var lease = client.lock(LockRequest.of(name), Duration.ZERO)) {
      write(lease.fence());
      lease.complete(Duration.ofHours(2));
    } catch (LockTimeoutException e) {
      assertEquals("once_per", e.delayCause().orElse("still running"));
    }
    assertEquals(5, fences.size());
  }

  @Test
  void examplesForPoolsAndCheckpointsRun() throws Exception {
    var client = node.client();
    try (var lease = client.lock(LockRequest.anyOf("accounts/a", "accounts/b"))) {
      assertEquals("accounts/a", lease.name());
    }

    for (int run = 0; run < 2; run++) {
      try (var lease = client.lock("shards/7")) {
        long offset = lease.checkpoint().map(Long::parseLong).orElse(0L);
        lease.save(Long.toString(offset + 1)); // throws a LockLostException if the lock is gone
      }
    }
    try (var lease = client.lock("shards/7")) {
      assertEquals("2", lease.checkpoint().orElseThrow());
    }
  }

  @Test
  void exampleForElectionsRuns() throws Exception {
    var client = node.client();
    var observer = client.observe("scheduler");
    try (var lease = client.campaign("scheduler", "http://10.0.0.7:8080")) {
      assertEquals("http://10.0.0.7:8080", observer.next().orElseThrow().value());
    }
    assertTrue(observer.next().isEmpty());
  }

  @Test
  void pagesShowOnlyCodeThatIsRun() throws IOException {
    var readme = blocks("../README.md");
    String tests = "src/test/java/io/github/lockring/";
    String spring = tests + "SpringTest.java";
    assertIn(readme.subList(1, readme.size()), tests + "PagesTest.java", spring);
    assertIn(
        blocks("../../../docs/guides/integrations/shedlock.md"),
        tests + "ShedLockTest.java",
        spring);
    // jepsen-lite/tests/level3 runs the tutorial.
    assertIn(blocks("../../../docs/guides/fencing-sql.md"), "../../../docs/guides/testing.md");
  }

  private void write(long fence) {
    fences.add(fence);
  }

  private static Path location(Class<?> type) throws Exception {
    return Path.of(type.getProtectionDomain().getCodeSource().getLocation().toURI());
  }

  private static void assertIn(List<String> blocks, String... files) throws IOException {
    var all = new StringBuilder();
    for (String file : files) {
      all.append(Files.readString(Path.of(file)));
    }
    String text = all.toString().replaceAll("\\s", "");
    assertFalse(blocks.isEmpty());
    blocks.forEach(block -> assertTrue(text.contains(block.replaceAll("\\s", "")), block));
  }

  private static List<String> blocks(String page) throws IOException {
    var blocks = Pattern.compile("(?s)```java\n(.*?)```").matcher(Files.readString(Path.of(page)));
    return blocks.results().map(block -> block.group(1)).toList();
  }
}
