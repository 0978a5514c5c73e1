package io.github.lockring;

/** No node has served a request in time. The message has the last failure of each node. */
public final class UnavailableException extends LockringException {
  private static final long serialVersionUID = 1;

  /** Creates the exception, for example in a test. */
  public UnavailableException(String message) {
    super(message, null);
  }
}
