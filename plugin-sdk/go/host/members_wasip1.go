package host

import "kuorum/sdk/internal/abi"

//go:wasmimport kuorum:policy/membership@0.1.0 members
func importMembers(result abi.Cursor)

func members() []Member {
	c := abi.Hold()
	defer abi.Release()
	importMembers(c)
	return abi.List(c.Span(), 32, readMember)
}

func readMember(c *abi.Cursor) Member {
	return Member{ID: c.U64(), Name: c.Text(), Learner: c.Bool(), Build: c.Text()}
}
