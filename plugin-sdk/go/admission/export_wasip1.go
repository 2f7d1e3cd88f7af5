package admission

import (
	"structs"

	"kuorum/sdk/internal/abi"
	"kuorum/sdk/internal/instance"
)

// The types of policy.wit, as the canonical ABI lays them out. Other kinds read their input with an [abi.Cursor]. This
// one is on the path of each write, and in Go's Wasm code a call or an allocation costs more than most checks.
type (
	wireRequest struct {
		_           structs.HostLayout
		ctx         abi.Ctx
		user        abi.OptionalSpan
		roles       abi.Span
		certCN      abi.OptionalSpan
		peer        abi.Span
		conditional bool
		space       Space
		ops         abi.Span
	}
	// The payload is one of the next three types.
	wireOp struct {
		_       structs.HostLayout
		variant uint8
		payload [5]uint64
	}
	wirePut struct {
		_          structs.HostLayout
		key        abi.Span
		valueBytes uint32
		value      abi.OptionalSpan
		lease      int64
		prevKV     bool
	}
	wireDelete struct {
		_        structs.HostLayout
		key      abi.Span
		rangeEnd abi.OptionalSpan
	}
	wireLeaseGrant struct {
		_              structs.HostLayout
		id, ttlSeconds int64
	}
)

// The host configures an instance once, before the first call.
var plugin Plugin

//go:wasmexport kuorum:policy/admission@0.1.0#check
func check(c abi.Cursor) abi.Cursor {
	wire := abi.At[wireRequest](c)
	request := Request{Ctx: wire.ctx.Lift(), Peer: wire.peer.Name(), Conditional: wire.conditional, Space: wire.space}
	if wire.user.IsSome {
		request.User = wire.user.Name()
	}
	if wire.certCN.IsSome {
		request.CertCN = wire.certCN.Name()
	}
	if wire.roles.Len > 0 {
		request.Roles = make([]string, wire.roles.Len)
		for i, role := range abi.Elements[abi.Span](wire.roles) {
			request.Roles[i] = role.Name()
		}
	}
	if ops := abi.Elements[wireOp](wire.ops); len(ops) > 0 {
		request.Ops = make([]Op, len(ops))
		for i := range ops {
			request.Ops[i] = ops[i].lift()
		}
	}
	return instance.Answer(4, func() (Verdict, error) {
		if plugin == nil {
			plugin = instance.As[Plugin]()
		}
		return plugin.Check(request)
	}, putVerdict)
}

func (op *wireOp) lift() Op {
	switch payload := abi.CursorAt(&op.payload); op.variant {
	case 0:
		put := abi.At[wirePut](payload)
		return Put{
			Key: put.key.Bytes(), ValueBytes: put.valueBytes, Value: put.value.BytesOrNil(), Lease: put.lease,
			PrevKV: put.prevKV,
		}
	case 1:
		deleted := abi.At[wireDelete](payload)
		return Delete{Key: deleted.key.Bytes(), RangeEnd: deleted.rangeEnd.BytesOrNil()}
	default:
		grant := abi.At[wireLeaseGrant](payload)
		return LeaseGrant{ID: grant.id, TTLSeconds: grant.ttlSeconds}
	}
}

func putVerdict(c *abi.Cursor, verdict Verdict) {
	c.PutCase(4, uint8(verdict.Outcome))
	if verdict.Outcome == Denied {
		c.PutU8(uint8(verdict.Code))
	}
	if verdict.Outcome != Allowed {
		c.PutText(verdict.Message)
	}
}
