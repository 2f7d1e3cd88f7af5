package host

import "kuorum/sdk/internal/abi"

var readErrors = [...]error{ErrReadDenied, ErrReadTooLarge, ErrReadBudget, ErrCompacted}

//go:wasmimport kuorum:policy/kv-read@0.1.0 get
func importGet(key, keyLen uint32, result abi.Cursor)

func get(key string) (*KV, error) {
	c := abi.Hold()
	defer abi.Release()
	k := abi.LowerBytes(key)
	importGet(k.At, k.Len, c)
	if c.Case(8) == 1 {
		return nil, readErrors[c.U8()]
	}
	if c.Case(8) == 0 {
		return nil, nil
	}
	kv := readKV(&c)
	return &kv, nil
}

//go:wasmimport kuorum:policy/kv-read@0.1.0 scan
func importScan(prefix, prefixLen uint32, hasAfter bool, after, afterLen, limit uint32, keysOnly bool, result abi.Cursor)

func scan(keys Range) ([]KV, error) {
	c := abi.Hold()
	defer abi.Release()
	p, a := abi.LowerBytes(keys.Prefix), abi.LowerBytes(keys.After)
	importScan(p.At, p.Len, a.Len > 0, a.At, a.Len, keys.Limit, keys.KeysOnly, c)
	if c.Case(4) == 1 {
		return nil, readErrors[c.U8()]
	}
	return abi.List(c.Span(), 48, readKV), nil
}

func readKV(c *abi.Cursor) KV {
	return KV{Key: c.Bytes(), Value: c.Bytes(), CreateRevision: c.S64(), ModRevision: c.S64(), Version: c.S64(), Lease: c.S64()}
}

//go:wasmimport kuorum:policy/request-values@0.1.0 read
func importReadValue(op, offset, limit uint32, result abi.Cursor)

func readValue(op int, offset, limit uint32) []byte {
	c := abi.Hold()
	defer abi.Release()
	importReadValue(uint32(op), offset, limit, c)
	return c.Bytes()
}

//go:wasmimport kuorum:policy/delete-impact@0.1.0 of
func importImpactOf(op uint32, keys, bytes uint64, result abi.Cursor)

func impactOf(op int, limit Impact) Impact {
	c := abi.Hold()
	defer abi.Release()
	importImpactOf(uint32(op), limit.Keys, limit.Bytes, c)
	return Impact{Keys: c.U64(), Bytes: c.U64()}
}

//go:wasmimport kuorum:policy/delete-impact@0.1.0 of-all
func importImpactOfAll(keys, bytes uint64, result abi.Cursor)

func impactOfAll(limit Impact) Impact {
	c := abi.Hold()
	defer abi.Release()
	importImpactOfAll(limit.Keys, limit.Bytes, c)
	return Impact{Keys: c.U64(), Bytes: c.U64()}
}
