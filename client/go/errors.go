package lockring

import (
	"errors"
	"fmt"
	"net/http"
	"slices"
)

// The errors that this package returns wrap the following values, so test for them with
// [errors.Is].
var (
	// ErrHeld indicates that a lock is not free: either it has another holder, or it is temporarily
	// unavailable because of [LockDelay] or [Lock.Complete]. The DelayCause field of the [Error]
	// distinguishes these cases.
	ErrHeld = errors.New("the lock is held or delayed")
	// ErrLost indicates that a lease ended before the lock was released, so another client may hold
	// the lock.
	ErrLost = errors.New("lock lost")
	// ErrUnlocked indicates that the application has released the lock.
	ErrUnlocked = errors.New("the lock was released")
	// ErrClosed indicates that the application has closed the client, ring or ring member.
	ErrClosed = errors.New("the client is closed")
	// ErrUnavailable indicates that no node served a request within the timeout.
	ErrUnavailable = errors.New("the cluster is unavailable")
	// ErrOtherCluster indicates that all nodes now belong to a different cluster from the one that
	// this client has been using. The new cluster does not know the client's locks. Stop the work
	// that the locks protect, and create a new client.
	ErrOtherCluster = errors.New("all nodes belong to a different cluster from the one this " +
		"client has been using; stop all lock holders and create a new client")
)

var (
	errExpired     = fmt.Errorf("%w: the session could not be renewed within its TTL", ErrLost)
	errLostByClose = fmt.Errorf("%w: %w", ErrLost, ErrClosed)
	errMaxHold     = fmt.Errorf("%w: the lease reached its maximum hold time", ErrLost)

	errBroken = fmt.Errorf(
		"%w: the lease no longer exists, usually because an operator broke the lock", ErrLost)

	errEndedByOperator = &Error{
		Status: http.StatusGone, Code: "session_gone", Cause: "ended_by_operator",
		Detail: "an operator terminated the session",
	}
)

// An Error is a response in which the cluster rejects a request. Use [errors.As] to extract it from
// the errors that this package returns.
type Error struct {
	// Status is the HTTP status code.
	Status int `json:"status"`
	// Code is the machine-readable error code. The /docs page of each node lists the codes.
	Code string `json:"code"`
	// Detail is a human-readable explanation.
	Detail string `json:"detail"`
	// Cause is the reason why the session ended, if Code is "session_gone".
	Cause string `json:"cause"`
	// Limit is the name of the limit that was exceeded, if Code is "limit".
	Limit string `json:"limit"`

	// DelayCause is the reason why the lock is delayed, if the error matches [ErrHeld]. For
	// example, it is "once_per" if the lock's job has already completed in this period, and
	// "lock_delay" if the previous holder lost the lock. It is empty if other clients are holding
	// or waiting for the lock.
	DelayCause string `json:"delay_cause"`
	// RetryAfterMS is how long to wait before a retry, in milliseconds. If DelayCause is set, this
	// is the remaining time of the delay, or 0 if the delay has elapsed since the cluster
	// responded.
	RetryAfterMS int64 `json:"retry_after_ms"`

	isWithoutEffect bool   // whether the attempt is known to have had no effect
	isBroken        bool   // whether an operator broke a lease of the session that is gone
	version         uint64 // the checkpoint's current version, if Code is "version_stale"
}

func (e *Error) Error() string { return fmt.Sprintf("%s [%s]", e.Detail, e.Code) }

// Is reports whether the error code corresponds to target, so that [errors.Is] can match an Error
// against [ErrHeld] and [ErrLost].
func (e *Error) Is(target error) bool {
	switch e.Code {
	case "held", "delayed", "wait_timeout":
		return target == ErrHeld
	case "session_gone", "lease_ended", "fence_stale":
		return target == ErrLost
	}
	return false
}

// hasCode reports whether err is an *Error with one of the given codes. It does not unwrap err.
func hasCode(err error, codes ...string) bool {
	refusal, isRefusal := err.(*Error)
	return isRefusal && slices.Contains(codes, refusal.Code)
}

// isFinal reports whether err is the definitive result of a request: a success, or a rejection that
// retrying later or on another node would not change.
func isFinal(err error) bool {
	refusal, isRefusal := err.(*Error)
	if !isRefusal {
		return err == nil
	}
	return refusal.Status != http.StatusTooManyRequests && !cannotServe(refusal.Status)
}

// cannotServe reports whether an HTTP status (502 to 504) means that the request should be retried
// on another node.
func cannotServe(status int) bool {
	return status >= http.StatusBadGateway && status <= http.StatusGatewayTimeout
}
