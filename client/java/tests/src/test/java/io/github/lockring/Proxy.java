package io.github.lockring;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URI;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;

/** Forwards connections to a node, until it is cut. It keeps its port from other tests. */
final class Proxy {
  private final ServerSocket listener = new ServerSocket(0, 50, InetAddress.getByName("127.0.0.1"));
  private final ExecutorService threads = Executors.newCachedThreadPool(Threads.named("proxy"));
  private final Set<Socket> sockets = ConcurrentHashMap.newKeySet();
  private volatile boolean isCut;

  Proxy(String endpoint) throws IOException {
    var node = URI.create(endpoint);
    threads.submit(
        () -> {
          while (true) {
            var near = listener.accept();
            var far = new Socket(node.getHost(), node.getPort());
            sockets.addAll(List.of(near, far));
            if (isCut) {
              cut();
            }
            threads.submit(() -> near.getInputStream().transferTo(far.getOutputStream()));
            threads.submit(() -> far.getInputStream().transferTo(near.getOutputStream()));
          }
        });
  }

  String endpoint() {
    return "http://127.0.0.1:" + listener.getLocalPort();
  }

  void cut() throws IOException {
    isCut = true;
    for (var socket : sockets) {
      socket.close();
      sockets.remove(socket);
    }
  }
}
