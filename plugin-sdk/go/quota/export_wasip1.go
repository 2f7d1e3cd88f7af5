package quota

import (
	"kuorum/sdk/internal/abi"
	"kuorum/sdk/internal/instance"
)

//go:wasmexport kuorum:policy/quota@0.1.0#evaluate
func evaluate(c abi.Cursor) abi.Cursor {
	input := Input{
		Ctx:                  c.Ctx(),
		QuotaBytes:           c.U64(),
		Members:              abi.List(c.Span(), 32, readMember),
		Prefixes:             abi.List(c.Span(), 24, readPrefix),
		GrowthBytesPerSecond: c.S64(),
		Raised:               Alarm(c.U8()),
	}
	return instance.Answer(4, func() (Decision, error) { return instance.As[Plugin]().Evaluate(input) }, putDecision)
}

func readMember(c *abi.Cursor) MemberUsage {
	return MemberUsage{Member: c.U64(), DBBytes: c.U64(), InUseBytes: c.U64(), DiskFreeBytes: c.U64()}
}

func readPrefix(c *abi.Cursor) PrefixUsage {
	return PrefixUsage{Prefix: c.Bytes(), Keys: c.U64(), Bytes: c.U64()}
}

func putDecision(c *abi.Cursor, decision Decision) {
	c.PutU8(uint8(decision.Alarm))
	c.PutSpan(abi.LowerList(decision.Limits, 40, putLimit))
	c.PutMilliseconds(decision.NextCallIn)
	c.PutText(decision.Reason)
}

func putLimit(c *abi.Cursor, limit PrefixLimit) {
	c.PutBytes(limit.Prefix)
	abi.PutOptional(c, limit.MaxKeys)
	abi.PutOptional(c, limit.MaxBytes)
}
