/** A client for lockring. Begin with {@link io.github.lockring.LockringClient}. */
module io.github.lockring {
  requires com.google.gson;
  requires java.net.http;

  exports io.github.lockring;
}
