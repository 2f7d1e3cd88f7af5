package host

import "kuorum/sdk/internal/abi"

//go:wasmimport kuorum:policy/notices@0.1.0 raise
func importRaise(name, nameLen uint32, severity Severity, text, textLen uint32)

func raiseNotice(name string, severity Severity, text string) {
	abi.Hold()
	defer abi.Release()
	n, t := abi.LowerText(name), abi.LowerText(text)
	importRaise(n.At, n.Len, severity, t.At, t.Len)
}
