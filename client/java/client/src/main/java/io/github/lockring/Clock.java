package io.github.lockring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.concurrent.TimeUnit.DAYS;
import static java.util.concurrent.TimeUnit.MILLISECONDS;

import java.io.FileInputStream;
import java.io.IOException;
import java.util.function.LongSupplier;

/**
 * The clock of leases. It cannot be set, and it counts the time for which Linux was suspended.
 *
 * <p>{@link System#nanoTime} does not count that time. {@code /proc/uptime} does, but is slow to
 * read. So this clock reads it only after the time of day has jumped, as it does on waking up.
 *
 * <p>All times and durations of type {@code long} in this package are nanoseconds of this clock.
 */
final class Clock {
  /** Longer than any wait, and short enough to be added to a time. */
  static final long FOREVER = DAYS.toNanos(36_500);

  private static final long UPTIME_STEP = MILLISECONDS.toNanos(10);
  private static final Clock SYSTEM =
      new Clock(
          System::nanoTime, () -> MILLISECONDS.toNanos(System.currentTimeMillis()), Clock::uptime);

  private final LongSupplier monotonic;
  private final LongSupplier timeOfDay;
  private final LongSupplier uptime;
  private long timeOfDayAhead;
  private long uptimeAhead;

  Clock(LongSupplier monotonic, LongSupplier timeOfDay, LongSupplier uptime) {
    this.monotonic = monotonic;
    this.timeOfDay = timeOfDay;
    this.uptime = uptime;
    uptimeAhead = uptime.getAsLong() - monotonic.getAsLong();
  }

  static long now() {
    return SYSTEM.read();
  }

  synchronized long read() {
    long ahead = timeOfDay.getAsLong() - monotonic.getAsLong();
    if (Math.abs(ahead - timeOfDayAhead) > UPTIME_STEP) {
      timeOfDayAhead = ahead;
      // The uptime is rounded down, so the largest difference is the right one.
      uptimeAhead = Math.max(uptimeAhead, uptime.getAsLong() - monotonic.getAsLong());
    }
    return monotonic.getAsLong() + uptimeAhead;
  }

  /** Returns 0 if the system does not tell, which leaves the clock as it is. */
  static long uptime() {
    try (var file = new FileInputStream("/proc/uptime")) {
      String seconds = new String(file.readAllBytes(), UTF_8).split(" ")[0];
      return (long) (Double.parseDouble(seconds) * 1e9);
    } catch (IOException | NumberFormatException e) {
      return 0;
    }
  }
}
