package hub

import (
	"errors"
	"fmt"
	"net"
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

// unreachable describes a failed request. The errors of net/http quote URLs, which name the
// repository and carry a signature after a redirect, so only an error of the network is repeated.
func unreachable(err error) error {
	if cause, ok := errors.AsType[*net.OpError](err); ok {
		return Errorf(SourceUnavailable, "the hub cannot be reached: %v", cause)
	}
	return Errorf(SourceUnavailable, "the hub sent no valid answer")
}
