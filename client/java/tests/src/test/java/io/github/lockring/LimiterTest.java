package io.github.lockring;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.ArrayList;
import java.util.List;
import org.junit.jupiter.api.Test;

class LimiterTest {
  @Test
  void oldestCallerThatStillWaitsGoesFirst() {
    var limiter = new Limiter(0);
    var served = new ArrayList<Integer>();
    limiter.acquire().complete(false);
    List.of(0, 1, 2).forEach(number -> limiter.acquire().thenRun(() -> served.add(number)));

    limiter.release();
    limiter.release();
    assertEquals(List.of(0, 1), served);
  }
}
