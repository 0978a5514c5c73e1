package io.github.lockring;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.InputStreamReader;
import java.lang.ref.WeakReference;
import java.time.Duration;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.Future;
import java.util.concurrent.Semaphore;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.stream.Stream;

/** Runs the commands of {@code tests/scenarios/README.md}. */
final class Adapter {
  private final Gson gson = new Gson();
  private final LockringClient client = LockringClient.fromEnv();
  private final Map<Integer, Future<?>> waits = new ConcurrentHashMap<>();
  private final Map<Integer, Held> held = new ConcurrentHashMap<>();
  private final ExecutorService threads = Executors.newCachedThreadPool();

  private record Held(String name, Lease lease) {
    Map<String, Object> describe() {
      var fields = new HashMap<String, Object>(Map.of("lock", name, "fence", lease.fence(name)));
      lease.checkpoint(name).ifPresent(text -> fields.put("checkpoint", text));
      return fields;
    }
  }

  public static void main(String[] args) {
    var adapter = new Adapter();
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    input.lines().forEach(line -> adapter.start(JsonParser.parseString(line).getAsJsonObject()));
    adapter.held.values().forEach(it -> it.lease().closeAsync());
    adapter.client.close();
    // No System.exit: the threads of the client must not keep the JVM alive.
    adapter.threads.shutdownNow();
  }

  private void start(JsonObject command) {
    int id = command.get("id").getAsInt();
    String action = command.get("do").getAsString();
    Runnable task =
        () -> {
          try {
            answer(id, run(action, command));
          } catch (Exception e) {
            answer(id, failure(e));
          }
        };
    switch (action) {
      case "lock", "campaign" -> lock(id, command);
      case "save" -> save(id, command);
      case "state", "cancel" -> task.run();
      default -> threads.execute(task);
    }
  }

  private Map<String, ?> run(String action, JsonObject command) throws Exception {
    int of = command.has("of") ? command.get("of").getAsInt() : 0;
    String name = command.has("name") ? command.get("name").getAsString() : null;
    String text = command.has("text") ? command.get("text").getAsString() : null;
    switch (action) {
      case "state" -> {
        var fields = held.get(of).describe();
        fields.put("valid", held.get(of).lease().isValid());
        return fields;
      }
      case "count" -> {
        return Map.of("overlaps", count(name, command));
      }
      case "release" -> held.get(of).lease().close();
      case "complete" -> held.get(of).lease().complete(millis(command, "period_ms"));
      case "clear" -> held.get(of).lease().clearCheckpoint(held.get(of).name());
      case "finish" -> held.get(of).lease().saveAndClose(text);
      case "cancel" -> waits.get(of).cancel(false);
      case "drop" -> drop(of);
      case "worker" -> client.lock(name).close();
      case "observe" -> observe(name, command.get("value").getAsString());
      case "block" -> block(millis(command, "ms").multipliedBy(command.get("steps").getAsInt()));
      case "close" -> client.close();
      default -> throw new IllegalArgumentException("unknown command " + action);
    }
    return Map.of();
  }

  /** Starts the save before the next command is read. */
  private void save(int id, JsonObject command) {
    var lock = held.get(command.get("of").getAsInt());
    try {
      lock.lease()
          .saveAsync(lock.name(), command.get("text").getAsString())
          .whenComplete((done, error) -> answer(id, error == null ? Map.of() : failure(error)));
    } catch (RuntimeException e) {
      answer(id, failure(e));
    }
  }

  private static Map<String, ?> failure(Throwable error) {
    return Map.of("error", error.toString(), "is_lost", error instanceof LockLostException);
  }

  private void lock(int id, JsonObject command) {
    String name = command.get("name").getAsString();
    var limit =
        command.has("wait_ms") ? millis(command, "wait_ms") : Duration.ofNanos(Clock.FOREVER);
    LockRequest request;
    try {
      request = request(name, command);
    } catch (IllegalArgumentException e) {
      answer(id, Map.of("error", e.toString()));
      return;
    }
    var wait = client.lockAsync(request, limit);
    waits.put(id, wait);
    wait.whenComplete(
        (lease, error) -> {
          if (error instanceof LockTimeoutException timeout) {
            var fields = new HashMap<String, Object>(Map.of("held", true));
            timeout.delayCause().ifPresent(cause -> fields.put("delay_cause", cause));
            timeout.retryAfter().ifPresent(time -> fields.put("retry_after_ms", time.toMillis()));
            answer(id, fields);
          } else if (error != null) {
            answer(
                id, wait.isCancelled() ? Map.of("cancelled", true) : Map.of("error", "" + error));
          } else {
            held.put(id, new Held(command.has("others") ? name : lease.name(), lease));
            var fields = held.get(id).describe();
            var index = command.has("others") ? lease.index(name) : lease.index();
            index.ifPresent(it -> fields.put("index", it));
            answer(id, fields);
            lease.lost().thenAccept(why -> write(Map.of("lost", id, "why", why)));
            lease.revoked().thenAccept(it -> write(Map.of("revoked", id, "reason", it.reason())));
          }
        });
  }

  private static LockRequest request(String name, JsonObject command) {
    var names = new ArrayList<>(List.of(name));
    boolean isAny = command.has("alternatives");
    var more = command.getAsJsonArray(isAny ? "alternatives" : "others");
    if (more != null) {
      more.forEach(other -> names.add(other.getAsString()));
    }
    var request = isAny ? LockRequest.anyOf(names) : LockRequest.of(names.toArray(String[]::new));
    for (String field : command.keySet()) {
      request =
          switch (field) {
            case "ttl_ms" -> request.withTtl(millis(command, field));
            case "lock_delay_ms" -> request.withLockDelay(millis(command, field));
            case "max_hold_ms" -> request.withMaxHold(millis(command, field));
            case "value" -> request.withValue(command.get(field).getAsString());
            case "shared" -> request.withSharedMode();
            case "permits" -> {
              var permits = command.getAsJsonArray(field);
              yield request.withPermits(permits.get(0).getAsInt(), permits.get(1).getAsInt());
            }
            default -> request;
          };
    }
    return command.get("do").getAsString().equals("campaign") ? request.asCampaign() : request;
  }

  private void drop(int id) throws InterruptedException {
    waits.remove(id);
    var lease = new WeakReference<>(held.remove(id).lease());
    while (!lease.refersTo(null)) {
      System.gc();
      Thread.sleep(100);
    }
  }

  private void observe(String election, String value) throws InterruptedException {
    var observer = client.observe(election);
    while (!observer.next().map(LeaderObserver.Leader::value).orElse("").equals(value)) {
      // This is another leader.
    }
  }

  /** Blocks the common pool, and all threads in which the client completes calls. */
  private static void block(Duration time) throws InterruptedException {
    var gate = new Semaphore(0);
    for (int i = 0; i < 1_000; i++) {
      for (var pool : List.of(ForkJoinPool.commonPool(), Threads.RESULTS)) {
        pool.execute(gate::acquireUninterruptibly);
      }
    }
    Thread.sleep(time.toMillis());
    gate.release(Integer.MAX_VALUE);
  }

  private int count(String name, JsonObject command) throws Exception {
    var inside = new AtomicInteger();
    var overlaps = new AtomicInteger();
    Callable<Void> task =
        () -> {
          for (int round = 0; round < command.get("rounds").getAsInt(); round++) {
            try (var lease = client.lock(name)) {
              overlaps.addAndGet(inside.getAndIncrement());
              Thread.sleep(5);
              inside.decrementAndGet();
            }
          }
          return null;
        };
    var tasks = Stream.generate(() -> task).limit(command.get("tasks").getAsInt()).toList();
    for (var result : threads.invokeAll(tasks)) {
      result.get();
    }
    return overlaps.get();
  }

  private static Duration millis(JsonObject command, String field) {
    return Duration.ofMillis(command.get(field).getAsLong());
  }

  private void answer(int id, Map<String, ?> fields) {
    var answer = new HashMap<String, Object>(fields);
    answer.put("id", id);
    write(answer);
  }

  private void write(Map<String, ?> line) {
    System.out.println(gson.toJson(line));
  }
}
