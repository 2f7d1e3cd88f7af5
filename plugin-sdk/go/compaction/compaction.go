// Package compaction is for plugins that decide when to compact and defragment. Importing it exports that kind.
package compaction

import (
	"time"

	"kuorum/sdk"
	"kuorum/sdk/internal/instance"
)

// Plugin is called on the leader, at the time that its last plan named.
type Plugin interface {
	PlanCompaction(input Input) (Plan, error)
}

// Register makes T the plugin. Call it in an init function.
func Register[T any, _ interface {
	*T
	Plugin
}]() {
	instance.Register[T]()
}

// Input is the cluster's history, size and load.
type Input struct {
	Ctx             sdk.Ctx
	Timeline        []Mark // ascending, at most 1,024: one a minute of late, and fewer the older they are
	LiveKeys        uint64 // an estimate
	Versions        uint64 // an estimate, with tombstones
	DBBytes         uint64
	InUseBytes      uint64
	QuotaBytes      uint64 // 0: none
	WritesPerSecond uint32 // the mean of the last minute
	SlowestWatcher  *int64 // the lowest revision that an unsynced watcher still needs
	BackupFloor     *int64 // always nil, since backups need no history
	Members         []MemberSpace
	P99Write        time.Duration // of the slowest member in the last minute; 0 without writes
	P99Fsync        time.Duration // of the leader, likewise
	Last            *LastRun      // nil after a change of leader or policy, and in previews and shadows
}

// Mark is the store's revision at some time.
type Mark struct {
	Revision int64
	At       time.Time
}

// MemberSpace is the size of one member's database.
type MemberSpace struct {
	Member        uint64
	Leader        bool
	Healthy       bool
	DBBytes       uint64
	InUseBytes    uint64
	DiskFreeBytes uint64
}

// LastRun is the previous compaction.
type LastRun struct {
	To         int64
	At         time.Time
	Took       time.Duration
	FreedBytes uint64
}

// Plan is what the leader does now.
type Plan struct {
	CompactTo  *int64        // nil: no compaction. The host keeps the last minute of history in any case.
	Defragment []uint64      // member ids. The host takes one at a time, the leader last.
	NextCallIn time.Duration // from a second to an hour
	Reason     string
}
