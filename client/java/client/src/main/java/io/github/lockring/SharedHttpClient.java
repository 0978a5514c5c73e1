package io.github.lockring;

import java.net.http.HttpClient;
import java.util.Arrays;
import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * An {@link HttpClient} that is closed when its owner has released it and its requests have ended.
 *
 * <p>Before Java 21, an HttpClient has no method for that. Its thread and its descriptors stay
 * until the garbage collector finds it, and a program can run for months without a collection of
 * its old objects. But that thread closes the pool and ends when it is interrupted.
 */
final class SharedHttpClient {
  private final HttpClient http;
  private final Optional<Thread> selector;

  /** The owner, and each request in progress. */
  private final AtomicInteger users = new AtomicInteger(1);

  SharedHttpClient(HttpClient.Builder builder) {
    http = builder.build();
    selector = findSelector(http);
  }

  /** Keeps the client open until a future is complete. The owner must not have released it. */
  HttpClient useUntil(CompletableFuture<?> result) {
    users.incrementAndGet();
    result.whenComplete((value, error) -> release());
    return http;
  }

  void release() {
    if (users.decrementAndGet() > 0) {
      return;
    }
    try {
      HttpClient.class.getMethod("shutdown").invoke(http);
    } catch (ReflectiveOperationException beforeJava21) {
      selector.ifPresent(Thread::interrupt);
    }
  }

  /** OpenJDK numbers its clients, and starts the thread of each in the group of its creator. */
  private static Optional<Thread> findSelector(HttpClient http) {
    String name = http.toString().replaceFirst(".*\\((\\d+)\\)", "HttpClient-$1-SelectorManager");
    var threads = new Thread[2 * Thread.activeCount()];
    return Arrays.stream(threads, 0, Thread.enumerate(threads))
        .filter(thread -> thread.getName().equals(name))
        .findAny();
  }
}
