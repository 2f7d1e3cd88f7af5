package host

import "time"

// Level is the severity of a log line.
type Level uint32

const (
	Trace Level = iota
	Debug
	Info
	Warn
	Error
)

// Log writes to the member's log, up to 4 KiB a line and 100 lines a second. Fields are names and values in turn.
func Log(level Level, message string, fields ...string) { log(level, message, paired(fields)) }

// Count adds to the counter plugin_user_<name>. Labels are names and values in turn. A plugin may have 64 series.
func Count(name string, by uint64, labels ...string) { count(name, by, paired(labels)) }

// Gauge sets a gauge, which is named as in [Count].
func Gauge(name string, value int64, labels ...string) { gauge(name, value, paired(labels)) }

// Observe adds to a histogram, which is named as in [Count].
func Observe(name string, value time.Duration, labels ...string) {
	observe(name, max(value, 0), paired(labels))
}

// A name without a value gets an empty one, since a slip in a log line should not refuse a write.
func paired(texts []string) []string {
	if len(texts)%2 == 1 {
		return append(texts[:len(texts):len(texts)], "")
	}
	return texts
}
