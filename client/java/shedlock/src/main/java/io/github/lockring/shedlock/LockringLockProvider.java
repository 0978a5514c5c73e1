package io.github.lockring.shedlock;

import static java.util.Objects.requireNonNull;

import io.github.lockring.Lease;
import io.github.lockring.LockRequest;
import io.github.lockring.LockringClient;
import io.github.lockring.LockringException;
import java.lang.System.Logger.Level;
import java.time.Duration;
import java.util.Collections;
import java.util.Deque;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.ConcurrentLinkedDeque;
import net.javacrumbs.shedlock.core.AbstractSimpleLock;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.core.LockProvider;
import net.javacrumbs.shedlock.core.SimpleLock;
import net.javacrumbs.shedlock.support.LockException;

/**
 * A ShedLock {@link LockProvider} that is backed by lockring.
 *
 * <p>The client renews a job's lock until {@code lockAtMostFor} has elapsed, which can be up to 30
 * days. The lock of a job that hangs becomes free up to a ninth of that time later, to allow for a
 * slow clock. If the process dies, renewals stop, and the lock is released when the client's TTL
 * expires.
 *
 * <p>The lock also expires if the process is paused or partitioned from the cluster. The provider
 * then interrupts the job's thread, as it does after any loss before {@code lockAtMostFor} has
 * elapsed. A job can write before it responds to the interrupt, so use {@link #currentLease} to
 * send a fencing token with the job's writes.
 *
 * <p>Locks cannot be extended. Choose a long {@code lockAtMostFor} instead.
 */
public final class LockringLockProvider implements LockProvider {
  /**
   * The locks of the jobs on each thread, innermost first. Locks are tracked by thread rather
   * than by lock name, so that a job that has lost its lock cannot obtain the next run's fencing
   * token.
   */
  private static final ThreadLocal<Deque<JobLock>> LOCKS =
      ThreadLocal.withInitial(ConcurrentLinkedDeque::new);

  private static final System.Logger LOGGER = System.getLogger("io.github.lockring.shedlock");

  private static final Duration MAX_HOLD_MAX = Duration.ofDays(30);

  private final LockringClient client;
  private final String prefix;

  /**
   * Creates a provider. The provider does not close the client.
   *
   * @param prefix the prefix that turns a job name into a lock name, such as {@code "jobs/"}
   */
  public LockringLockProvider(LockringClient client, String prefix) {
    this.client = requireNonNull(client, "client");
    this.prefix = requireNonNull(prefix, "prefix");
  }

  /**
   * Returns the lease of the job that the current thread is running, or of the innermost job if
   * jobs are nested. Do not close the lease, because ShedLock does that.
   *
   * @throws IllegalStateException if the current thread is not running a job
   */
  public static Lease currentLease() {
    var lock = LOCKS.get().peek();
    if (lock == null) {
      throw new IllegalStateException(
          "this thread holds no ShedLock lock;"
              + " call this from a method annotated with @SchedulerLock");
    }
    return lock.lease;
  }

  @Override
  public Optional<SimpleLock> lock(LockConfiguration job) {
    var request = LockRequest.of(prefix + job.getName()).withMaxHold(maxHold(job));
    try {
      return client.tryLock(request, Duration.ZERO).map(lease -> new JobLock(job, lease));
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt();
      throw new LockException(e);
    } catch (LockringException e) {
      throw new LockException(e);
    }
  }

  /**
   * Returns the maximum hold time with which a lease stays valid for {@code lockAtMostFor}. The
   * client ends a lease early to allow for a slow clock: by 10%, but by at most 1% plus 10 s.
   */
  private static Duration maxHold(LockConfiguration job) {
    var atMost = job.getLockAtMostFor();
    if (atMost.compareTo(MAX_HOLD_MAX) > 0) {
      return atMost; // The client rejects it.
    }
    var withTenth = atMost.multipliedBy(10).dividedBy(9);
    var withBound = atMost.plusSeconds(10).multipliedBy(100).dividedBy(99);
    return Collections.min(List.of(withTenth, withBound, MAX_HOLD_MAX));
  }

  private static final class JobLock extends AbstractSimpleLock {
    private final Lease lease;
    // Capture the locking thread and its stack of locks, because doUnlock may run on another one.
    private final Thread thread = Thread.currentThread();
    private final Deque<JobLock> locksOfThread = LOCKS.get();
    private final long grantedAt = System.nanoTime();
    private boolean mustStop;
    private boolean hasInterrupted;
    private boolean isUnlocked;

    JobLock(LockConfiguration job, Lease lease) {
      super(job);
      this.lease = lease;
      locksOfThread.push(this);
      lease.whenLost(this::onLoss);
    }

    /** ShedLock lets a job continue after {@code lockAtMostFor}, so that is no reason to stop. */
    private synchronized void onLoss(String reason) {
      // The client counts the maximum hold time from its request, which was before grantedAt.
      mustStop =
          !reason.equals("the lease reached its maximum hold time")
              && System.nanoTime() - grantedAt < lockConfiguration.getLockAtMostFor().toNanos();
      interruptIfLost();
    }

    private synchronized void interruptIfLost() {
      // An interrupt that is already pending came from elsewhere, and must not be cleared later.
      if (mustStop && !isUnlocked && !thread.isInterrupted()) {
        hasInterrupted = true;
        thread.interrupt();
      }
    }

    /** Keeps the interrupt from reaching the thread's next task. */
    private synchronized void endInterrupts() {
      isUnlocked = true;
      if (hasInterrupted && thread == Thread.currentThread()) {
        Thread.interrupted();
      }
    }

    @Override
    protected void doUnlock() {
      locksOfThread.remove(this);
      endInterrupts();
      // A thread has only one interrupt flag, which an enclosing job may still need.
      locksOfThread.forEach(JobLock::interruptIfLost);
      try (lease) {
        if (lockConfiguration.getLockAtLeastFor().toMillis() > 0) {
          lease.complete(lockConfiguration.getLockAtLeastFor());
        }
      } catch (LockringException e) {
        // Log instead of throwing. ShedLock unlocks in a finally block, where this exception would
        // mask an exception from the job.
        LOGGER.log(
            Level.WARNING,
            "the job {0} may run twice: {1}",
            lockConfiguration.getName(),
            e.getMessage());
      }
    }
  }
}
