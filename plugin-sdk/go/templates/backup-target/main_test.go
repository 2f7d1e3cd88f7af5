package main

import (
	"slices"
	"testing"

	"kuorum/sdk/backuptarget"
	"kuorum/sdk/host"
	"kuorum/sdk/sdktest"
)

func TestABackupComesBackAsItWas(t *testing.T) {
	target := backuptarget.FromBlobs(sdktest.New[folder](t, "{}"))
	meta := backuptarget.Meta{ID: "b1", Revision: 7, SizeHintBytes: 3}
	upload, err := target.Begin(meta)
	must(t, err)
	must(t, upload.Write(0, []byte("ab")))
	must(t, upload.Write(2, []byte("c")))
	if objects, err := target.ListObjects(); err != nil || len(objects) != 0 {
		t.Fatalf("before the end: listed %+v, %v", objects, err)
	}
	if stored, err := upload.Finish(make([]byte, 32)); err != nil || stored.Bytes != 3 || stored.Location != "b1@7@0@0@@" {
		t.Fatalf("stored %+v, %v", stored, err)
	}

	want := []backuptarget.Object{{Meta: meta, Bytes: 3, Complete: true}}
	if objects, err := target.ListObjects(); err != nil || !slices.Equal(objects, want) {
		t.Fatalf("listed %+v, %v", objects, err)
	}
	download, err := target.Open("b1")
	must(t, err)
	defer download.Close()
	if content, err := download.Read(1, 10); err != nil || string(content) != "bc" {
		t.Fatalf("read %q, %v", content, err)
	}
	must(t, target.Remove("b1"))
	if len(host.Fake.Files) != 0 {
		t.Fatalf("left %q", host.Fake.Files)
	}
}

func must(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}
