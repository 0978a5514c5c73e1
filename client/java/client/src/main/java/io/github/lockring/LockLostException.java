package io.github.lockring;

/** A lease has ended before its release. Another holder may have had the lock during the work. */
public final class LockLostException extends LockringException {
  private static final long serialVersionUID = 1;

  LockLostException(String message, Throwable cause) {
    super(message, cause);
  }
}
