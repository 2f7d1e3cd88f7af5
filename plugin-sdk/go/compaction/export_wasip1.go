package compaction

import (
	"time"

	"kuorum/sdk/internal/abi"
	"kuorum/sdk/internal/instance"
)

//go:wasmexport kuorum:policy/compaction@0.1.0#plan-compaction
func planCompaction(c abi.Cursor) abi.Cursor {
	input := Input{
		Ctx:             c.Ctx(),
		Timeline:        abi.List(c.Span(), 16, readMark),
		LiveKeys:        c.U64(),
		Versions:        c.U64(),
		DBBytes:         c.U64(),
		InUseBytes:      c.U64(),
		QuotaBytes:      c.U64(),
		WritesPerSecond: c.U32(),
		SlowestWatcher:  c.OptionalS64(),
		BackupFloor:     c.OptionalS64(),
		Members:         abi.List(c.Span(), 40, readMember),
		P99Write:        c.Duration(time.Microsecond),
		P99Fsync:        c.Duration(time.Microsecond),
	}
	if c.Case(8) == 1 {
		input.Last = &LastRun{To: c.S64(), At: c.Time(), Took: c.Duration(time.Millisecond), FreedBytes: c.U64()}
	}
	return instance.Answer(8, func() (Plan, error) { return instance.As[Plugin]().PlanCompaction(input) }, putPlan)
}

func readMark(c *abi.Cursor) Mark { return Mark{Revision: c.S64(), At: c.Time()} }

func readMember(c *abi.Cursor) MemberSpace {
	return MemberSpace{
		Member: c.U64(), Leader: c.Bool(), Healthy: c.Bool(), DBBytes: c.U64(), InUseBytes: c.U64(), DiskFreeBytes: c.U64(),
	}
}

func putPlan(c *abi.Cursor, plan Plan) {
	abi.PutOptional(c, plan.CompactTo)
	c.PutSpan(abi.LowerList(plan.Defragment, 8, (*abi.Cursor).PutU64))
	c.PutMilliseconds(plan.NextCallIn)
	c.PutText(plan.Reason)
}
