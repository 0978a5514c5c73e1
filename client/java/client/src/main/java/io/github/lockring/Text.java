package io.github.lockring;

import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.stream.Collectors;

/** Accepts secrets, certificates and settings in the form in which people save or paste them. */
final class Text {
  private Text() {}

  /** Removes byte order marks, and the whitespace around the text and around each of its lines. */
  static String clean(String text) {
    // Unlike its equivalents in the other clients, `strip` would keep a no-break space.
    var lines = text.replace("\ufeff", "").replace('\u00a0', ' ').strip().lines();
    return lines.map(String::strip).collect(Collectors.joining("\n"));
  }

  /** Returns the cleaned text of a file. The comments in a PEM file can have any encoding. */
  static String read(Path file) throws IOException {
    return clean(new String(Files.readAllBytes(file), StandardCharsets.UTF_8));
  }
}
