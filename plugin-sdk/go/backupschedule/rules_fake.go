//go:build !wasip1

package backupschedule

import "fmt"

// FakePlanner answers [PlanByRules] under go test, which panics without it. sdktest.New resets it.
var FakePlanner func(Rules) (Plan, error)

func planByRules(rules Rules) (Plan, error) {
	if FakePlanner == nil {
		panic(fmt.Sprintf("the plugin plans by the rules %q: set backupschedule.FakePlanner after sdktest.New", rules))
	}
	return FakePlanner(rules)
}
