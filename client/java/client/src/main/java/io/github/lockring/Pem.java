package io.github.lockring;

import java.io.ByteArrayInputStream;
import java.io.IOException;
import java.nio.charset.StandardCharsets;
import java.nio.file.Path;
import java.security.GeneralSecurityException;
import java.security.KeyFactory;
import java.security.KeyStore;
import java.security.PrivateKey;
import java.security.PublicKey;
import java.security.Signature;
import java.security.cert.Certificate;
import java.security.cert.CertificateFactory;
import java.security.interfaces.RSAKey;
import java.security.spec.PKCS8EncodedKeySpec;
import java.util.Base64;
import java.util.function.Supplier;
import java.util.regex.Pattern;
import javax.net.ssl.KeyManager;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.TrustManager;
import javax.net.ssl.TrustManagerFactory;

/** The PEM files for TLS. Each path can be null, but a certificate requires a key. */
record Pem(Path ca, Path certificate, Path key) {
  private static final Pattern PKCS8_KEY =
      Pattern.compile("-----BEGIN PRIVATE KEY-----([^-]+)-");

  /**
   * Returns a supplier of the TLS context. The supplier returns the same context until the
   * certificate and key files are replaced.
   */
  Supplier<SSLContext> contexts() {
    try {
      var roots = ca == null ? null : roots(ca);
      if (key != null) {
        return new Reloader(roots);
      }
      var fixed = context(null, roots);
      return () -> fixed;
    } catch (IOException | GeneralSecurityException e) {
      throw new IllegalArgumentException(
          "the CA certificate, client certificate and key must be readable PEM files: " + e, e);
    }
  }

  /**
   * Reloads the client certificate and key when their files change, and keeps the last valid,
   * matching pair. Each new pair gets a new context, so that a TLS session that was established
   * with the old certificate cannot be resumed.
   */
  private final class Reloader implements Supplier<SSLContext> {
    private final TrustManager[] roots;
    private String lastCertificate;
    private String lastKey;
    private SSLContext context;

    Reloader(TrustManager[] roots) throws IOException, GeneralSecurityException {
      this.roots = roots;
      load();
    }

    @Override
    public synchronized SSLContext get() {
      try {
        load();
      } catch (IOException | GeneralSecurityException | IllegalArgumentException e) {
        // The two files are not replaced atomically, so they can be missing or mismatched during a
        // rotation. Keep using the previous context.
      }
      return context;
    }

    private void load() throws IOException, GeneralSecurityException {
      // The file of the certificate can also contain the key.
      String newCertificate = Token.readSecret("the file in LOCKRING_CERT", certificate);
      String newKey = Token.readSecret("the file in LOCKRING_KEY", key);
      if (newCertificate.equals(lastCertificate) && newKey.equals(lastKey)) {
        return;
      }

      lastCertificate = newCertificate;
      lastKey = newKey;
      context = context(identity(certificates(certificate, newCertificate), newKey), roots);
    }
  }

  private static SSLContext context(KeyManager[] identity, TrustManager[] roots)
      throws GeneralSecurityException {
    var context = SSLContext.getInstance("TLS");
    context.init(identity, roots, null);
    return context;
  }

  private static TrustManager[] roots(Path file) throws IOException, GeneralSecurityException {
    var store = emptyStore();
    for (var certificate : certificates(file, Text.read(file))) {
      store.setCertificateEntry("root-" + store.size(), certificate);
    }
    var factory = TrustManagerFactory.getInstance(TrustManagerFactory.getDefaultAlgorithm());
    factory.init(store);
    return factory.getTrustManagers();
  }

  private KeyManager[] identity(Certificate[] chain, String keyText)
      throws IOException, GeneralSecurityException {
    var pem = PKCS8_KEY.matcher(keyText);
    if (!pem.find()) {
      throw new IOException(
          key + " contains no unencrypted PKCS #8 key; convert it with `openssl pkey`");
    }
    var encoded = new PKCS8EncodedKeySpec(Base64.getMimeDecoder().decode(pem.group(1)));
    var privateKey =
        KeyFactory.getInstance(chain[0].getPublicKey().getAlgorithm()).generatePrivate(encoded);
    if (!matches(privateKey, chain[0].getPublicKey())) {
      throw new IOException(key + " does not match the certificate " + certificate);
    }

    var store = emptyStore();
    store.setKeyEntry("client", privateKey, new char[0], chain);
    var factory = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
    factory.init(store, new char[0]);
    return factory.getKeyManagers();
  }

  /** Returns whether a private key matches a public key. {@link KeyStore} does not check this. */
  private static boolean matches(PrivateKey key, PublicKey certified)
      throws GeneralSecurityException {
    if (key instanceof RSAKey ours && certified instanceof RSAKey theirs) {
      return ours.getModulus().equals(theirs.getModulus());
    }

    String algorithm = key.getAlgorithm();
    var signature = Signature.getInstance(algorithm.equals("EC") ? "SHA256withECDSA" : algorithm);
    signature.initSign(key);
    signature.update(certified.getEncoded());
    byte[] signed = signature.sign();

    signature.initVerify(certified);
    signature.update(certified.getEncoded());
    return signature.verify(signed);
  }

  private static Certificate[] certificates(Path file, String text)
      throws IOException, GeneralSecurityException {
    try (var input = new ByteArrayInputStream(text.getBytes(StandardCharsets.UTF_8))) {
      var all = CertificateFactory.getInstance("X.509").generateCertificates(input);
      if (all.isEmpty()) {
        throw new IOException(file + " contains no certificate in PEM format");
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
