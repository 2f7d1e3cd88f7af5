package main

import (
	"slices"
	"testing"

	"kuorum/sdk/admission"
	"kuorum/sdk/sdktest"
)

func TestALongValueIsRefused(t *testing.T) {
	plugin := sdktest.New[lengths](t, `{"value_bytes_max": 3}`)
	for value, want := range map[string]admission.Verdict{
		"abc":  admission.Allow(),
		"abcd": admission.Deny(admission.InvalidArgument, "a value is longer than 3 bytes"),
	} {
		if got, err := plugin.Check(sdktest.Request(sdktest.Put("/a", value))); err != nil || got != want {
			t.Errorf("%s: got %+v, %v; want %+v", value, got, err, want)
		}
	}
}

func TestAWrongConfigurationIsToldByField(t *testing.T) {
	got := sdktest.ConfigErrors[lengths](`{"value_bytes_max": "3"}`)
	if want := []string{"value_bytes_max: expected uint32, not string"}; !slices.Equal(got, want) {
		t.Errorf("got %q, want %q", got, want)
	}
}
