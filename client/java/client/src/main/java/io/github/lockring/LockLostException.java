package io.github.lockring;

/** A lease has ended before its release. Another holder may have had the lock during the work. */
public final class LockLostException extends LockringException {
  private static final long serialVersionUID = 1;

  /** Creates the exception, for example in a test. */
  public LockLostException(String message) {
    this(message, null);
  }

  /** Creates the exception with what the interrupted work has thrown, or null. */
  public LockLostException(String message, Throwable cause) {
    super(message, cause);
  }
}
