package main

import (
	"testing"

	"kuorum/sdk"
	"kuorum/sdk/compaction"
	"kuorum/sdk/sdktest"
)

func TestWhatIsOlderIsCompacted(t *testing.T) {
	plugin := sdktest.New[keep](t, `{"revisions": 100}`)
	input := compaction.Input{Ctx: sdk.Ctx{Revision: 150, CompactRevision: 50}}
	if plan, err := plugin.PlanCompaction(input); err != nil || plan.CompactTo != nil {
		t.Errorf("got %+v, %v; want no compaction", plan, err)
	}
	input.Ctx.Revision++
	if plan, err := plugin.PlanCompaction(input); err != nil || plan.CompactTo == nil || *plan.CompactTo != 51 {
		t.Errorf("got %+v, %v; want a compaction to 51", plan, err)
	}
}

func TestKeepingNoHistoryIsRefused(t *testing.T) {
	for _, config := range []string{`{"revisions": 0}`, `{"revisions": -1}`} {
		if sdktest.ConfigErrors[keep](config) == nil {
			t.Errorf("%s is accepted", config)
		}
	}
}
