// Takes a full backup every so many hours, and keeps the newest ones.
package main

import (
	"fmt"
	"slices"
	"time"

	"kuorum/sdk/backupschedule"
)

type every struct {
	Hours uint64 `json:"hours"`
	Keep  uint32 `json:"keep"`
}

func (e *every) PlanBackup(input backupschedule.Input) (backupschedule.Plan, error) {
	backups := input.Existing
	slices.SortStableFunc(backups, func(a, b backupschedule.Backup) int { return b.Taken.Compare(a.Taken) })
	plan := backupschedule.Plan{NextCallIn: time.Minute, Reason: fmt.Sprintf("one every %d hours", e.Hours)}
	if len(backups) == 0 || input.Ctx.Now.Sub(backups[0].Taken).Hours() >= float64(e.Hours) {
		plan.Action = backupschedule.Full
	}
	for _, backup := range backups[min(int(e.Keep), len(backups)):] {
		plan.Delete = append(plan.Delete, backup.ID)
	}
	return plan, nil
}

func init() { backupschedule.Register[every]() }

// Go requires main, but the host never calls it.
func main() {}
