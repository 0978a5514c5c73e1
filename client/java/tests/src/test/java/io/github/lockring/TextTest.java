package io.github.lockring;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.nio.file.Files;
import java.nio.file.Path;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

class TextTest {
  private static String pasted(Object text) {
    return "\ufeff" + text.toString().replace("\n", " \r\n  ") + " \r\n";
  }

  @Test
  void filesAndVariablesWorkAsTheyArePasted(@TempDir Path folder) throws Exception {
    var create = "openssl req -x509 -newkey ed25519 -nodes -subj /CN=test -keyout key -out cert";
    var openssl = new ProcessBuilder(create.split(" ")).directory(folder.toFile());
    assertEquals(0, openssl.start().waitFor());
    var token = Files.writeString(folder.resolve("token"), "secret");
    var cert = folder.resolve("cert");
    var key = folder.resolve("key");
    for (var file : List.of(token, cert, key)) {
      Files.writeString(file, pasted(Files.readString(file)));
    }

    var variables = new HashMap<String, String>();
    Map.of("TOKEN", "", "TOKEN_FILE", token, "CACERT", cert, "CERT", cert, "KEY", key)
        .forEach((name, value) -> variables.put("LOCKRING_" + name, pasted(value)));
    variables.put("LOCKRING_ENDPOINTS", pasted("127.0.0.1:1"));
    LockringClient.builder().env(variables).build().close();
    assertEquals("secret", Token.inFile(token).get());
  }
}
