// A backup schedule with hourly increments, which raises a notice of each severity while there is no backup.
// It appends the members to its state.
package main

import (
	"fmt"

	"kuorum/sdk/backupschedule"
	"kuorum/sdk/host"
)

type probe struct {
	Full string `json:"full"`
	Keep string `json:"keep"`
}

func (p *probe) PlanBackup(input backupschedule.Input) (backupschedule.Plan, error) {
	if len(input.Existing) == 0 {
		host.RaiseNotice("a", host.SeverityInfo, "first")
		host.RaiseNotice("b", host.SeverityWarning, "second")
		host.RaiseNotice("c", host.SeverityCritical, "third")
	}
	seen := []string{}
	if err := host.State(&seen); err != nil {
		return backupschedule.Plan{}, err
	}
	for _, member := range host.Members() {
		seen = append(seen, fmt.Sprintf("%d %s %t %s", member.ID, member.Name, member.Learner, member.Build))
	}
	if err := host.SetState(seen); err != nil {
		return backupschedule.Plan{}, err
	}
	return backupschedule.PlanByRules(backupschedule.Rules{Full: p.Full, Incremental: "hourly", Keep: p.Keep})
}

func init() { backupschedule.Register[probe]() }

func main() {}
