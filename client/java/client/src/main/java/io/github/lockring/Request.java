package io.github.lockring;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonObject;
import java.net.URLEncoder;
import java.security.SecureRandom;
import java.util.HexFormat;

/**
 * An HTTP API request. A write has an idempotency key, so that the request takes effect only once,
 * however often it is sent.
 */
record Request(String method, String path, String body, String idempotencyKey) {
  static final String ACQUIRE_ANY_PATH = "/v1/acquire-any";

  private static final SecureRandom RANDOM = new SecureRandom();

  /** Returns 32 random hex characters, for a session ID or an idempotency key. */
  static String randomId() {
    var bytes = new byte[16];
    RANDOM.nextBytes(bytes);
    return HexFormat.of().formatHex(bytes);
  }

  static Request get(String path) {
    return new Request("GET", path, null, null);
  }

  static Request post(String path, JsonObject body) {
    return new Request("POST", path, body.toString(), randomId());
  }

  static Request put(String path, JsonObject body) {
    return new Request("PUT", path, body.toString(), randomId());
  }

  static Request delete(String path) {
    return new Request("DELETE", path, null, randomId());
  }

  boolean isAcquire() {
    return path.endsWith("/acquire") || path.equals(ACQUIRE_ANY_PATH);
  }

  int bytes() {
    return path.length() + (body == null ? 0 : body.getBytes(UTF_8).length);
  }

  /** Returns the JSON of this write in a batch. The path is percent-encoded. */
  String batchEntry() {
    String head = "{\"method\":\"" + method + "\",\"path\":\"" + path;
    String key = "\",\"idempotency_key\":\"" + idempotencyKey + "\"";
    return head + key + (body == null ? "}" : ",\"body\":" + body + "}");
  }

  static String lockPath(String name) {
    return "/v1/locks/" + encode(name);
  }

  static String encode(String name) {
    return URLEncoder.encode(name, UTF_8).replace("+", "%20");
  }
}
