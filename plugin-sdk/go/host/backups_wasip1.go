package host

import (
	"time"

	"kuorum/sdk/internal/abi"
)

//go:wasmimport kuorum:policy/backup-status@0.1.0 last-verified
func importLastVerified(result abi.Cursor)

func lastVerifiedBackup() *VerifiedBackup {
	c := abi.Hold()
	defer abi.Release()
	importLastVerified(c)
	if c.Case(8) == 0 {
		return nil
	}
	return &VerifiedBackup{Revision: c.S64(), Taken: c.Time(), Age: time.Duration(c.U64()) * time.Millisecond}
}
