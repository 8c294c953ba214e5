package hub

import (
	"errors"
	"fmt"
	"net/url"
)

// Reason is the contract's name for a kind of failure.
type Reason string

const (
	AccessDenied      Reason = "AccessDenied"
	EmptyManifest     Reason = "EmptyManifest"
	IntegrityMismatch Reason = "IntegrityMismatch"
	InvalidManifest   Reason = "InvalidManifest"
	RevisionNotFound  Reason = "RevisionNotFound"
	SourceUnavailable Reason = "SourceUnavailable"
)

// Error is a failure whose message is safe to publish: it names no repository, token or URL.
type Error struct {
	Reason  Reason
	Message string
}

func (e *Error) Error() string { return e.Message }

// Errorf returns an Error with a formatted message.
func Errorf(reason Reason, format string, args ...any) error {
	return &Error{Reason: reason, Message: fmt.Sprintf(format, args...)}
}

// ReasonOf returns the reason of an Error, and SourceUnavailable for any other error.
func ReasonOf(err error) Reason {
	if failure, ok := errors.AsType[*Error](err); ok {
		return failure.Reason
	}
	return SourceUnavailable
}

// unreachable describes a failed request. A *url.Error prints its URL, which names the repository
// and carries a signature after a redirect, so only its cause is kept.
func unreachable(err error) error {
	if failure, ok := errors.AsType[*url.Error](err); ok {
		err = failure.Err
	}
	return Errorf(SourceUnavailable, "the hub did not answer: %v", err)
}
