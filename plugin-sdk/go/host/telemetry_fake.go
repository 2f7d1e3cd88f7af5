//go:build !wasip1

package host

import "time"

var levelNames = [...]string{"trace", "debug", "info", "warn", "error"}

func log(level Level, message string, fields []string) {
	Fake.Lines = append(Fake.Lines, levelNames[level]+": "+withPairs(message, fields))
}

func count(name string, by uint64, labels []string) { Fake.Counters[withPairs(name, labels)] += by }

func gauge(name string, value int64, labels []string) { Fake.Gauges[withPairs(name, labels)] = value }

func observe(name string, value time.Duration, labels []string) {
	series := withPairs(name, labels)
	Fake.Observations[series] = append(Fake.Observations[series], value)
}

func withPairs(text string, pairs []string) string {
	for i := 0; i < len(pairs); i += 2 {
		text += " " + pairs[i] + "=" + pairs[i+1]
	}
	return text
}
