//go:build !wasip1

package host

import "time"

// Fake answers all host calls under go test. sdktest.New resets it. Tests that use it cannot run in parallel.
var Fake = NewFake()

// FakeHost holds what a plugin can read, and records what it writes. It exists only outside WebAssembly.
type FakeHost struct {
	Lines        []string          // the log, as in "info: read a limit key=/a"
	Counters     map[string]uint64 // by name and labels, as in "denied user=alice"
	Gauges       map[string]int64
	Observations map[string][]time.Duration

	Keys            map[string]KV  // see Put
	GrantedPrefixes []string       // nil grants all keys
	DeniesScans     bool           // as the host does in an admission check
	Values          map[int][]byte // the whole value of each put, by its index in the request
	Impacts         map[int]Impact // of each delete, likewise
	ImpactLimits    []Impact       // those that the plugin has passed

	// Within answers [Within], which panics without it. Only the real host parses windows.
	Within             func(window string, at time.Time) (bool, error)
	LastVerifiedBackup *VerifiedBackup
	// LeaseTTLs has the leases that exist, by id.
	LeaseTTLs map[int64]time.Duration
	Notices   []Notice // of all calls, in order
	State     string   // as JSON, or empty. SetState changes it at once.
	Members   []Member

	Files map[string][]byte // by "grant/path". Every grant exists.

	// Server answers HTTP requests. It sees an upload once that is finished. Without a server, all requests are denied.
	Server       func(Request) (Response, error)
	GrantedPaths map[string]string // empty by default
	// UploadError fails the next upload that grows beyond UploadErrorAfterBytes.
	UploadError           error
	UploadErrorAfterBytes int

	revision int64
}

// NewFake returns a host without keys, files or a server.
func NewFake() *FakeHost {
	return &FakeHost{
		Counters:     map[string]uint64{},
		Gauges:       map[string]int64{},
		Observations: map[string][]time.Duration{},
		Keys:         map[string]KV{},
		Values:       map[int][]byte{},
		Impacts:      map[int]Impact{},
		Files:        map[string][]byte{},
		GrantedPaths: map[string]string{},
		revision:     1,
	}
}

func section(content []byte, offset uint64, limit uint32) []byte {
	rest := content[min(offset, uint64(len(content))):]
	return append([]byte{}, rest[:min(len(rest), int(limit))]...)
}
