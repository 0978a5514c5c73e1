package lockring

import (
	"encoding/json"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"testing"
)

type object = map[string]any

// A fakeHandler returns the status and body of a response, or the status 0 for the usual success.
type fakeHandler func(r *http.Request, body object) (status int, response any)

// startFake starts a server that responds like a node, and returns its endpoint. It grants each
// lock with the fencing token 7.
func startFake(t *testing.T, handle fakeHandler) string {
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		var body object
		json.NewDecoder(r.Body).Decode(&body)
		status, response := handle(r, body)
		if status == 0 {
			status, response = http.StatusOK, usualResponse(r, body)
		}
		w.Header().Set("Lockring-Cluster", "0123456789abcdef-1")
		w.WriteHeader(status)
		json.NewEncoder(w).Encode(response)
	}))
	t.Cleanup(server.Close)
	return server.URL
}

func usualResponse(r *http.Request, body object) object {
	switch {
	case isAcquire(r):
		return object{"lock": "a", "fence": 7, "opened": object{"expires_in_ms": 3_600_000}}
	case strings.HasSuffix(r.URL.Path, "/renew"):
		return object{"omitted": len(body["sessions"].([]any))}
	}
	return object{}
}

func isAcquire(r *http.Request) bool { return strings.HasSuffix(r.URL.Path, "/acquire") }

func fakeClient(t *testing.T, endpoints string) *Client {
	t.Helper()
	client, err := New(Config{
		Endpoints: endpoints, TTL: day, Logger: slog.New(slog.DiscardHandler),
	})
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { client.Close() })
	return client
}

func mustLock(t *testing.T, client *Client, options ...Option) *Lock {
	t.Helper()
	lock, err := client.Lock(t.Context(), "a", options...)
	if err != nil {
		t.Fatal(err)
	}
	return lock
}
