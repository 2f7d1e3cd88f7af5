// Package admission is for plugins that decide whether a write may be proposed. Importing it exports that kind.
package admission

import (
	"strings"

	"kuorum/sdk"
	"kuorum/sdk/internal/instance"
)

// Plugin is called before a put, a delete, a transaction or a lease grant that its manifest matches.
type Plugin interface {
	Check(request Request) (Verdict, error)
}

// Register makes T the plugin. Call it in an init function.
func Register[T any, _ interface {
	*T
	Plugin
}]() {
	instance.Register[T]()
}

// Request is a client's write.
type Request struct {
	Ctx         sdk.Ctx
	User        string // empty without authentication
	Roles       []string
	CertCN      string // empty without a client certificate
	Peer        string // "ip:port"
	Conditional bool   // the operations come from a transaction with compares
	Space       Space
	Ops         []Op // those that the manifest matches, from both branches, in order
}

// Space is the size of this member's database.
type Space struct {
	DBBytes    uint64
	InUseBytes uint64
	QuotaBytes uint64 // 0: none
}

// Op is a [Put], a [Delete] or a [LeaseGrant].
type Op interface {
	// Touches reports whether the operation may write or delete a key with this prefix. It does not read the store.
	Touches(prefix string) bool
	isOp()
}

// Put sets a key. If it keeps the key's value or lease, the fields show what it keeps.
type Put struct {
	Key        []byte
	ValueBytes uint32 // the length of the whole value
	Value      []byte // as the manifest asks: nil, a beginning, or all up to 8 KiB
	Lease      int64  // 0: none
	PrevKV     bool
}

// Delete is a DeleteRange call, or a delete in a transaction.
type Delete struct {
	Key      []byte
	RangeEnd []byte // nil for a single key, and one zero byte for no end
}

// LeaseGrant creates a lease.
type LeaseGrant struct {
	ID         int64 // 0: the server chooses
	TTLSeconds int64
}

// Touches reports whether the key has this prefix.
func (p Put) Touches(prefix string) bool { return strings.HasPrefix(string(p.Key), prefix) }

// Touches reports whether the key, or any possible key of the range, has this prefix.
func (d Delete) Touches(prefix string) bool {
	key, end := string(d.Key), string(d.RangeEnd)
	if end == "" {
		return strings.HasPrefix(key, prefix)
	}
	// Two ranges overlap if both contain the later of their starts.
	start := max(key, prefix)
	return strings.HasPrefix(start, prefix) && (end == "\x00" || start < end)
}

// Touches is false, since a lease grant has no key.
func (LeaseGrant) Touches(string) bool { return false }

func (Put) isOp()        {}
func (Delete) isOp()     {}
func (LeaseGrant) isOp() {}

// Verdict is made by [Allow], [Warn] or [Deny]. Verdicts can be compared with ==.
type Verdict struct {
	Outcome Outcome
	Code    Code
	Message string
}

// Outcome is what becomes of a write.
type Outcome uint8

const (
	Allowed Outcome = iota
	Warned
	Denied
)

// Code is the gRPC status of a denial.
type Code uint8

const (
	PermissionDenied Code = iota
	InvalidArgument
	FailedPrecondition
	ResourceExhausted
)

// Allow lets the write pass.
func Allow() Verdict { return Verdict{Outcome: Allowed} }

// Warn lets the write pass, and logs the message.
func Warn(message string) Verdict { return Verdict{Outcome: Warned, Message: message} }

// Deny refuses the write. The client sees the code and up to 1 KiB of the message.
func Deny(code Code, message string) Verdict {
	return Verdict{Outcome: Denied, Code: code, Message: message}
}
