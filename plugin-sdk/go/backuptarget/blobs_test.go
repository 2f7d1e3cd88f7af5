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

type deleting struct {
	listing
	deleted *[]string
}

func (d deleting) Delete(name string) error {
	*d.deleted = append(*d.deleted, name)
	return nil
}

func TestAStorageThatListsTooMuchLosesOnlyThatBackup(t *testing.T) {
	var deleted []string
	all := []Blob{{Name: "b1@7@0@0@@"}, {Name: "b1@notes"}, {Name: "b10@8@0@0@@"}, {Name: "invoices.csv"}}
	target := FromBlobs(deleting{listing{blobs: all}, &deleted})
	if err := target.Remove("b1"); err != nil || !slices.Equal(deleted, []string{"b1@7@0@0@@"}) {
		t.Errorf("deleted %v, %v", deleted, err)
	}
	if _, err := target.Open("b2"); err == nil {
		t.Error("another backup was opened")
	}
}
