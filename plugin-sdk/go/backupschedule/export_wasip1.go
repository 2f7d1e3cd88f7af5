package backupschedule

import (
	"time"

	"kuorum/sdk"
	"kuorum/sdk/internal/abi"
	"kuorum/sdk/internal/instance"
)

// None is Go's zero value, but the last case in policy.wit.
var actionCases = [...]uint8{Full: 0, Incremental: 1, None: 2}

// An input of up to 16 numbers comes as parameters, and not in memory.
//
//go:wasmexport kuorum:policy/backup-schedule@0.1.0#plan-backup
func planBackup(
	nowMs int64, seed uint64, revision, compactRevision int64, raftTerm, raftIndex, member uint64, leader bool,
	policyEpoch uint64, deadlineMs uint32, dbBytes, writesSinceLast uint64, existing, existingLen uint32,
) abi.Cursor {
	input := Input{
		Ctx: sdk.Ctx{
			Now: time.UnixMilli(nowMs).UTC(), Seed: seed, Revision: revision, CompactRevision: compactRevision,
			RaftTerm: raftTerm, RaftIndex: raftIndex, Member: member, Leader: leader, PolicyEpoch: policyEpoch,
			Deadline: time.Duration(deadlineMs) * time.Millisecond,
		},
		DBBytes:         dbBytes,
		WritesSinceLast: writesSinceLast,
		Existing:        abi.List(abi.Span{At: existing, Len: existingLen}, 56, readBackup),
	}
	return instance.Answer(4, func() (Plan, error) { return instance.As[Plugin]().PlanBackup(input) }, putPlan)
}

func readBackup(c *abi.Cursor) Backup {
	return Backup{ID: c.Text(), Base: c.OptionalText(), Revision: c.S64(), Taken: c.Time(), Bytes: c.U64(), Verified: c.Bool()}
}

func putPlan(c *abi.Cursor, plan Plan) {
	c.PutCase(4, actionCases[plan.Action])
	c.PutText(plan.Base)
	c.PutSpan(abi.LowerList(plan.Delete, 8, (*abi.Cursor).PutText))
	c.PutMilliseconds(plan.NextCallIn)
	c.PutText(plan.Reason)
}
