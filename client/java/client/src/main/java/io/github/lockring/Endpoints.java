package io.github.lockring;

import java.net.URI;
import java.net.URISyntaxException;
import java.util.List;
import java.util.Locale;
import java.util.regex.Pattern;

/**
 * Turns a list of endpoints into URLs, each with a scheme in lower case and without a trailing
 * slash. Requests must be encrypted if the user has given TLS settings, and the default scheme must
 * not let an access token leave the host unencrypted.
 */
record Endpoints(boolean hasTls, boolean hasToken) {
  /** The endpoints of {@code lockring dev}. */
  static final String DEFAULT = "http://127.0.0.1:7420,http://127.0.0.1:7430,http://127.0.0.1:7440";

  private static final Pattern SEPARATOR = Pattern.compile("[,\\p{IsWhite_Space}]");
  private static final Pattern LOOPBACK =
      Pattern.compile("(?i)localhost|127(\\.(25[0-5]|2[0-4]\\d|1?\\d?\\d)){3}|\\[::1]");

  /** Returns at least one URL, or throws an {@link IllegalArgumentException}. */
  List<String> parse(String list) {
    // Check the whole list first: other errors quote an endpoint, and a password can contain a
    // separator.
    if (list.matches("(?s).*[@?#].*")) {
      throw new IllegalArgumentException(
          "endpoint must not contain credentials, a query or a fragment (@, ? or #)");
    }
    var urls =
        SEPARATOR
            .splitAsStream(Text.clean(list))
            .filter(endpoint -> !endpoint.isEmpty())
            .map(this::url)
            .toList();
    if (urls.isEmpty()) {
      throw new IllegalArgumentException("at least one endpoint is required");
    }
    return urls;
  }

  private String url(String endpoint) {
    String[] parts = endpoint.split("://", 2);
    boolean hasScheme = parts.length == 2;
    String defaultScheme = hasTls ? "https" : "http";
    String scheme = hasScheme ? parts[0].toLowerCase(Locale.ROOT) : defaultScheme;
    String url = scheme + "://" + parts[parts.length - 1].replaceFirst("/+$", "");

    var parsed = validate(url, endpoint);
    if (parsed.getPath().endsWith("/v1")) {
      throw new IllegalArgumentException(
          "endpoint " + endpoint + " must not end with /v1, which the client adds");
    }
    if (hasTls && scheme.equals("http")) {
      throw new IllegalArgumentException(
          "endpoint " + endpoint + " is not encrypted, but TLS is configured; use https://");
    }
    if (hasToken && !hasTls && !hasScheme && !LOOPBACK.matcher(parsed.getHost()).matches()) {
      throw new IllegalArgumentException(
          ("endpoint %1$s needs a scheme; use https://%1$s, or http://%1$s to send the access"
                  + " token unencrypted")
              .formatted(endpoint));
    }
    return url;
  }

  private static URI validate(String url, String endpoint) {
    try {
      var parsed = new URI(url);
      int port = parsed.getPort();
      if (url.matches("https?://.*") && parsed.getHost() != null && port != 0 && port <= 65_535) {
        return parsed;
      }
    } catch (URISyntaxException e) {
      // The message below says what is expected.
    }
    throw new IllegalArgumentException(
        "endpoint must be http[s]://HOST[:PORT][/PATH], with no underscore in HOST, got \"%s\""
            .formatted(endpoint));
  }
}
