package host

import (
	"bytes"
	"errors"
	"fmt"
	"io"
	"strings"
	"testing"
	"time"

	"kuorum/sdk"
)

func TestAScanReadsAllPages(t *testing.T) {
	Fake = NewFake()
	for i := range 2500 {
		Fake.Put(fmt.Sprintf("/a/%04d", i), "")
	}
	for limit, want := range map[uint32]int{0: 2500, 1: 1, 1000: 1000, 1001: 1001, 3000: 2500} {
		rows, err := Scan(Range{Prefix: "/a/", Limit: limit})
		if err != nil || len(rows) != want || string(rows[want-1].Key) != fmt.Sprintf("/a/%04d", want-1) {
			t.Errorf("limit %d: got %d rows, %v", limit, len(rows), err)
		}
	}
}

func TestAValueIsReadWhole(t *testing.T) {
	Fake = NewFake()
	for _, length := range []int{0, valueBytesMax, 2*valueBytesMax + 1} {
		Fake.Values[1] = make([]byte, length)
		if got := len(Value(1)); got != length {
			t.Errorf("got %d bytes, want %d", got, length)
		}
	}
}

func TestAStreamedBodyComesBack(t *testing.T) {
	Fake = NewFake()
	var stored []byte
	Fake.Server = func(request Request) (Response, error) {
		stored = append(stored, request.Body...)
		return Response{Status: 200, Body: stored}, nil
	}
	content := bytes.Repeat([]byte("abc"), chunkBytesMax)
	body, err := Upload(Request{Method: "PUT", Body: content}, int64(len(content)))
	if err != nil || body.Commit() != nil {
		t.Fatal("the upload fails:", err)
	}
	_, reader, err := Download(Request{Method: "GET"})
	if err != nil {
		t.Fatal(err)
	}
	if got, err := io.ReadAll(reader); err != nil || !bytes.Equal(got, content) {
		t.Errorf("got %d bytes, %v", len(got), err)
	}
	if _, err := Send(Request{Headers: []Header{{"Cookie", "a"}}}); err != ErrHTTPDenied {
		t.Errorf("a header of the host: got %v", err)
	}
}

func TestABusyServerIsATransientFailure(t *testing.T) {
	for status, want := range map[int]sdk.FailureKind{404: sdk.KindPermanent, 429: sdk.KindTransient, 503: sdk.KindTransient} {
		var failure *sdk.Failure
		if err := (Response{Status: status}).Err(); !errors.As(err, &failure) || failure.Kind != want {
			t.Errorf("%d: got %+v", status, failure)
		}
	}
}

func TestLocalTimeFollowsDaylightSaving(t *testing.T) {
	change := time.Date(2026, time.March, 29, 1, 0, 0, 0, time.UTC)
	for want, at := range map[string]time.Time{"01:59 +01": change.Add(-time.Minute), "03:00 +02": change} {
		if got, err := Local("Europe/Berlin", at); err != nil || got.Format("15:04 -07") != want {
			t.Errorf("got %v, %v; want %s", got, err, want)
		}
	}
	for _, zone := range []string{"Europe/Berlim", "Local", ""} {
		if _, err := Local(zone, change); err == nil {
			t.Errorf("%q is accepted", zone)
		}
	}
}

func TestATimeBefore1970IsRefused(t *testing.T) {
	_, localErr := Local("UTC", time.Time{})
	_, withinErr := Within("08:00-18:00 in UTC", time.Time{})
	if localErr != errBeforeEpoch || withinErr != errBeforeEpoch {
		t.Errorf("got %v and %v", localErr, withinErr)
	}
}

func TestAnUnscriptedWindowNamesItsFake(t *testing.T) {
	Fake = NewFake()
	defer func() {
		if message := fmt.Sprint(recover()); !strings.Contains(message, "set host.Fake.Within") {
			t.Errorf("got %s", message)
		}
	}()
	t.Error(Within("08:00-18:00 in UTC", time.Unix(0, 0)))
}

func TestAStateOutlastsABadOneUntilItIsCleared(t *testing.T) {
	Fake = NewFake()
	if SetState(7) != nil || SetState(strings.Repeat("x", stateBytesMax)) == nil {
		t.Error("only the small state must be taken")
	}
	var count int
	if err := State(&count); err != nil || count != 7 {
		t.Errorf("got %d, %v", count, err)
	}
	if State(new(string)) == nil {
		t.Error("a number has passed for a string")
	}
	if err := SetState(nil); err != nil || Fake.State != "" {
		t.Errorf("got %q, %v", Fake.State, err)
	}
}
