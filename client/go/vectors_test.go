package lockring

// These tests check the tables in tests/vectors/clients.json, which all clients share.

import (
	"crypto/tls"
	"encoding/json"
	"errors"
	"fmt"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"
)

func readTable[T any](t *testing.T, name string) (table T) {
	t.Helper()
	var tables map[string]json.RawMessage
	content, err := os.ReadFile("../../tests/vectors/clients.json")
	if err == nil {
		err = json.Unmarshal(content, &tables)
	}
	if err == nil {
		err = json.Unmarshal(tables[name], &table)
	}
	if err != nil {
		t.Fatal(name, err)
	}
	return table
}

// An outcome is the error that a row expects, if any.
type outcome struct{ Error, Secret string }

func (o outcome) matches(err error) bool {
	if err == nil || o.Error == "" {
		return err == nil && o.Error == ""
	}
	return strings.Contains(err.Error(), o.Error) &&
		(o.Secret == "" || !strings.Contains(err.Error(), o.Secret))
}

func TestConstantsMatchTheTable(t *testing.T) {
	actual := map[string]any{
		"default_endpoints":        defaultEndpoints,
		"default_ttl_ms":           defaultTTL.Milliseconds(),
		"call_timeout_ms":          retryTimeout.Milliseconds(),
		"attempt_timeout_ms":       (&request{kind: kindPlain}).timeout().Milliseconds(),
		"close_timeout_ms":         closeTimeMax.Milliseconds(),
		"health_check_interval_ms": probeInterval.Milliseconds(),
		"health_check_timeout_ms":  (&request{kind: kindProbe}).timeout().Milliseconds(),
		"stream_silence_ms":        (&request{kind: kindStream}).timeout().Milliseconds(),
		"renewal_due_divisor":      renewalDueDivisor,
		"renewal_joins_divisor":    renewalJoinsDivisor,
		"renewal_timeout_divisor":  renewalTimeoutDivisor,
		"sessions_per_renewal_max": requestBytesMax / sessionBytes,
		"hedges_max":               hedgesMax,
		"open_hedges_max":          openHedgesMax,
		"hedge_interval_ms":        hedgeInterval.Milliseconds(),
		"unbatched_writes_max":     unbatchedMax,
		"batches_max":              batchesMax,
		"batches_with_extra_max":   withExtraMax,
		"extra_batch_delay_ms":     extraDelay.Milliseconds(),
		"hold_refresh_divisor":     holdRefreshDivisor,
		"checkpoint_bytes_max":     checkpointBytesMax,
	}
	for name, expected := range readTable[map[string]json.RawMessage](t, "constants") {
		if value := encode(actual[name]); string(value) != string(expected) {
			t.Errorf("%s is %s instead of %s", name, value, expected)
		}
	}
}

func TestEndpointsMatchTheTable(t *testing.T) {
	type row struct {
		Text         string
		Token, TLS   bool
		URLs, Except []string
		outcome
	}
	for _, row := range readTable[[]row](t, "endpoints") {
		if slices.Contains(row.Except, "go") {
			continue
		}
		t.Setenv("LOCKRING_ENDPOINTS", row.Text)
		fromEnv, err := ConfigFromEnv()
		if err != nil {
			t.Fatal(err)
		}
		for _, text := range []string{row.Text, fromEnv.Endpoints} {
			config := Config{Endpoints: text}
			if row.Token {
				config.Token = "token"
			}
			if row.TLS {
				config.TLS = new(tls.Config)
			}
			// Unlike New, this does not look up the hosts.
			endpoints, err := parseEndpoints(config)
			var urls []string
			for _, endpoint := range endpoints {
				urls = append(urls, endpoint.url)
			}
			if !row.matches(err) || !slices.Equal(urls, row.URLs) {
				t.Errorf("%+v: got %q, %v", row, urls, err)
			}
		}
	}
}

func TestTokensMatchTheTable(t *testing.T) {
	type row struct {
		Text, Token string
		outcome
	}
	file := filepath.Join(t.TempDir(), "token")
	for _, row := range readTable[[]row](t, "tokens") {
		if err := os.WriteFile(file, []byte(row.Text), 0o600); err != nil {
			t.Fatal(err)
		}
		for _, config := range []Config{{Token: row.Text}, {TokenFile: file}} {
			token, err := newToken(config)
			if !row.matches(err) || (err == nil && token.get() != row.Token) {
				t.Errorf("%+v: got %v", row, err)
			}
		}
	}
}

func TestDurationsMatchTheTable(t *testing.T) {
	type row struct {
		Setting string
		MS      float64
		SentMS  *float64 `json:"sent_ms"`
	}
	options := map[string]func(time.Duration) Option{
		"ttl": TTL, "lock_delay": LockDelay, "max_hold": MaxHold,
	}
	for _, row := range readTable[[]row](t, "durations") {
		t.Run(fmt.Sprint(row.Setting, " ", row.MS), func(t *testing.T) {
			var sent atomic.Value
			client := fakeClient(t, startFake(t, func(r *http.Request, body object) (int, any) {
				open, _ := body["open"].(object)
				switch {
				case row.Setting == "period" && body["once_per_ms"] != nil:
					sent.Store(body["once_per_ms"])
				case row.Setting == "max_hold" && isAcquire(r):
					sent.Store(body["max_hold_ms"])
				case row.Setting != "period" && isAcquire(r):
					value, _ := open[row.Setting+"_ms"].(float64) // Zero is omitted.
					sent.Store(value)
				}
				return 0, nil
			}))

			var err error
			duration := time.Duration(row.MS*1000) * time.Microsecond
			if row.Setting == "period" {
				err = mustLock(t, client).Complete(duration)
			} else {
				_, err = client.Lock(t.Context(), "a", options[row.Setting](duration))
			}
			if row.SentMS == nil && (err == nil || sent.Load() != nil) ||
				row.SentMS != nil && (err != nil || sent.Load() != *row.SentMS) {
				t.Errorf("sent %v, and got %v", sent.Load(), err)
			}
		})
	}
}

func TestDeadlinesMatchTheTable(t *testing.T) {
	type row struct {
		ReportedMS int64 `json:"reported_ms"`
		ValidMS    int64 `json:"valid_ms"`
	}
	for _, row := range readTable[[]row](t, "deadlines") {
		valid := localDeadline(time.Hour, row.ReportedMS) - time.Hour
		if valid != time.Duration(row.ValidMS)*time.Millisecond {
			t.Errorf("%+v: got %v", row, valid)
		}
	}
}

func TestClosesMatchTheTable(t *testing.T) {
	type row struct {
		Status int
		Body   object
		Result string
	}
	for _, row := range readTable[[]row](t, "closes") {
		client := fakeClient(t, startFake(t, func(r *http.Request, _ object) (int, any) {
			if r.Method == "DELETE" {
				return row.Status, row.Body
			}
			return 0, nil
		}))
		expected := map[string]error{"released": nil, "lost": ErrLost}[row.Result]
		if err := mustLock(t, client).Unlock(); !errors.Is(err, expected) {
			t.Errorf("%+v: got %v", row, err)
		}
	}
}
