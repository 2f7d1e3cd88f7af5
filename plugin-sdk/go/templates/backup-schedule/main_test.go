package main

import (
	"slices"
	"testing"
	"time"

	"kuorum/sdk/backupschedule"
	"kuorum/sdk/sdktest"
)

func TestABackupIsDueByItsAgeAndTheOldestGo(t *testing.T) {
	plugin := sdktest.New[every](t, `{"hours": 1, "keep": 2}`)
	ctx := sdktest.Ctx()
	for age, want := range map[time.Duration]backupschedule.Action{
		time.Hour - time.Millisecond: backupschedule.None,
		time.Hour:                    backupschedule.Full,
	} {
		plan, err := plugin.PlanBackup(backupschedule.Input{Ctx: ctx, Existing: []backupschedule.Backup{
			{ID: "oldest", Taken: ctx.Now.Add(-3 * age)},
			{ID: "new", Taken: ctx.Now.Add(-age)},
			{ID: "old", Taken: ctx.Now.Add(-2 * age)},
		}})
		if err != nil || plan.Action != want || !slices.Equal(plan.Delete, []string{"oldest"}) {
			t.Errorf("after %v: got %+v, %v", age, plan, err)
		}
	}
}
