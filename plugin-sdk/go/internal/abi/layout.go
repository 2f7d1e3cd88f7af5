//go:build wasip1

package abi

import (
	"structs"
	"time"
	"unsafe"

	"kuorum/sdk"
)

// At returns the value at a cursor, in place. T has the layout of the canonical ABI. The value is valid until
// [Release].
func At[T any](c Cursor) *T { return (*T)(unsafe.Add(nil, c)) }

// CursorAt is the inverse of [At].
func CursorAt[T any](value *T) Cursor { return Cursor(uintptr(unsafe.Pointer(value))) }

// Elements is [At] for a list.
func Elements[T any](list Span) []T { return unsafe.Slice(At[T](Cursor(list.At)), list.Len) }

// OptionalSpan is an option of a string or a list.
type OptionalSpan struct {
	_      structs.HostLayout
	IsSome bool
	Span
}

// BytesOrNil returns nil only for none.
func (s *OptionalSpan) BytesOrNil() []byte {
	if s.IsSome {
		return s.Bytes()
	}
	return nil
}

// Ctx is the record ctx.
type Ctx struct {
	_                           structs.HostLayout
	nowMs                       int64
	seed                        uint64
	revision, compactRevision   int64
	raftTerm, raftIndex, member uint64
	leader                      bool
	policyEpoch                 uint64
	deadlineMs                  uint32
}

// Lift copies it out of the arena.
func (c *Ctx) Lift() sdk.Ctx {
	return sdk.Ctx{
		Now: time.UnixMilli(c.nowMs).UTC(), Seed: c.seed, Revision: c.revision, CompactRevision: c.compactRevision,
		RaftTerm: c.raftTerm, RaftIndex: c.raftIndex, Member: c.member, Leader: c.leader, PolicyEpoch: c.policyEpoch,
		Deadline: time.Duration(c.deadlineMs) * time.Millisecond,
	}
}

const (
	namesMax     = 256
	nameBytesMax = 256
	// Addresses differ in their last bytes, which are the port.
	hashedBytes = 4
)

// The last name for each hash. Strings never change, so calls may share them.
var names [namesMax]string

// Name is [Span.Text] for a string that comes again and again, such as a user or a peer. It rarely allocates.
func (s Span) Name() string {
	view, hash := s.View(), s.Len
	if len(view) > nameBytesMax {
		return string(view)
	}
	for _, letter := range view[max(len(view)-hashedBytes, 0):] {
		hash = hash*31 + uint32(letter)
	}
	name := &names[hash%namesMax]
	if *name != string(view) {
		*name = string(view)
	}
	return *name
}
