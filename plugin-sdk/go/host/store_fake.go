//go:build !wasip1

package host

import (
	"cmp"
	"maps"
	"slices"
	"strings"
)

// Put sets a key. Revisions count up from 2, as in a new store.
func (f *FakeHost) Put(key, value string) {
	f.revision++
	old := f.Keys[key]
	f.Keys[key] = KV{
		Key: []byte(key), Value: []byte(value),
		CreateRevision: cmp.Or(old.CreateRevision, f.revision), ModRevision: f.revision, Version: old.Version + 1,
	}
}

func isGranted(key string) bool {
	covers := func(prefix string) bool { return strings.HasPrefix(key, prefix) }
	return Fake.GrantedPrefixes == nil || slices.ContainsFunc(Fake.GrantedPrefixes, covers)
}

func get(key string) (*KV, error) {
	if !isGranted(key) {
		return nil, ErrReadDenied
	}
	if kv, ok := Fake.Keys[key]; ok {
		return &kv, nil
	}
	return nil, nil
}

func scan(keys Range) (rows []KV, err error) {
	if Fake.DeniesScans || !isGranted(keys.Prefix) {
		return nil, ErrReadDenied
	}
	for _, key := range slices.Sorted(maps.Keys(Fake.Keys)) {
		if strings.HasPrefix(key, keys.Prefix) && key > keys.After && len(rows) < int(min(keys.Limit, scanRowsMax)) {
			kv := Fake.Keys[key]
			if keys.KeysOnly {
				kv.Value = []byte{}
			}
			rows = append(rows, kv)
		}
	}
	return rows, nil
}

func readValue(op int, offset, limit uint32) []byte {
	return section(Fake.Values[op], uint64(offset), limit)
}

func impactOf(op int, limit Impact) Impact {
	Fake.ImpactLimits = append(Fake.ImpactLimits, limit)
	return Fake.Impacts[op]
}

func impactOfAll(limit Impact) (sum Impact) {
	Fake.ImpactLimits = append(Fake.ImpactLimits, limit)
	for _, impact := range Fake.Impacts {
		sum.Keys += impact.Keys
		sum.Bytes += impact.Bytes
	}
	return sum
}
