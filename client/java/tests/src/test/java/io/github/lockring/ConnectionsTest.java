package io.github.lockring;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.net.URI;
import java.net.http.HttpRequest;
import javax.net.ssl.SSLContext;
import org.junit.jupiter.api.Test;

class ConnectionsTest {
  @Test
  void droppedConnectionsAreClosedAfterTheirLastRequest() throws Exception {
    var tls = SSLContext.getDefault();
    var connections = new Connections(() -> tls, Threads.REQUESTS);
    try (var server = new ServerSocket(0, 50, InetAddress.getByName("127.0.0.1"))) {
      var url = URI.create("http://127.0.0.1:" + server.getLocalPort());
      var request = HttpRequest.newBuilder(url).build();
      var slow = connections.send(request, Clock.FOREVER);
      var busy = acceptRequest(server);
      var quick = connections.send(request, Clock.FOREVER);
      var idle = acceptRequest(server);
      answer(idle);
      quick.get();
      // As in a program that has run for a while, they are now old objects, which are rarely freed.
      System.gc();

      connections.dropIdle();
      var later = connections.send(request, Clock.FOREVER);
      answer(acceptRequest(server));
      assertEquals(200, later.get().status());
      answer(busy);
      assertEquals(200, slow.get().status());
      assertEquals(-1, idle.getInputStream().read());
      assertEquals(-1, busy.getInputStream().read());
    }
  }

  @Test
  void outageBehindProxyDoesNotReplaceThePoolForEachAttempt() throws Exception {
    var tls = SSLContext.getDefault();
    var connections = new Connections(() -> tls, Threads.REQUESTS);
    try (var server = new ServerSocket(0, 50, InetAddress.getByName("127.0.0.1"))) {
      var url = URI.create("http://127.0.0.1:" + server.getLocalPort());
      var request = HttpRequest.newBuilder(url).build();
      var refused = connections.send(request, Clock.FOREVER);
      var socket = acceptRequest(server);
      String response = "HTTP/1.1 503 Service Unavailable\r\nContent-Length: 2\r\n\r\n{}";
      socket.getOutputStream().write(response.getBytes(UTF_8));
      refused.get();

      connections.dropIdle();
      var retry = connections.send(request, Clock.FOREVER);
      assertEquals('G', socket.getInputStream().read());
      retry.cancel(false);
      connections.close();
    }
  }

  @Test
  void requestThatRacesWithCloseOpensNothing() throws Exception {
    var tls = SSLContext.getDefault();
    var connections = new Connections(() -> tls, Threads.REQUESTS);
    connections.close();
    var request = HttpRequest.newBuilder(URI.create("http://127.0.0.1:1")).build();
    var error = connections.send(request, Clock.FOREVER).handle((response, it) -> it).get();
    assertEquals(LockringClient.closed().getMessage(), error.getMessage());
  }

  private static Socket acceptRequest(ServerSocket server) throws IOException {
    server.setSoTimeout(60_000);
    var socket = server.accept();
    socket.setSoTimeout(60_000);
    var head = new BufferedReader(new InputStreamReader(socket.getInputStream(), UTF_8));
    while (!head.readLine().isEmpty()) {}
    return socket;
  }

  private static void answer(Socket socket) throws IOException {
    String response = "HTTP/1.1 200 OK\r\nContent-Length: 2\r\n\r\n{}";
    socket.getOutputStream().write(response.getBytes(UTF_8));
  }
}
