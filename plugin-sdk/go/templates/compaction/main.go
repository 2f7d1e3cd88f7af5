// Keeps as many revisions as the operator asks for.
package main

import (
	"fmt"
	"time"

	"kuorum/sdk"
	"kuorum/sdk/compaction"
)

type keep struct {
	Revisions int64 `json:"revisions"`
}

func (k *keep) Validate() []sdk.FieldError {
	if k.Revisions < 1 {
		return []sdk.FieldError{{Path: "revisions", Message: "must be at least 1"}}
	}
	return nil
}

func (k *keep) PlanCompaction(input compaction.Input) (compaction.Plan, error) {
	plan := compaction.Plan{NextCallIn: time.Minute, Reason: fmt.Sprintf("%d revisions are kept", k.Revisions)}
	if to := input.Ctx.Revision - k.Revisions; to > input.Ctx.CompactRevision {
		plan.CompactTo = &to
	}
	return plan, nil
}

func init() { compaction.Register[keep]() }

// Go requires main, but the host never calls it.
func main() {}
