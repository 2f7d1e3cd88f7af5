//go:build !wasip1

// Package sdktest configures a plugin for go test. The plugin runs natively, and its host calls go to [host.Fake].
package sdktest

import (
	"testing"
	"time"

	"kuorum/sdk"
	"kuorum/sdk/admission"
	"kuorum/sdk/backupschedule"
	"kuorum/sdk/host"
	"kuorum/sdk/internal/instance"
)

// New resets the fakes, and configures a plugin as the host does. A mistake in the configuration fails the test.
func New[T any](t testing.TB, config string) *T {
	t.Helper()
	host.Fake = host.NewFake()
	backupschedule.FakePlanner = nil
	plugin := new(T)
	if err := instance.Configure(plugin, config); err != nil {
		t.Fatalf("the plugin does not take its configuration: %v", err)
	}
	return plugin
}

// ConfigErrors returns what an operator would be told of a configuration, each mistake as "path: message".
func ConfigErrors[T any](config string) (messages []string) {
	for _, mistake := range instance.Parse(new(T), config) {
		messages = append(messages, mistake.Error())
	}
	return messages
}

// Ctx returns the context of member 1, which leads a new cluster in November 2023.
func Ctx() sdk.Ctx {
	return sdk.Ctx{
		Now: time.Unix(1_700_000_000, 0).UTC(), Revision: 1, CompactRevision: -1, RaftTerm: 1, RaftIndex: 1,
		Member: 1, Leader: true, PolicyEpoch: 1, Deadline: time.Second,
	}
}

// Request returns a request without a user, on a member that uses one byte of a 2 GiB quota.
func Request(ops ...admission.Op) admission.Request {
	space := admission.Space{DBBytes: 1, InUseBytes: 1, QuotaBytes: 2 << 30}
	return admission.Request{Ctx: Ctx(), Peer: "127.0.0.1:2379", Space: space, Ops: ops}
}

// Put returns a put with up to 8 KiB of its value, as a member sends it if the manifest says value = "all".
func Put(key, value string) admission.Put {
	return admission.Put{Key: []byte(key), ValueBytes: uint32(len(value)), Value: []byte(value[:min(len(value), 8<<10)])}
}
