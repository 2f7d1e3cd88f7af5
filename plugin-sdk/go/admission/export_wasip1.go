package admission

import (
	"kuorum/sdk/internal/abi"
	"kuorum/sdk/internal/instance"
)

//go:wasmexport kuorum:policy/admission@0.1.0#check
func check(c abi.Cursor) abi.Cursor {
	request := Request{
		Ctx:         c.Ctx(),
		User:        c.OptionalText(),
		Roles:       abi.List(c.Span(), 8, (*abi.Cursor).Text),
		CertCN:      c.OptionalText(),
		Peer:        c.Text(),
		Conditional: c.Bool(),
		Space:       Space{DBBytes: c.U64(), InUseBytes: c.U64(), QuotaBytes: c.U64()},
		Ops:         abi.List(c.Span(), 48, readOp),
	}
	return instance.Answer(4, func() (Verdict, error) { return instance.As[Plugin]().Check(request) }, putVerdict)
}

func readOp(c *abi.Cursor) Op {
	switch c.Case(8) {
	case 0:
		return Put{Key: c.Bytes(), ValueBytes: c.U32(), Value: c.OptionalBytes(), Lease: c.S64(), PrevKV: c.Bool()}
	case 1:
		return Delete{Key: c.Bytes(), RangeEnd: c.OptionalBytes()}
	default:
		return LeaseGrant{ID: c.S64(), TTLSeconds: c.S64()}
	}
}

func putVerdict(c *abi.Cursor, verdict Verdict) {
	c.PutCase(4, uint8(verdict.Outcome))
	if verdict.Outcome == Denied {
		c.PutU8(uint8(verdict.Code))
	}
	c.PutText(verdict.Message)
}
