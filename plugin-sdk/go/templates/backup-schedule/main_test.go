package main

import (
	"reflect"
	"testing"

	"kuorum/sdk/backupschedule"
	"kuorum/sdk/sdktest"
)

// Only the real host evaluates rules. `kuorum plugin simulate` shows the backups that they take and keep.
func TestTheHostPlansByTheConfiguredRules(t *testing.T) {
	for config, want := range map[string]backupschedule.Rules{
		`{}`:                   {Full: "daily at 02:00 in UTC", Keep: "7 daily"},
		`{"full": "hourly"}`:   {Full: "hourly", Keep: "7 daily"},
		`{"keep": "4 weekly"}`: {Full: "daily at 02:00 in UTC", Keep: "4 weekly"},
	} {
		plugin := sdktest.New[schedule](t, config)
		answer := backupschedule.Plan{Action: backupschedule.Full, Delete: []string{"oldest"}}
		var asked backupschedule.Rules
		backupschedule.FakePlanner = func(rules backupschedule.Rules) (backupschedule.Plan, error) {
			asked = rules
			return answer, nil
		}
		plan, err := plugin.PlanBackup(backupschedule.Input{Ctx: sdktest.Ctx()})
		if err != nil || asked != want || !reflect.DeepEqual(plan, answer) {
			t.Errorf("%s: asked %+v; got %+v, %v", config, asked, plan, err)
		}
	}
}
