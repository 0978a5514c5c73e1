package main

import (
	"testing"

	"github.com/anishathalye/porcupine"
)

// Regression test: a slow call saw the expiry, and a grant from before it was ordered after it.
func TestSlowCallDoesNotExcuseASecondHolder(t *testing.T) {
	sees := func(seen lease, from, until int64) porcupine.Operation {
		input := observation{lease: seen, returned: until}
		return porcupine.Operation{Input: input, Call: from, Return: until}
	}
	history := []porcupine.Operation{
		sees(lease{"a", 1}, 10, 20),
		sees(lease{}, 50, 2500),
		sees(lease{"b", 2}, 100, 150),
	}

	for expiry, isLinearizable := range map[int64]bool{100: true, 2000: false} {
		locks := model(func(lease) int64 { return expiry })
		if porcupine.CheckOperations(locks, history) != isLinearizable {
			t.Errorf("with an expiry at %d, the result must be %v", expiry, isLinearizable)
		}
	}
}
