package backupschedule

// Rules say when backups are taken, and which are kept.
type Rules struct {
	Full        string // as in "daily at 02:00 in Europe/Berlin"
	Incremental string // as in "hourly", or empty for none
	Keep        string // as in "7 daily, 4 weekly, 12 monthly"
}

// PlanByRules lets the host plan for the input of the running PlanBackup call. Each slot of a schedule gets one backup, and a
// missed one is made up once. An error says what is wrong with a rule.
func PlanByRules(rules Rules) (Plan, error) { return planByRules(rules) }
