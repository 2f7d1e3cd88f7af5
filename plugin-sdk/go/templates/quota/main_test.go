package main

import (
	"testing"

	"kuorum/sdk/quota"
	"kuorum/sdk/sdktest"
)

func TestTheFullestMemberDecides(t *testing.T) {
	plugin := sdktest.New[full](t, `{"percent": 90}`)
	for _, test := range []struct {
		dbBytes, quotaBytes uint64
		want                quota.Alarm
	}{
		{89, 100, quota.None},
		{90, 100, quota.NoSpace},
		{90, 0, quota.None},
		{90, 1 << 63, quota.None},
	} {
		members := []quota.MemberUsage{{Member: 1, DBBytes: 10}, {Member: 2, DBBytes: test.dbBytes}}
		decision, err := plugin.Evaluate(quota.Input{QuotaBytes: test.quotaBytes, Members: members})
		if err != nil || decision.Alarm != test.want {
			t.Errorf("%+v: got %+v, %v", test, decision, err)
		}
	}
}

func TestAPercentageOutOfRangeIsRefused(t *testing.T) {
	for _, config := range []string{`{"percent": 0}`, `{"percent": 101}`} {
		if sdktest.ConfigErrors[full](config) == nil {
			t.Errorf("%s is accepted", config)
		}
	}
}
