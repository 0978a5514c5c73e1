package io.github.lockring;

/** A call has failed. The subclass says why. */
public abstract class LockringException extends RuntimeException {
  private static final long serialVersionUID = 1;

  LockringException(String message, Throwable cause) {
    super(message, cause);
  }
}
