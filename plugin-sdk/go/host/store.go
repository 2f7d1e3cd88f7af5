package host

import (
	"bytes"
	"math"

	"kuorum/sdk"
)

// The most that the host returns in one call.
const (
	scanRowsMax   = 1000
	valueBytesMax = 64 << 10
)

// The errors of [Get] and [Scan].
var (
	ErrReadDenied   = sdk.Permanent("a key was read that is not granted, or in a call that may read none")
	ErrReadTooLarge = sdk.Permanent("a read is larger than the host hands over")
	ErrReadBudget   = sdk.Permanent("a call read more than its budget")
	ErrCompacted    = sdk.Transient("the revision of the call is compacted", 0)
)

// KV is a key at the call's revision.
type KV struct {
	Key            []byte
	Value          []byte
	CreateRevision int64
	ModRevision    int64
	Version        int64
	Lease          int64
}

// Get reads a key under a granted prefix, and returns nil if it does not exist. An admission check is repeated if the key
// changes before the write is applied.
func Get(key string) (*KV, error) { return get(key) }

// Range selects the keys of a [Scan].
type Range struct {
	Prefix   string
	After    string // the last key of the previous page, or empty
	Limit    uint32 // 0: none
	KeysOnly bool
}

// Scan reads keys in order. It is denied in an admission check.
func Scan(keys Range) ([]KV, error) {
	if keys.Limit == 0 {
		keys.Limit = math.MaxUint32
	}
	var all []KV
	for {
		rows, err := scan(keys)
		if err != nil {
			return nil, err
		}
		all = append(all, rows...)
		if len(rows) < scanRowsMax || keys.Limit <= scanRowsMax {
			return all, nil
		}
		keys.After, keys.Limit = string(rows[len(rows)-1].Key), keys.Limit-scanRowsMax
	}
}

// ReadValue returns up to limit bytes, and at most 64 KiB, of the value of the put at index op of an admission request. It
// returns none past the end, or if the operation is no put.
func ReadValue(op int, offset, limit uint32) []byte {
	return readValue(op, offset, min(limit, valueBytesMax))
}

// Value returns the whole value of the put at index op of an admission request.
func Value(op int) []byte {
	// Each copied byte costs fuel, so the parts are joined only once.
	var parts [][]byte
	for {
		part := readValue(op, uint32(len(parts))*valueBytesMax, valueBytesMax)
		parts = append(parts, part)
		if len(part) < valueBytesMax {
			return bytes.Join(parts, nil)
		}
	}
}

// Impact is what a delete would remove.
type Impact struct {
	Keys  uint64
	Bytes uint64 // of the keys and their current values
}

// UpToKeys is a limit on keys alone.
func UpToKeys(keys uint64) Impact { return Impact{Keys: keys, Bytes: math.MaxUint64} }

// UpToBytes is a limit on bytes alone.
func UpToBytes(bytes uint64) Impact { return Impact{Keys: math.MaxUint64, Bytes: bytes} }

// DeleteImpact counts what the delete at index op of an admission request would remove. Pass the limit that the plugin
// enforces: the check is repeated if the impact grows past both the limit and this answer before the write is applied.
func DeleteImpact(op int, limit Impact) Impact { return impactOf(op, limit) }

// DeleteImpactOfAll is [DeleteImpact] for all deletes of both branches together. A key counts once.
func DeleteImpactOfAll(limit Impact) Impact { return impactOfAll(limit) }
