// Takes a full backup each day at 02:00, and keeps the last seven days.
package main

import "kuorum/sdk/backupschedule"

type schedule struct {
	Full *string `json:"full"`
	Keep *string `json:"keep"`
}

func (s *schedule) PlanBackup(backupschedule.Input) (backupschedule.Plan, error) {
	rules := backupschedule.Rules{Full: "daily at 02:00 in UTC", Keep: "7 daily"}
	if s.Full != nil {
		rules.Full = *s.Full
	}
	if s.Keep != nil {
		rules.Keep = *s.Keep
	}
	return backupschedule.PlanByRules(rules)
}

func init() { backupschedule.Register[schedule]() }

// Go requires main, but the host never calls it.
func main() {}
