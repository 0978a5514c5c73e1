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
 * The thread pools that all clients in this JVM share. The threads are daemon threads, and exit
 * when they are idle.
 *
 * <p>Application code can block, so it runs only in {@link #RESULTS}, in {@link #NOTICES} and on
 * the logging thread. Renewals do not depend on any of these threads.
 */
final class Threads {
  private static final long IDLE_SECONDS = 10;

  /** Completes the futures that the asynchronous methods return to the application. */
  static final Executor RESULTS = pool("result", 4, new LinkedBlockingQueue<>());

  /**
   * Notifies the application of losses and revocations. The pool is unbounded, so that no task
   * waits behind a blocked task. A callback can block, and so can {@link Thread#interrupt}, which
   * closes the channel on which the target thread is blocked. Each lease submits only a few
   * tasks.
   */
  static final Executor NOTICES = retrying(poolWithoutQueue("notice", Integer.MAX_VALUE));

  static final Senders REQUESTS = new Senders("request", 18);
  static final Senders RENEWALS = new Senders("renewal", 4);

  private static final System.Logger LOGGER = System.getLogger("io.github.lockring");

  /** Writes warnings, because a log handler can block. Drops warnings if its queue is full. */
  private static final ThreadPoolExecutor LOG = pool("log", 1, new LinkedBlockingQueue<>(1_000));

  private static final ScheduledThreadPoolExecutor TIMER =
      new ScheduledThreadPoolExecutor(1, named("timer"));

  static {
    LOG.setRejectedExecutionHandler(new ThreadPoolExecutor.DiscardPolicy());
    TIMER.setRemoveOnCancelPolicy(true);
    TIMER.setKeepAliveTime(IDLE_SECONDS, SECONDS);
    TIMER.allowCoreThreadTimeOut(true);
  }

  /**
   * The executors that {@link Connections} uses. {@code blocking} has no queue, and rejects a task
   * if all of its threads are busy.
   */
  record Senders(ExecutorService blocking, Executor async) {
    Senders(String name, int size) {
      this(poolWithoutQueue(name, size), pool(name + "-async", 2, new LinkedBlockingQueue<>()));
    }
  }

  private Threads() {}

  /** Runs a task on the single timer thread after a delay. The task must not block. */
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

  /**
   * Waits up to one second for pending warnings to be logged. The logging thread is a daemon
   * thread, so the JVM could otherwise exit before they are written.
   */
  static void flushLog() {
    var flushed = CompletableFuture.runAsync(() -> {}, LOG);
    unlessDone(flushed, SECONDS.toNanos(1), () -> flushed.complete(null));
    flushed.join();
  }

  static ThreadFactory named(String name) {
    return task -> {
      // Do not inherit thread-local values from whichever caller happens to start the thread.
      var thread = new Thread(null, task, "lockring-" + name, 0, false);
      thread.setDaemon(true);
      return thread;
    };
  }

  /**
   * Wraps an executor so that a task is resubmitted every 10 ms while the JVM cannot start a new
   * thread, which it reports as an OutOfMemoryError. The task runs once a thread is available.
   */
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
