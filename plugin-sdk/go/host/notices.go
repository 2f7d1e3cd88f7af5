package host

// Severity is how urgent a notice is.
type Severity uint32

const (
	SeverityInfo Severity = iota
	SeverityWarning
	SeverityCritical
)

// RaiseNotice adds a notice to the result of a compaction, quota or backup-schedule call, and traps in any other. The host posts
// it to the granted webhook. It ends with the first successful call that does not raise it.
//
// A name has 1 to 63 letters, digits, dashes or underscores, and a call may raise 16 names. The text is cut at 1 KiB.
func RaiseNotice(name string, severity Severity, text string) { raiseNotice(name, severity, text) }
