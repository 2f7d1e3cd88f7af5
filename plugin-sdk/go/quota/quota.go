// Package quota is for plugins that raise the space alarm and limit prefixes. Importing it exports that kind.
package quota

import (
	"time"

	"kuorum/sdk"
	"kuorum/sdk/internal/instance"
)

// Plugin is called on the leader, at the time that its last decision named.
type Plugin interface {
	Evaluate(input Input) (Decision, error)
}

// Register makes T the plugin. Call it in an init function.
func Register[T any, _ interface {
	*T
	Plugin
}]() {
	instance.Register[T]()
}

// Input is the space that the cluster uses.
type Input struct {
	Ctx                  sdk.Ctx
	QuotaBytes           uint64 // 0: none
	Members              []MemberUsage
	Prefixes             []PrefixUsage // those that the manifest names
	GrowthBytesPerSecond int64         // the mean of the last ten minutes
	Raised               Alarm
}

// QuotaShare returns the bytes of a share of the quota, such as 0.8. It is false if there is no quota.
// It panics unless the fraction is from 0 to 1.
func (i Input) QuotaShare(fraction float64) (uint64, bool) {
	if !(0 <= fraction && fraction <= 1) {
		panic("a share of the quota is a fraction from 0 to 1, such as 0.8")
	}
	return uint64(float64(i.QuotaBytes)*fraction + 0.5), i.QuotaBytes > 0
}

// MemberUsage is the size of one member's database.
type MemberUsage struct {
	Member        uint64
	DBBytes       uint64
	InUseBytes    uint64
	DiskFreeBytes uint64
}

// PrefixUsage counts what is stored under a prefix.
type PrefixUsage struct {
	Prefix []byte
	Keys   uint64
	Bytes  uint64
}

// Alarm is the state of the cluster's space.
type Alarm uint8

const (
	None    Alarm = iota
	Warn          // shown only in metrics and in the plugin API
	NoSpace       // etcd's NOSPACE alarm
)

// Decision holds until the next one.
type Decision struct {
	Alarm      Alarm
	Limits     []PrefixLimit // at most 256; they replace the previous ones
	NextCallIn time.Duration
	Reason     string
}

// PrefixLimit is enforced by the members, without a call of the plugin. A nil bound is none.
type PrefixLimit struct {
	Prefix   []byte
	MaxKeys  *uint64
	MaxBytes *uint64
}
