package backuptarget

import (
	"math"
	"slices"
	"testing"
)

type listing struct {
	Blobs
	blobs []Blob
}

func (l listing) List(string) ([]Blob, error) { return l.blobs, nil }

func check(t *testing.T, blobs []Blob, want ...Object) {
	t.Helper()
	if got, err := FromBlobs(listing{blobs: blobs}).ListObjects(); err != nil || !slices.Equal(got, want) {
		t.Errorf("%+v: got %+v, %v; want %+v", blobs, got, err, want)
	}
}

func TestNamesAreThoseOfTheRustSDK(t *testing.T) {
	meta := Meta{ID: "täglich/2@", Base: "b1", Revision: 9, RaftIndex: 12, Cluster: math.MaxUint64, Format: "%41"}
	check(t, []Blob{{Name: "t%c3%a4glich%2f2%40@9@12@ffffffffffffffff@%2541@b1"}}, Object{Meta: meta, Complete: true})
}

func TestForeignNamesAreIgnored(t *testing.T) {
	for _, name := range []string{
		"", "b1@7@0@0@", "b1@x@0@0@@", "b1@7@0@g@@", "%4@7@0@0@@", "%ff@7@0@0@@", "b1@+7@0@0@@", "b%31@7@0@0@@", `%20\n@7@0@0@@`,
	} {
		check(t, []Blob{{Name: name}})
	}
}

func TestRemainsDoNotHideACompleteBackup(t *testing.T) {
	meta, remains := Meta{ID: "b1", Revision: 7}, Blob{Name: "b1@7@0@0@@", TemporaryName: "partial"}
	check(t, []Blob{remains}, Object{Meta: meta})
	check(t, []Blob{remains, {Name: remains.Name}}, Object{Meta: meta, Complete: true})
}
