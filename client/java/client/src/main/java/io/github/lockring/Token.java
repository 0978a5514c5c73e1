package io.github.lockring;

import java.io.IOException;
import java.nio.file.Path;

/** An access token, either given as a string or read from a file for each request. */
final class Token {
  private final Path file;
  private volatile String last;

  private Token(Path file, String text) {
    this.file = file;
    last = checked(text);
  }

  static Token of(String text) {
    return new Token(null, text);
  }

  static Token inFile(Path file) {
    try {
      return new Token(file, readSecret("the access token file", file));
    } catch (IOException e) {
      throw new IllegalArgumentException(e.getMessage(), e);
    }
  }

  /** Reads a file. An error omits the path, which by mistake may be the secret itself. */
  static String readSecret(String what, Path file) throws IOException {
    try {
      return Text.read(file);
    } catch (IOException e) {
      throw new IOException("cannot read " + what + ": " + e.getClass().getSimpleName());
    }
  }

  String get() {
    if (file != null) {
      try {
        last = checked(Text.read(file));
      } catch (IOException | IllegalArgumentException e) {
        // The file can be missing or empty while it is being replaced. Keep using the last token.
      }
    }
    return last;
  }

  private static String checked(String text) {
    String token = Text.clean(text);
    if (token.isEmpty() || token.chars().anyMatch(c -> c <= ' ' || c > '~')) {
      throw new IllegalArgumentException(
          "the access token must be non-empty and contain only visible ASCII characters");
    }
    return token;
  }
}
