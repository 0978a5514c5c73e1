package lockring

import (
	"context"
	"net"
	"testing"
)

func TestShortDeadlineMovesOnFromAFrozenNode(t *testing.T) {
	t.Parallel()
	frozen, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer frozen.Close()
	c, err := newCluster(Config{Endpoints: "http://" + frozen.Addr().String() + ",http://127.0.0.1:1"})
	if err != nil {
		t.Fatal(err)
	}
	c.preferred = c.nodes[0]

	// On a busy machine, the deadline can be near before the attempt begins.
	for range 3 {
		ctx, cancel := context.WithTimeout(t.Context(), 3*slowAfter)
		c.try(ctx, &request{kind: kindJoin, method: "POST", path: "/v1/locks/a/acquire"}, failures{})
		cancel()
		if c.pick() == c.nodes[1] {
			return
		}
	}
	t.Error("the frozen node is still preferred")
}
