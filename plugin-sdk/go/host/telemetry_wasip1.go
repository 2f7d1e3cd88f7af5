package host

import (
	"time"

	"kuorum/sdk/internal/abi"
)

//go:wasmimport kuorum:policy/log@0.1.0 write
func importLog(level Level, message, messageLen, fields, fieldsLen uint32)

func log(level Level, message string, fields []string) {
	abi.Hold()
	defer abi.Release()
	m, f := abi.LowerText(message), lowerPairs(fields)
	importLog(level, m.At, m.Len, f.At, f.Len)
}

//go:wasmimport kuorum:policy/metrics@0.1.0 count
func importCount(name, nameLen, labels, labelsLen uint32, by uint64)

func count(name string, by uint64, labels []string) {
	abi.Hold()
	defer abi.Release()
	n, l := abi.LowerText(name), lowerPairs(labels)
	importCount(n.At, n.Len, l.At, l.Len, by)
}

//go:wasmimport kuorum:policy/metrics@0.1.0 gauge
func importGauge(name, nameLen, labels, labelsLen uint32, value int64)

func gauge(name string, value int64, labels []string) {
	abi.Hold()
	defer abi.Release()
	n, l := abi.LowerText(name), lowerPairs(labels)
	importGauge(n.At, n.Len, l.At, l.Len, value)
}

//go:wasmimport kuorum:policy/metrics@0.1.0 observe-us
func importObserve(name, nameLen, labels, labelsLen uint32, microseconds int64)

func observe(name string, value time.Duration, labels []string) {
	abi.Hold()
	defer abi.Release()
	n, l := abi.LowerText(name), lowerPairs(labels)
	importObserve(n.At, n.Len, l.At, l.Len, value.Microseconds())
}

// A list of pairs has the layout of a list of twice as many strings.
func lowerPairs(texts []string) abi.Span {
	span := abi.LowerList(texts, 8, (*abi.Cursor).PutText)
	span.Len /= 2
	return span
}
