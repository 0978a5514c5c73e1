package io.github.lockring;

import java.io.FileInputStream;
import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManager;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;

/** The files for TLS. Each can be null, but a certificate needs its key. */
record Pem(Path ca, Path certificate, Path key) {
  private static final Pattern KEY = Pattern.compile("-----BEGIN PRIVATE KEY-----([^-]+)-");

  SSLContext context() {
    try {
      var context = SSLContext.getInstance("TLS");
      context.init(
          key == null ? null : identity(certificate, key), ca == null ? null : roots(ca), null);
      return context;
    } catch (IOException | GeneralSecurityException e) {
      throw new IllegalArgumentException(
          "the CA, the certificate and its key must be PEM files: " + e, e);
    }
  }

  private static TrustManager[] roots(Path file) throws IOException, GeneralSecurityException {
    var store = emptyStore();
    for (var certificate : certificates(file)) {
      store.setCertificateEntry("root-" + store.size(), certificate);
    }
    var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    factory.init(store);
    return factory.getTrustManagers();
  }

  private static KeyManager[] identity(Path certificateFile, Path keyFile)
      throws IOException, GeneralSecurityException {
    var pem = KEY.matcher(Files.readString(keyFile));
    if (!pem.find()) {
      throw new IOException(
          keyFile + " has no unencrypted PKCS #8 key; convert it with `openssl pkey`");
    }
    var chain = certificates(certificateFile);
    var encoded = new PKCS8EncodedKeySpec(Base64.getMimeDecoder().decode(pem.group(1)));
    var key =
        KeyFactory.getInstance(chain[0].getPublicKey().getAlgorithm()).generatePrivate(encoded);
    var store = emptyStore();
    store.setKeyEntry("client", key, new char[0], chain);
    var factory = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
    factory.init(store, new char[0]);
    return factory.getKeyManagers();
  }

  private static Certificate[] certificates(Path file)
      throws IOException, GeneralSecurityException {
    try (var input = new FileInputStream(file.toFile())) {
      var all = CertificateFactory.getInstance("X.509").generateCertificates(input);
      if (all.isEmpty()) {
        throw new IOException(file + " has no certificate");
      }
      return all.toArray(Certificate[]::new);
    }
  }

  private static KeyStore emptyStore() throws IOException, GeneralSecurityException {
    var store = KeyStore.getInstance("PKCS12");
    store.load(null, null);
    return store;
  }
}
