package backupschedule

import (
	"time"

	"kuorum/sdk"
	"kuorum/sdk/internal/abi"
)

// The cases of due in policy.wit.
var dueActions = [...]Action{Full, Incremental, None}

//go:wasmimport kuorum:policy/backup-rules@0.1.0 plan
func importPlan(full, fullLen, incremental, incrementalLen, keep, keepLen uint32, result abi.Cursor)

func planByRules(rules Rules) (Plan, error) {
	c := abi.Hold()
	defer abi.Release()
	f, i, k := abi.LowerText(rules.Full), abi.LowerText(rules.Incremental), abi.LowerText(rules.Keep)
	importPlan(f.At, f.Len, i.At, i.Len, k.At, k.Len, c)
	if c.Case(4) == 1 {
		return Plan{}, sdk.Permanent(c.Text())
	}
	return Plan{
		Action:     dueActions[c.U8()],
		Delete:     abi.List(c.Span(), 8, (*abi.Cursor).Text),
		NextCallIn: c.Duration(time.Millisecond),
		Reason:     c.Text(),
	}, nil
}
