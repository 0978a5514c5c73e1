package io.github.lockring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Objects.requireNonNull;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonPrimitive;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collection;
import java.util.Comparator;
import java.util.List;
import java.util.stream.Stream;

/**
 * Specifies which locks to acquire, and with which options. A request is immutable: each {@code
 * with} method returns a modified copy.
 *
 * <pre>{@code
 * client.lock(LockRequest.of("catalog").withSharedMode().withTtl(Duration.ofSeconds(30)))
 * }</pre>
 */
public final class LockRequest {
  private static final JsonElement EXCLUSIVE = new JsonPrimitive("exclusive");

  /** Whether this is an election campaign, which keeps waiting if an operator ends its session. */
  final boolean isCampaign;

  /** Whether to acquire only one of the locks. */
  final boolean isAny;

  private final List<String> names;
  private final JsonElement mode;
  private final Duration lockDelay;
  // The following options are null unless the application has set them.
  private final Duration ttl;
  private final Duration maxHold;
  private final String value;

  private LockRequest(
      List<String> names,
      boolean isAny,
      JsonElement mode,
      Duration lockDelay,
      Duration ttl,
      Duration maxHold,
      String value,
      boolean isCampaign) {
    this.isCampaign = isCampaign;
    this.isAny = isAny;
    this.names = names;
    this.mode = mode;
    this.lockDelay = lockDelay;
    this.ttl = ttl;
    this.maxHold = maxHold;
    this.value = value;
  }

  /**
   * Creates a request for 1 to 128 exclusive locks. The locks are released together, and if one of
   * them is lost, all of them are lost. Duplicate names are merged.
   *
   * <p>If the locks are not all free, a waiting call acquires them one at a time in name order, so
   * two such calls cannot deadlock.
   */
  public static LockRequest of(String... names) {
    return create(Stream.of(names), false);
  }

  /**
   * Creates a request for exactly one of 1 to 128 locks, exclusively. The caller gets the first
   * lock in {@code names} that is free, or else waits for all of them and gets the first that
   * becomes free. {@link Lease#name} returns that lock.
   */
  public static LockRequest anyOf(String... names) {
    return create(Stream.of(names), true);
  }

  /** Like {@link #anyOf(String...)}, in the order of the collection. */
  public static LockRequest anyOf(Collection<String> names) {
    return create(names.stream(), true);
  }

  private static LockRequest create(Stream<String> names, boolean isAny) {
    var checked = names.map(LockRequest::checkName).toList();
    long count = checked.stream().distinct().count();
    if (count == 0 || count > 128) {
      throw new IllegalArgumentException(
          "a request must contain between 1 and 128 locks, got " + count);
    }
    return new LockRequest(checked, isAny, EXCLUSIVE, Duration.ZERO, null, null, null, false);
  }

  private LockRequest copy(
      JsonElement mode, Duration lockDelay, Duration ttl, Duration maxHold, String value) {
    if (isAny && mode != EXCLUSIVE) {
      throw new IllegalArgumentException("a request from anyOf is always exclusive");
    }
    return new LockRequest(names, isAny, mode, lockDelay, ttl, maxHold, value, false);
  }

  /**
   * Requests the lock in shared mode, which is the read side of a read-write lock. Multiple clients
   * can hold a lock in shared mode, but not while a client holds the lock exclusively.
   */
  public LockRequest withSharedMode() {
    return copy(new JsonPrimitive("shared"), lockDelay, ttl, maxHold, value);
  }

  /**
   * Treats the lock as a semaphore, and requests {@code count} of its {@code total} permits. If
   * clients specify different totals, the lowest total of this request and the current holders
   * applies.
   *
   * @throws IllegalArgumentException if this request lists a name twice
   */
  public LockRequest withPermits(int count, int total) {
    if (count < 1 || count > total) {
      throw new IllegalArgumentException(
          "count must be between 1 and the total of %d, got %d".formatted(total, count));
    }
    if (sortedNames().size() < names.size()) {
      throw new IllegalArgumentException(
          "a semaphore must not be listed twice, got " + this + "; raise the count instead");
    }
    var permits = new JsonObject();
    permits.addProperty("permits", count);
    permits.addProperty("of", total);
    return copy(permits, lockDelay, ttl, maxHold, value);
  }

  /**
   * Overrides the {@linkplain LockringClient.Builder#ttl(Duration) client's TTL} for this request.
   */
  public LockRequest withTtl(Duration ttl) {
    return copy(mode, lockDelay, checkTtl(ttl), maxHold, value);
  }

  /**
   * Sets the lock delay: how long the lock cannot be acquired after it is lost rather than
   * released. The maximum is one minute, and the default is no delay.
   *
   * <p>The delay gives the holder's in-flight writes time to finish. Use it if the protected
   * resource cannot check fencing tokens.
   */
  public LockRequest withLockDelay(Duration lockDelay) {
    checkRange("the lock delay", lockDelay, Duration.ZERO, Duration.ofMinutes(1));
    return copy(mode, lockDelay, ttl, maxHold, value);
  }

  /**
   * Sets the maximum hold time, which keeps a holder that hangs from holding the lock forever. The
   * lease ends this long after its first lock was granted, even if the client keeps renewing it.
   * The maximum is 30 days, and the default is no limit.
   */
  public LockRequest withMaxHold(Duration maxHold) {
    checkRange("the maximum hold time", maxHold, Duration.ofMillis(1), Duration.ofDays(30));
    return copy(mode, lockDelay, ttl, maxHold, value);
  }

  /**
   * Attaches a value of at most 1 KiB to the lease, which {@linkplain LockringClient#observe
   * observers} can read.
   *
   * @throws IllegalArgumentException if this request acquires multiple locks
   */
  public LockRequest withValue(String value) {
    if (!isAny && sortedNames().size() > 1) {
      throw new IllegalArgumentException(
          "a request with a value must contain exactly one lock, got " + this);
    }
    return copy(mode, lockDelay, ttl, maxHold, requireNonNull(value, "value"));
  }

  /** Returns the names of the locks. */
  @Override
  public String toString() {
    return String.join(", ", names);
  }

  /** Marks the request as a campaign. Call this last, because the other methods reset the mark. */
  LockRequest asCampaign() {
    return new LockRequest(names, isAny, mode, lockDelay, ttl, maxHold, value, true);
  }

  boolean hasMaxHold() {
    return maxHold != null;
  }

  boolean isExclusive() {
    return mode == EXCLUSIVE;
  }

  /**
   * Returns the distinct names sorted by their UTF-8 bytes, which is the order that all clients use
   * to avoid deadlocks. Java's natural string order compares UTF-16 code units, and can differ.
   */
  List<String> sortedNames() {
    Comparator<String> order =
        Comparator.comparing(name -> name.getBytes(UTF_8), Arrays::compareUnsigned);
    return names.stream().distinct().sorted(order).toList();
  }

  Session.Settings settings(Duration defaultTtl) {
    return new Session.Settings(ttl == null ? defaultTtl : ttl, lockDelay);
  }

  /** Returns the request for one lock. For {@link #anyOf}, {@code name} is null. */
  Request forOne(JsonObject session, String name, long waitMillis) {
    var body = body(session);
    body.addProperty("wait_ms", waitMillis);
    if (value != null) {
      body.addProperty("value", value);
    }
    if (isAny) {
      var locks = new JsonArray();
      names.stream().distinct().forEach(locks::add);
      body.add("locks", locks);
      return Request.post(Request.ACQUIRE_ANY_PATH, body);
    }
    body.add("mode", mode);
    return Request.post(Request.lockPath(name) + "/acquire", body);
  }

  Request forAll(JsonObject session) {
    var locks = new JsonArray();
    for (String name : sortedNames()) {
      var lock = new JsonObject();
      lock.addProperty("lock", name);
      lock.add("mode", mode);
      locks.add(lock);
    }
    var body = body(session);
    body.add("locks", locks);
    return Request.post("/v1/acquire", body);
  }

  /** Adds the common fields of acquire requests to those that name the session. */
  private JsonObject body(JsonObject body) {
    if (maxHold != null) {
      body.addProperty("max_hold_ms", millis(maxHold));
    }
    return body;
  }

  static String checkName(String name) {
    int bytes = requireNonNull(name, "name").getBytes(UTF_8).length;
    // An unpaired surrogate would be encoded as "?", so the request would name a different lock.
    if (bytes == 0 || bytes > 512 || !UTF_8.newEncoder().canEncode(name)) {
      throw new IllegalArgumentException(
          "a lock name must be 1 to 512 bytes of UTF-8, got \"" + name + "\"");
    }
    return name;
  }

  static Duration checkTtl(Duration ttl) {
    checkRange("the TTL", ttl, Duration.ofMillis(500), Duration.ofDays(30));
    return ttl;
  }

  /** Rounds up to whole milliseconds. */
  static long millis(Duration duration) {
    return duration.plusNanos(999_999).toMillis();
  }

  static void checkRange(String what, Duration value, Duration min, Duration max) {
    if (requireNonNull(value, what).compareTo(min) < 0 || value.compareTo(max) > 0) {
      throw new IllegalArgumentException(
          "%s must be between %s and %s, got %s".formatted(what, min, max, value));
    }
  }
}
