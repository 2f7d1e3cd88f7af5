package admission

import "testing"

func TestAnOperationTouchesThePrefixesOfItsKeys(t *testing.T) {
	between := func(key, end string) Op { return Delete{Key: []byte(key), RangeEnd: []byte(end)} }
	for _, test := range []struct {
		op     Op
		prefix string
		want   bool
	}{
		{Put{Key: []byte("/p/a")}, "/p/", true},
		{Put{Key: []byte("/p")}, "/p/", false},
		{Delete{Key: []byte("/p/")}, "/p/", true},
		{Delete{Key: []byte("/p")}, "/p/", false},
		{LeaseGrant{}, "", false},
		{between("/p/a", ""), "/p/", true},
		{between("/p", "/q"), "/p/", true},
		{between("/p/a", "/p/b"), "/p/", true},
		{between("/a", "/p/"), "/p/", false},
		{between("/a", "/p/\x00"), "/p/", true},
		{between("/a", "\x00"), "/p/", true},
		{between("/p0", "\x00"), "/p/", false},
		{between("/p/a", "/p/a"), "/p/", false},
		{between("/p/b", "/p/a"), "/p/", false},
		{between("a", "b"), "", true},
		{between("b", "a"), "", false},
		{between("a", "b"), "a\xff", true},
		{between("b", "\x00"), "a\xff", false},
		{between("\xff\xff", "\x00"), "\xff", true},
	} {
		if got := test.op.Touches(test.prefix); got != test.want {
			t.Errorf("%q, prefix %q: got %t", test.op, test.prefix, got)
		}
	}
}
