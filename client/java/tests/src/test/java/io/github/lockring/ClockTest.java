package io.github.lockring;

import static java.util.concurrent.TimeUnit.DAYS;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import org.junit.jupiter.api.Test;

class ClockTest {
  private static final long DAY = DAYS.toNanos(1);

  private long monotonic = -5 * DAY;
  private long timeOfDay = 20_000 * DAY;
  private long uptime = 3 * DAY;
  private final Clock clock = new Clock(() -> monotonic, () -> timeOfDay, () -> uptime);
  private final long before = clock.read();

  @Test
  void suspendedTimeCounts() {
    timeOfDay += DAY;
    uptime += DAY;
    assertEquals(DAY, clock.read() - before);
  }

  @Test
  void settingTheTimeOfDayChangesNothing() {
    for (long step : List.of(DAY, -2 * DAY)) {
      timeOfDay += step;
      assertEquals(before, clock.read());
    }
  }

  @Test
  void clockRunsWithoutUptime() {
    uptime = 0;
    monotonic += DAY;
    assertEquals(DAY, clock.read() - before);
  }

  @Test
  void uptimeOfLinuxIsInNanoseconds() throws Exception {
    long seconds = Long.parseLong(Files.readString(Path.of("/proc/uptime")).split("\\.")[0]);
    assertEquals(seconds, Clock.uptime() / 1e9, 60);
  }
}
