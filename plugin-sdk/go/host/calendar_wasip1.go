package host

import (
	"time"

	"kuorum/sdk"
	"kuorum/sdk/internal/abi"
)

// The size of local-time's fields before offset-s. Package time derives them from the offset.
const civilTimeBytes = 12

//go:wasmimport kuorum:policy/calendar@0.1.0 local
func importLocal(zone, zoneLen uint32, atMs int64, result abi.Cursor)

func zoneOffset(zone string, at time.Time) (seconds int, err error) {
	c := abi.Hold()
	defer abi.Release()
	z := abi.LowerText(zone)
	importLocal(z.At, z.Len, at.UnixMilli(), c)
	if c.Case(4) == 1 {
		return 0, sdk.Permanent(c.Text())
	}
	c += civilTimeBytes
	return int(int32(c.U32())), nil
}

//go:wasmimport kuorum:policy/calendar@0.1.0 within
func importWithin(window, windowLen uint32, atMs int64, result abi.Cursor)

func within(window string, at time.Time) (bool, error) {
	c := abi.Hold()
	defer abi.Release()
	w := abi.LowerText(window)
	importWithin(w.At, w.Len, at.UnixMilli(), c)
	if c.Case(4) == 1 {
		return false, sdk.Permanent(c.Text())
	}
	return c.Bool(), nil
}
