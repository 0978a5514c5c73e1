package lockring

import (
	"testing"
	"time"
)

// checkOrder lets the first caller take the only turn, while the others wait.
func checkOrder(t *testing.T, line *turns, order ...int) {
	t.Helper()
	turn := make([]chan struct{}, len(order))
	leave := make([]func(), len(order))
	for i := range order {
		turn[i], leave[i] = line.join()
	}
	_, leaveWithoutTurn := line.join()
	leaveWithoutTurn()

	for _, i := range order {
		select {
		case <-turn[i]:
			leave[i]()
		default:
			t.Fatalf("caller %d has no turn", i)
		}
	}
	if line.free != 1 {
		t.Errorf("%d turns are free", line.free)
	}
}

func TestOldestGoesFirst(t *testing.T) {
	checkOrder(t, &turns{free: 1, lifoTime: time.Hour}, 0, 1, 2, 3, 4, 5)
}

func TestNewestGoesFirstForAWhileAfterACallerHasGivenUp(t *testing.T) {
	orders := map[time.Duration][]int{time.Hour: {0, 5, 4, 1, 3, 2}, 0: {0, 1, 2, 3, 4, 5}}
	for lifoTime, order := range orders {
		line := &turns{free: 1, lifoTime: lifoTime}
		line.noteGivenUp()
		checkOrder(t, line, order...)
	}
}
