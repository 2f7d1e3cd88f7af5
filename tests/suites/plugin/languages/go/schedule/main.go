// A backup schedule with hourly increments, which raises a notice of each severity while there is no backup.
package main

import (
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
	return backupschedule.PlanByRules(backupschedule.Rules{Full: p.Full, Incremental: "hourly", Keep: p.Keep})
}

func init() { backupschedule.Register[probe]() }

func main() {}
