package host

import (
	"time"

	"kuorum/sdk/internal/abi"
)

//go:wasmimport kuorum:policy/request-leases@0.1.0 ttl-s
func importLeaseTTL(lease int64, result abi.Cursor)

func leaseTTL(lease int64) (time.Duration, bool) {
	c := abi.Hold()
	defer abi.Release()
	importLeaseTTL(lease, c)
	if c.Case(8) == 0 {
		return 0, false
	}
	return time.Duration(c.S64()) * time.Second, true
}
