// Package sdk has the types that all kinds of Kuorum plugins share.
//
// A plugin is a struct whose exported fields are its JSON configuration. It implements the Plugin interface of each of its
// kinds, and is registered with that kind's package in an init function. The host never runs main.
//
// A member may run several instances of a plugin, and may drop one between two calls. Keep only hints in unexported fields,
// such as a cache.
package sdk

import "time"

// Ctx is the state of the member at the time of a call.
type Ctx struct {
	Now             time.Time // in UTC, to the millisecond
	Seed            uint64    // differs from call to call, for sampling
	Revision        int64     // the snapshot that the call reads
	CompactRevision int64
	RaftTerm        uint64
	RaftIndex       uint64 // the applied index of that snapshot
	Member          uint64
	Leader          bool
	PolicyEpoch     uint64
	Deadline        time.Duration // how long the call may take
}

// Validator is a plugin that checks its decoded configuration. Every member calls it before the plugin can be activated.
type Validator interface {
	Validate() []FieldError
}

// Initializer is a plugin that prepares its unexported fields. Init runs once in each instance, after Validate.
type Initializer interface {
	Init() error
}

// FieldError is a mistake in a configuration.
type FieldError struct {
	Path    string // as in "limits[2].prefix", or "." for the whole configuration
	Message string
}

func (e FieldError) Error() string { return e.Path + ": " + e.Message }

// Failure is an error that tells the host whether to retry. It may be wrapped. Any other error counts as permanent.
type Failure struct {
	Kind       FailureKind
	Message    string
	RetryAfter time.Duration // only of a transient failure
}

func (f *Failure) Error() string { return f.Message }

// FailureKind says which of [Transient], [Permanent] and [Internal] a failure is.
type FailureKind uint8

const (
	KindTransient FailureKind = iota
	KindPermanent
	KindInternal
)

// Transient returns an error that may clear by itself, such as a network error.
func Transient(message string, retryAfter time.Duration) error {
	return &Failure{Kind: KindTransient, Message: message, RetryAfter: retryAfter}
}

// Permanent returns an error that a retry does not cure.
func Permanent(message string) error { return &Failure{Kind: KindPermanent, Message: message} }

// Internal returns an error that reports a bug in the plugin. Like a panic, it counts towards quarantine.
func Internal(message string) error { return &Failure{Kind: KindInternal, Message: message} }
