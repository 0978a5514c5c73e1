package io.github.lockring;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.lang.System.Logger.Level;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;

/**
 * The threads of all clients in this JVM. They are daemons, and end when they are idle.
 *
 * <p>The program's code can block, so it runs only in {@link #RESULTS}, {@link #NOTICES} and the
 * thread of the log. No renewal depends on these.
 */
final class Threads {
  private static final long IDLE_SECONDS = 10;

  /** Completes the futures of the program's calls. */
  static final Executor RESULTS = pool("result", 4, new LinkedBlockingQueue<>());

  /**
   * Tells the program of losses and revocations. A callback can block, and so can an interrupt,
   * which closes the channel that its thread waits for. So no task waits for another one. There are
   * at most three for each lease.
   */
  static final Executor NOTICES = retrying(poolWithoutQueue("notice", Integer.MAX_VALUE));

  static final Senders REQUESTS = new Senders("request", 18);
  static final Senders RENEWALS = new Senders("renewal", 4);

  private static final System.Logger LOGGER = System.getLogger("io.github.lockring");
  private static final ThreadPoolExecutor LOG = pool("log", 1, new LinkedBlockingQueue<>(1_000));
  private static final ScheduledThreadPoolExecutor TIMER =
      new ScheduledThreadPoolExecutor(1, named("timer"));

  static {
    LOG.setRejectedExecutionHandler(new ThreadPoolExecutor.DiscardPolicy());
    TIMER.setRemoveOnCancelPolicy(true);
    TIMER.setKeepAliveTime(IDLE_SECONDS, SECONDS);
    TIMER.allowCoreThreadTimeOut(true);
  }

  /** The threads of {@link Connections}. {@code blocking} rejects a task if it has no free one. */
  record Senders(ExecutorService blocking, Executor async) {
    Senders(String name, int size) {
      this(poolWithoutQueue(name, size), pool(name + "-async", 2, new LinkedBlockingQueue<>()));
    }
  }

  private Threads() {}

  /** Runs a task after a delay. It must not block. */
  static void after(long delay, Runnable task) {
    TIMER.schedule(task, delay, NANOSECONDS);
  }

  /** Runs a task after a delay, unless a future is complete by then. */
  static void unlessDone(CompletableFuture<?> future, long delay, Runnable task) {
    var timer = TIMER.schedule(task, delay, NANOSECONDS);
    future.whenComplete((value, error) -> timer.cancel(false));
  }

  static void warn(String message) {
    LOG.execute(() -> LOGGER.log(Level.WARNING, message));
  }

  /** Waits for the warnings so far, for at most a second. The JVM would exit without them. */
  static void flushLog() {
    var flushed = CompletableFuture.runAsync(() -> {}, LOG);
    unlessDone(flushed, SECONDS.toNanos(1), () -> flushed.complete(null));
    flushed.join();
  }

  static ThreadFactory named(String name) {
    return task -> {
      // It must not inherit the thread-local values of the caller that happens to start it.
      var thread = new Thread(null, task, "lockring-" + name, 0, false);
      thread.setDaemon(true);
      return thread;
    };
  }

  /** If the process may start no further thread, the task waits for one that exists. */
  private static Executor retrying(Executor pool) {
    return task -> {
      try {
        pool.execute(task);
      } catch (OutOfMemoryError e) {
        after(MILLISECONDS.toNanos(10), () -> retrying(pool).execute(task));
      }
    };
  }

  private static ExecutorService poolWithoutQueue(String name, int size) {
    return new ThreadPoolExecutor(
        0, size, IDLE_SECONDS, SECONDS, new SynchronousQueue<>(), named(name));
  }

  private static ThreadPoolExecutor pool(String name, int size, BlockingQueue<Runnable> queue) {
    var pool = new ThreadPoolExecutor(size, size, IDLE_SECONDS, SECONDS, queue, named(name));
    pool.allowCoreThreadTimeOut(true);
    return pool;
  }
}
