package io.github.lockring;

import static java.util.concurrent.TimeUnit.MILLISECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import java.util.Optional;

/** A successful response. {@code sent} is the time just before the request was sent. */
record Response(int status, JsonObject body, long revision, long sent) {
  private static final long SLEW_ALLOWANCE_MAX = SECONDS.toNanos(10);

  /** Returns a field's value, or an empty result if the field is absent or JSON null. */
  static Optional<JsonElement> optional(JsonObject object, String field) {
    return Optional.ofNullable(object.get(field)).filter(value -> !value.isJsonNull());
  }

  static String textOrEmpty(JsonObject object, String field) {
    return optional(object, field).map(JsonElement::getAsString).orElse("");
  }

  /** Returns one of the responses in the response to a batch. Throws unless it reports success. */
  Response entry(int nth) {
    var entry = body.getAsJsonArray("responses").get(nth).getAsJsonObject();
    int entryStatus = entry.get("status").getAsInt();
    if (entryStatus >= 300) {
      throw new RefusedException(entry.getAsJsonObject("body"));
    }
    return new Response(entryStatus, entry.getAsJsonObject("body"), revision, sent);
  }

  /**
   * Converts a remaining time in this response to a local deadline. The time is counted from when
   * the request was sent, and is reduced by an allowance for a slow clock: 1% for drift, and 9% up
   * to 10 s for a time daemon that slews the clock.
   */
  long localDeadline(JsonElement millis) {
    long remaining = MILLISECONDS.toNanos(millis.getAsLong());
    return sent + remaining - remaining / 100 - Math.min(remaining / 100 * 9, SLEW_ALLOWANCE_MAX);
  }
}
