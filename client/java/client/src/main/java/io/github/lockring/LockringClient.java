package io.github.lockring;

import static java.util.Objects.requireNonNull;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.BiFunction;
import java.util.function.Function;
import java.util.function.Supplier;
import javax.net.ssl.SSLContext;

/**
 * A client for a lockring cluster. The client is thread-safe, so create one and share it.
 *
 * <pre>{@code
 * try (var client = LockringClient.fromEnv(); var lease = client.lock("invoices/7")) {
 *   writeInvoice(lease.fence());
 * }
 * }</pre>
 *
 * <p>Threads that share a client exclude each other in the same way as separate processes do. Locks
 * are not reentrant: a thread that requests an exclusive lock that it already holds waits for
 * itself.
 *
 * <p>Calls fail with a {@link LockringException}, or with an {@link IllegalStateException} once the
 * client is closed. Warnings go to the {@link System.Logger} named {@code io.github.lockring}.
 */
public final class LockringClient implements AutoCloseable {
  private final Cluster cluster;
  private final Sessions sessions;
  private final Duration ttl;
  private final Set<Acquisition> acquisitions = ConcurrentHashMap.newKeySet();
  private volatile boolean isClosed;

  private LockringClient(Cluster cluster, String owner, Duration ttl) {
    this.cluster = cluster;
    this.ttl = ttl;
    sessions = new Sessions(cluster, owner);
  }

  /** Creates a client that is configured from {@linkplain Builder#env environment variables}. */
  public static LockringClient fromEnv() {
    return builder().env(System.getenv()).build();
  }

  /** Returns a builder with the default settings. The builder does not read the environment. */
  public static Builder builder() {
    return new Builder();
  }

  /** Acquires an exclusive lock, waiting until it is free. See {@link #lock(LockRequest)}. */
  public Lease lock(String name) throws InterruptedException {
    return lock(LockRequest.of(name));
  }

  /**
   * Acquires a lock, waiting indefinitely until it is free, including during an outage.
   *
   * <p>Callers are granted the lock in the order in which their requests reach the cluster. At most
   * 256 calls of a client can wait in lock queues at a time. Additional calls join their queues
   * when other calls finish.
   *
   * @throws InterruptedException if the thread is interrupted; the client then leaves the queue,
   *     and releases the lock if it was granted at that same moment
   * @throws UnavailableException after 10 s, if no node has ever responded to this client
   * @throws RefusedException with the code {@code session_gone}, if an operator terminates the
   *     waiting session
   */
  public Lease lock(LockRequest request) throws InterruptedException {
    return lock(request, Duration.ofNanos(Clock.FOREVER));
  }

  /**
   * Acquires a lock, waiting for at most {@code wait}. Unlike {@link #tryLock(LockRequest,
   * Duration)}, this method throws an exception that reports why the lock was not free.
   *
   * @param wait how long to wait for the lock; if zero or negative, the call does not wait
   * @throws LockTimeoutException if the lock was not free within {@code wait}
   * @throws UnavailableException during an outage or while a quota is exhausted, usually 10 s after
   *     {@code wait} has elapsed
   */
  public Lease lock(LockRequest request, Duration wait) throws InterruptedException {
    return acquire(request, nanos(wait), LockringClient::orTimeout);
  }

  /** Acquires an exclusive lock if it is free. See {@link #tryLock(LockRequest, Duration)}. */
  public Optional<Lease> tryLock(String name) throws InterruptedException {
    return tryLock(name, Duration.ZERO);
  }

  /**
   * Acquires an exclusive lock, waiting for at most {@code wait}. See {@link #tryLock(LockRequest,
   * Duration)}.
   */
  public Optional<Lease> tryLock(String name, Duration wait) throws InterruptedException {
    return tryLock(LockRequest.of(name), wait);
  }

  /**
   * Acquires a lock, waiting for at most {@code wait}.
   *
   * @param wait how long to wait for the lock; if zero or negative, the call does not wait
   * @return the lease, or an empty {@code Optional} if the lock was not free within {@code wait}
   * @throws UnavailableException during an outage or while a quota is exhausted, usually 10 s after
   *     {@code wait} has elapsed
   */
  public Optional<Lease> tryLock(LockRequest request, Duration wait) throws InterruptedException {
    return acquire(request, nanos(wait), (lease, acquisition) -> lease);
  }

  /**
   * Like {@link #lock(LockRequest)}, but returns a future instead of blocking.
   *
   * <p>To stop waiting, call {@code cancel} or {@code orTimeout} on the returned future. Cancelling
   * a dependent stage does not stop the wait.
   *
   * <p>Run blocking callbacks on your own executor. Otherwise, they can delay the futures of other
   * calls.
   */
  public CompletableFuture<Lease> lockAsync(LockRequest request) {
    return lockAsync(request, Duration.ofNanos(Clock.FOREVER));
  }

  /** Like {@link #lock(LockRequest, Duration)}, but returns a future instead of blocking. */
  public CompletableFuture<Lease> lockAsync(LockRequest request, Duration wait) {
    return acquireAsync(request, nanos(wait), LockringClient::orTimeout);
  }

  /** Like {@link #tryLock(LockRequest, Duration)}, but returns a future instead of blocking. */
  public CompletableFuture<Optional<Lease>> tryLockAsync(LockRequest request, Duration wait) {
    return acquireAsync(request, nanos(wait), (lease, acquisition) -> lease);
  }

  /**
   * Waits until this caller is the leader of an election. An election is a lock {@linkplain
   * LockRequest#withValue with a value}, which is typically the leader's address.
   *
   * <p>To resign, close the lease. If the lease is lost, campaign again. Unlike {@link
   * #lock(LockRequest)}, a campaign keeps waiting if an operator terminates its session.
   */
  public Lease campaign(String election, String value) throws InterruptedException {
    return lock(LockRequest.of(election).withValue(value).asCampaign());
  }

  /** Returns an observer of an election. The access token needs the {@code read} permission. */
  public LeaderObserver observe(String election) {
    return new LeaderObserver(cluster, LockRequest.checkName(election));
  }

  /**
   * Cancels all calls that wait for a lock, and completes the saves and releases that were
   * requested. If one of them fails, this method logs a warning.
   *
   * <p>A lease that is still open is then reported to its holder as lost and is no longer renewed.
   * Other clients can acquire its lock once the lease is closed or expires.
   *
   * <p>This method waits for the cluster for at most 10 s. After that, it logs a warning, and the
   * releases continue in the background.
   */
  @Override
  public void close() {
    isClosed = true;
    acquisitions.forEach(acquisition -> acquisition.result.completeExceptionally(closed()));
    cluster.close();
    sessions.close();
    Threads.flushLog();
  }

  static IllegalStateException closed() {
    return new IllegalStateException("the client is closed; create a new client");
  }

  private static Lease orTimeout(Optional<Lease> lease, Acquisition acquisition) {
    return lease.orElseThrow(acquisition::timeout);
  }

  private <T> T acquire(
      LockRequest request, long wait, BiFunction<Optional<Lease>, Acquisition, T> convert)
      throws InterruptedException {
    if (Thread.interrupted()) {
      throw new InterruptedException();
    }
    var acquisition = start(request, wait);
    try {
      var lease =
          Futures.await(acquisition.result).map(session -> new Lease(sessions, session, request));
      return convert.apply(lease, acquisition);
    } catch (InterruptedException e) {
      acquisition.abandon();
      throw e;
    }
  }

  private <T> CompletableFuture<T> acquireAsync(
      LockRequest request, long wait, BiFunction<Optional<Lease>, Acquisition, T> convert) {
    var acquisition = start(request, wait);
    var future = new CompletableFuture<T>();
    future.whenComplete((value, error) -> acquisition.result.cancel(false));
    acquisition.result.whenCompleteAsync(
        (granted, error) -> {
          if (error != null) {
            future.completeExceptionally(error);
            return;
          }
          try {
            var lease = granted.map(session -> new Lease(sessions, session, request));
            // If the caller has cancelled the future or timed out, nobody would close the lease.
            if (!future.complete(convert.apply(lease, acquisition))) {
              lease.ifPresent(Lease::closeAsync);
            }
          } catch (LockTimeoutException | IllegalStateException e) {
            future.completeExceptionally(e);
          }
        },
        Threads.RESULTS);
    return future;
  }

  private Acquisition start(LockRequest request, long wait) {
    var acquisition = new Acquisition(cluster, sessions, request, ttl, wait);
    acquisitions.add(acquisition);
    acquisition.result.whenComplete((granted, error) -> acquisitions.remove(acquisition));
    if (isClosed) {
      acquisition.result.completeExceptionally(closed());
    } else {
      acquisition.start();
    }
    return acquisition;
  }

  private static long nanos(Duration wait) {
    return Math.max(0, Math.min(NANOSECONDS.convert(wait), Clock.FOREVER));
  }

  /**
   * Configures and creates a client. Invalid settings cause an {@link IllegalArgumentException}.
   */
  public static final class Builder {
    static final Duration DEFAULT_TTL = Duration.ofSeconds(10);

    private String endpoints = Endpoints.DEFAULT;
    private Duration ttl = DEFAULT_TTL;
    private String owner;
    private Token token;
    private Pem pem = new Pem(null, null, null);
    private Supplier<SSLContext> tls;

    private Builder() {}

    /**
     * Applies settings from the following environment variables. Variables that are unset or empty
     * are ignored.
     *
     * <ul>
     *   <li>{@code LOCKRING_ENDPOINTS}: the {@linkplain #endpoints(String) endpoints}
     *   <li>{@code LOCKRING_TOKEN} or {@code LOCKRING_TOKEN_FILE}: the access token, or a file that
     *       contains the token
     *   <li>{@code LOCKRING_CACERT}: a PEM file with the CA certificates to trust
     *   <li>{@code LOCKRING_CERT} and {@code LOCKRING_KEY}: PEM files with the client certificate
     *       and its private key in PKCS #8 format. Both files can be replaced while the application
     *       is running.
     * </ul>
     *
     * @param variables the environment, usually {@link System#getenv()}
     */
    public Builder env(Map<String, String> variables) {
      Function<String, Optional<String>> read =
          name ->
              Optional.ofNullable(variables.get("LOCKRING_" + name))
                  .map(Text::clean)
                  .filter(value -> !value.isEmpty());
      if (read.apply("TOKEN").isPresent() && read.apply("TOKEN_FILE").isPresent()) {
        throw new IllegalArgumentException(
            "set either LOCKRING_TOKEN or LOCKRING_TOKEN_FILE, not both");
      }
      read.apply("ENDPOINTS").ifPresent(this::endpoints);
      read.apply("TOKEN").ifPresent(this::token);
      read.apply("TOKEN_FILE").map(Path::of).ifPresent(this::tokenFile);
      read.apply("CACERT").map(Path::of).ifPresent(this::caFile);
      var certificate = read.apply("CERT").map(Path::of);
      var key = read.apply("KEY").map(Path::of);
      if (certificate.isPresent() != key.isPresent()) {
        throw new IllegalArgumentException("LOCKRING_CERT and LOCKRING_KEY must be set together");
      }
      if (key.isPresent()) {
        pem = new Pem(pem.ca(), certificate.get(), key.get());
        tls = pem.contexts();
      }
      return this;
    }

    /**
     * Sets the endpoints as a list of URLs, separated by commas or whitespace. List all nodes, or a
     * load balancer. The default is the local cluster of {@code lockring dev}.
     */
    public Builder endpoints(String endpoints) {
      this.endpoints = requireNonNull(endpoints, "endpoints");
      return this;
    }

    /**
     * Sets the TTL: how long a lease lasts without a renewal, and therefore how long other clients
     * wait for the lock if this process dies. The TTL must be between 500 ms and 30 days. The
     * default is 10 s.
     */
    public Builder ttl(Duration ttl) {
      this.ttl = LockRequest.checkTtl(ttl);
      return this;
    }

    /** Sets the holder's label, which other clients see. The default is {@code HOST/PID}. */
    public Builder owner(String owner) {
      this.owner = requireNonNull(owner, "owner");
      return this;
    }

    /** Sets the access token. This replaces a token or token file that was set earlier. */
    public Builder token(String token) {
      this.token = Token.of(token);
      return this;
    }

    /**
     * Sets a file that contains the access token. The file is read for each request, so it can be
     * replaced while the application is running.
     */
    public Builder tokenFile(Path file) {
      token = Token.inFile(file);
      return this;
    }

    /** Trusts only the CAs in a PEM file. This replaces an earlier {@link #sslContext}. */
    public Builder caFile(Path file) {
      pem = new Pem(requireNonNull(file, "file"), pem.certificate(), pem.key());
      tls = pem.contexts();
      return this;
    }

    /**
     * Sets the TLS context, which determines the trusted CAs and the client certificate. The
     * default is the JVM's default context.
     */
    public Builder sslContext(SSLContext context) {
      requireNonNull(context, "context");
      tls = () -> context;
      return this;
    }

    /** Creates the client. Connections are opened when they are first needed. */
    public LockringClient build() {
      var context = tls == null ? defaultTls() : tls;
      var nodes = urls().stream().map(url -> new Node(url, context)).toList();
      String name = owner == null ? host() + "/" + ProcessHandle.current().pid() : owner;
      return new LockringClient(new Cluster(nodes, token), name, ttl);
    }

    List<String> urls() {
      return new Endpoints(tls != null, token != null).parse(endpoints);
    }

    /**
     * Loads the JVM's default TLS context eagerly. Loading is slow, and HttpClient would otherwise
     * do it during the first request, where the delay could use up a short TTL.
     */
    private static Supplier<SSLContext> defaultTls() {
      try {
        var context = SSLContext.getDefault();
        return () -> context;
      } catch (GeneralSecurityException e) {
        throw new IllegalArgumentException(
            "cannot load the default TLS context; check the javax.net.ssl.* system properties", e);
      }
    }

    private static String host() {
      // Prefer /proc, because InetAddress also resolves the hostname, which can be slow or fail.
      var linux = Path.of("/proc/sys/kernel/hostname");
      try {
        return Files.exists(linux)
            ? Files.readAllLines(linux).get(0)
            : InetAddress.getLocalHost().getHostName();
      } catch (IOException e) {
        return "unknown";
      }
    }
  }
}
