package lockring

import (
	"context"
	"encoding/json"
	"errors"
	"testing"
	"time"
)

// waitingSession returns a session that expires after this time.
func waitingSession(t *testing.T, left time.Duration) *session {
	s := newSession(nil, "", settings{}, now()+left)
	t.Cleanup(func() { s.end(context.Canceled) })
	return s
}

func renew(t *testing.T, s *session, text string) {
	var response renewal
	if err := json.Unmarshal([]byte(text), &response); err != nil {
		t.Fatal(err)
	}
	s.renewed(now(), response)
}

func TestLostStaysLost(t *testing.T) {
	s := waitingSession(t, time.Hour)
	s.state.expires = now() // as after a pause of the process, before the timer has run
	renew(t, s, `{"expires_in_ms": 3600000}`)
	if err := s.check(); err != errExpired {
		t.Error(err)
	}
}

func TestRevocationBeforeTheGrantIsKept(t *testing.T) {
	s := waitingSession(t, time.Hour)
	renew(t, s, `{"expires_in_ms": 3600000, "revoked": [{"ends_in_ms": 60000}]}`)
	s.granted(now(), grant{Leases: []lease{{Lock: "a", Fence: 1}}})
	renew(t, s, `{"expires_in_ms": 3600000, "leases": 1}`)
	left := s.state.hardDeadline - now()
	if left > time.Minute || s.state.revocation.Deadline.IsZero() {
		t.Error(left, s.state.revocation)
	}
}

func TestRenewalDeliversOnlyTheAwaitedGrant(t *testing.T) {
	s := waitingSession(t, time.Hour)
	ctx, stop := s.awaitGrant(context.Background(), "b")
	defer stop()
	if renew(t, s, `{"granted": {"lock": "a", "mode": "exclusive", "fence": 5}}`); ctx.Err() != nil {
		t.Error(s.state.fences)
	}
	renew(t, s, `{"granted": {"lock": "b", "mode": {"permits": 1, "of": 5}, "fence": 2,
		"index": 3, "hold_ends_in_ms": 60000}}`)
	if len(s.state.fences) != 1 || s.state.indexes["b"] != 3 ||
		s.state.hardDeadline > now()+time.Minute || context.Cause(ctx) != errGrantedByRenewal {
		t.Error(s.state.fences, s.state.indexes, context.Cause(ctx))
	}
	if renew(t, s, `{"expires_in_ms": 3600000, "missing": [2]}`); !errors.Is(s.check(), ErrLost) {
		t.Error(s.check())
	}
}
