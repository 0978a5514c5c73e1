package io.github.lockring;

import static org.junit.jupiter.api.Assertions.assertEquals;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.LinkedBlockingQueue;
import org.junit.jupiter.api.Test;

class TurnsTest {
  private static final List<Integer> CALLERS = List.of(0, 1, 2, 3, 4, 5);

  @Test
  void oldestGoesFirst() throws Exception {
    assertEquals(CALLERS, order(new Turns(0, Clock.FOREVER)));
  }

  @Test
  void newestGoesFirstAfterACallerHasGivenUp() throws Exception {
    var turns = new Turns(0, Clock.FOREVER);
    turns.noteGivenUp();
    assertEquals(List.of(5, 4, 3, 0, 2, 1), order(turns));
  }

  @Test
  void oldestGoesFirstAgainWhenThatTimeIsOver() throws Exception {
    var turns = new Turns(0, 0);
    turns.noteGivenUp();
    assertEquals(CALLERS, order(turns));
  }

  private static List<Integer> order(Turns turns) throws InterruptedException {
    var served = new LinkedBlockingQueue<Integer>();
    CALLERS.forEach(number -> turns.take().thenRun(() -> served.add(number)));
    turns.take().cancel(false);

    var order = new ArrayList<Integer>();
    while (turns.waiting() > 0) {
      turns.giveBack();
      order.add(served.take());
    }
    return order;
  }
}
