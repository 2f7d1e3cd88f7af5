//go:build wasip1

package abi

import (
	"math"
	"strings"
	"time"
	"unicode/utf8"
	"unsafe"

	"kuorum/sdk"
)

// Cursor is an address in the arena. Each method aligns it, reads or writes one value, and moves past that value. Go evaluates
// the calls in a struct literal in order, so a literal whose fields follow policy.wit reads a record.
type Cursor uint32

// Align skips padding, which may come before a variant's payload and around a record.
func (c *Cursor) Align(bytes Cursor) { *c = (*c + bytes - 1) &^ (bytes - 1) }

func (c *Cursor) next(bytes Cursor) unsafe.Pointer {
	c.Align(bytes)
	*c += bytes
	return unsafe.Add(nil, *c-bytes)
}

func (c *Cursor) U8() uint8       { return *(*uint8)(c.next(1)) }
func (c *Cursor) U16() uint16     { return *(*uint16)(c.next(2)) }
func (c *Cursor) U32() uint32     { return *(*uint32)(c.next(4)) }
func (c *Cursor) U64() uint64     { return *(*uint64)(c.next(8)) }
func (c *Cursor) S64() int64      { return int64(c.U64()) }
func (c *Cursor) Bool() bool      { return c.U8() != 0 }
func (c *Cursor) Time() time.Time { return time.UnixMilli(c.S64()).UTC() }
func (c *Cursor) Span() Span      { return Span{c.U32(), c.U32()} }
func (c *Cursor) Bytes() []byte   { return c.Span().Bytes() }
func (c *Cursor) Text() string    { return c.Span().Text() }

func (c *Cursor) Duration(unit time.Duration) time.Duration { return time.Duration(c.U32()) * unit }

// Case reads the discriminant of a variant, option or result with this alignment, and moves to its payload.
func (c *Cursor) Case(align Cursor) uint8 {
	c.Align(align)
	index := c.U8()
	c.Align(align)
	return index
}

// OptionalBytes returns nil only for none.
func (c *Cursor) OptionalBytes() []byte {
	if some, span := c.Case(4), c.Span(); some == 1 {
		return span.Bytes()
	}
	return nil
}

func (c *Cursor) OptionalText() string { return string(c.OptionalBytes()) }

func (c *Cursor) OptionalS64() *int64 {
	if some, value := c.Case(8), c.S64(); some == 1 {
		return &value
	}
	return nil
}

func (c *Cursor) Ctx() sdk.Ctx {
	c.Align(8)
	ctx := At[Ctx](*c)
	*c += Cursor(unsafe.Sizeof(*ctx))
	return ctx.Lift()
}

func (c *Cursor) PutU8(value uint8)     { *(*uint8)(c.next(1)) = value }
func (c *Cursor) PutU32(value uint32)   { *(*uint32)(c.next(4)) = value }
func (c *Cursor) PutU64(value uint64)   { *(*uint64)(c.next(8)) = value }
func (c *Cursor) PutBool(value bool)    { *(*bool)(c.next(1)) = value }
func (c *Cursor) PutBytes(value []byte) { c.PutSpan(LowerBytes(value)) }
func (c *Cursor) PutText(value string)  { c.PutSpan(LowerText(value)) }

func (c *Cursor) PutSpan(span Span) {
	c.PutU32(span.At)
	c.PutU32(span.Len)
}

// PutMilliseconds clamps the duration to the range of u32.
func (c *Cursor) PutMilliseconds(value time.Duration) {
	c.PutU32(uint32(min(max(value.Milliseconds(), 0), math.MaxUint32)))
}

// PutCase is the inverse of [Cursor.Case].
func (c *Cursor) PutCase(align Cursor, index uint8) {
	c.Align(align)
	c.PutU8(index)
	c.Align(align)
}

// PutOptionalText writes none for an empty string.
func (c *Cursor) PutOptionalText(value string) {
	c.Align(4)
	c.PutBool(value != "")
	c.PutText(value)
}

// PutOptional writes none for nil.
func PutOptional[T int64 | uint64](c *Cursor, value *T) {
	if value == nil {
		c.PutCase(8, 0)
		c.PutU64(0)
		return
	}
	c.PutCase(8, 1)
	c.PutU64(uint64(*value))
}

// Span is a string or a list in the arena. Len counts elements.
type Span struct{ At, Len uint32 }

// View returns the arena's own bytes, which are valid until [Release].
func (s Span) View() []byte { return unsafe.Slice((*byte)(unsafe.Add(nil, s.At)), s.Len) }

func (s Span) Text() string { return string(s.View()) }

// Bytes never returns nil.
func (s Span) Bytes() []byte {
	view := s.View()
	bytes := make([]byte, len(view))
	copy(bytes, view)
	return bytes
}

// List reads a list whose elements are stride bytes apart.
func List[T any](span Span, stride uint32, read func(*Cursor) T) []T {
	if span.Len == 0 {
		return nil
	}
	list, c := make([]T, span.Len), new(Cursor)
	for i := range span.Len {
		*c = Cursor(span.At + i*stride)
		list[i] = read(c)
	}
	return list
}

// LowerList is the inverse of [List].
func LowerList[T any](list []T, stride uint32, write func(*Cursor, T)) Span {
	span, c := Span{allocate(uint32(len(list)) * stride), uint32(len(list))}, new(Cursor)
	for i := range span.Len {
		*c = Cursor(span.At + i*stride)
		write(c, list[i])
	}
	return span
}

// LowerBytes copies bytes into the arena.
func LowerBytes[T string | []byte](value T) Span {
	span := Span{allocate(uint32(len(value))), uint32(len(value))}
	copy(span.View(), value)
	return span
}

// LowerText replaces invalid UTF-8, on which the host would trap. A message may well quote a binary key.
func LowerText(value string) Span {
	if !utf8.ValidString(value) {
		value = strings.ToValidUTF8(value, "\uFFFD")
	}
	return LowerBytes(value)
}
