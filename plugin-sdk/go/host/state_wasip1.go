package host

import "kuorum/sdk/internal/abi"

//go:wasmimport kuorum:policy/state@0.1.0 get
func importGetState(result abi.Cursor)

func getState() string {
	c := abi.Hold()
	defer abi.Release()
	importGetState(c)
	return c.OptionalText()
}

//go:wasmimport kuorum:policy/state@0.1.0 set
func importSetState(text, textLen uint32)

func setState(text string) {
	abi.Hold()
	defer abi.Release()
	t := abi.LowerText(text)
	importSetState(t.At, t.Len)
}
