package io.github.lockring;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.time.Duration;
import java.util.List;

/** Thrown when the cluster rejects a request, for example because the access token is invalid. */
public final class RefusedException extends LockringException {
  private static final long serialVersionUID = 1;

  private final String code;
  private final boolean isWithoutEffect;
  private final String delayCause;
  private final Duration retryAfter;

  /** Why the session ended, from the {@code cause} field of the response, or an empty string. */
  final String sessionEnd;

  /** Whether an operator broke a lease of the session that has ended. */
  private final boolean isBroken;

  /** The checkpoint's current version, if the code is {@code version_stale}. */
  final long version;

  /** Whether the request would exceed a storage quota. */
  final boolean isFull;

  /** Creates the exception, for example in a test. */
  public RefusedException(String code, String message) {
    super(message, null);
    this.code = code;
    isWithoutEffect = false;
    delayCause = null;
    retryAfter = null;
    sessionEnd = "";
    isBroken = false;
    version = 0;
    isFull = false;
  }

  RefusedException(JsonObject problem) {
    super(message(problem), null);
    code = Response.textOrEmpty(problem, "code");
    isWithoutEffect = Response.textOrEmpty(problem, "certainty").equals("no_effect");
    delayCause =
        Response.optional(problem, "delay_cause").map(JsonElement::getAsString).orElse(null);
    retryAfter =
        Response.optional(problem, "retry_after_ms")
            .map(millis -> Duration.ofMillis(millis.getAsLong()))
            .orElse(null);
    sessionEnd = Response.textOrEmpty(problem, "cause");
    isBroken = Response.optional(problem, "broken_fence").isPresent();
    version = Response.optional(problem, "version").map(JsonElement::getAsLong).orElse(0L);
    isFull = Response.textOrEmpty(problem, "limit").equals("stored_mib");
  }

  /** Returns the error code of the HTTP API, such as {@code forbidden}. */
  public String code() {
    return code;
  }

  static boolean hasCode(Throwable error, String... codes) {
    return Futures.cause(error) instanceof RefusedException e && List.of(codes).contains(e.code);
  }

  /** Returns whether the cluster has rejected an attempt that is known to have had no effect. */
  static boolean isWithoutEffect(Throwable error) {
    return error instanceof RefusedException e && e.isWithoutEffect;
  }

  /** Converts this rejection, which must be for a lock that was not free, to a timeout. */
  LockTimeoutException asTimeout(LockRequest request) {
    String message = "could not acquire " + request + " within the wait time: " + getMessage();
    return new LockTimeoutException(message, delayCause, retryAfter);
  }

  boolean isTemporary() {
    return hasCode(this, "unready", "indeterminate", "limit");
  }

  /** Returns whether the request was rejected because its session or lease has ended. */
  boolean hasEnded() {
    return hasCode(this, "session_gone", "lease_ended", "fence_stale");
  }

  /** Returns whether the session has expired or was closed, and no lease was taken away before. */
  boolean hasEndedWithoutLoss() {
    return !isBroken && (sessionEnd.equals("expired") || sessionEnd.equals("closed"));
  }

  private static String message(JsonObject problem) {
    String code = Response.textOrEmpty(problem, "code");
    String message = code + ": " + Response.textOrEmpty(problem, "detail");
    return code.equals("unauthenticated")
        ? message
            + " (set a valid access token with LOCKRING_TOKEN or LockringClient.Builder.token)"
        : message;
  }
}
