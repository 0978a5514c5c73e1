package io.github.lockring;

import java.net.http.HttpClient;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * A reference-counted {@link HttpClient}, which is shut down once its owner has released it and all
 * of its requests have completed.
 */
final class SharedHttpClient {
  private final HttpClient http;

  /** The reference count: one for the owner, and one for each in-flight request. */
  private final AtomicInteger users = new AtomicInteger(1);

  SharedHttpClient(HttpClient.Builder builder) {
    http = builder.build();
  }

  /**
   * Returns the HttpClient, and keeps it open until {@code result} is complete. Must not be called
   * after the owner has released its reference.
   */
  HttpClient useUntil(CompletableFuture<?> result) {
    users.incrementAndGet();
    result.whenComplete((value, error) -> release());
    return http;
  }

  void release() {
    if (users.decrementAndGet() == 0) {
      http.shutdown();
    }
  }
}
