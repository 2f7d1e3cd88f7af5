// Package backupschedule is for plugins that decide when backups are taken and deleted. Importing it exports that kind.
package backupschedule

import (
	"time"

	"kuorum/sdk"
	"kuorum/sdk/internal/instance"
)

// Plugin is called when a backup may be due.
type Plugin interface {
	PlanBackup(input Input) (Plan, error)
}

// Register makes T the plugin. Call it in an init function.
func Register[T any, _ interface {
	*T
	Plugin
}]() {
	instance.Register[T]()
}

// Input is the stored backups, and what has changed since the last one.
type Input struct {
	Ctx             sdk.Ctx
	DBBytes         uint64
	WritesSinceLast uint64   // counts revisions, and is at least 1 after any other change
	Existing        []Backup // by id, with increments. The one that ends a chain is dated after the next full backup.
}

// Backup is one that the target holds.
type Backup struct {
	ID       string
	Base     string // empty for a full backup
	Revision int64
	Taken    time.Time
	Bytes    uint64
	Verified bool
}

// Action is the kind of backup to take.
type Action uint8

const (
	None Action = iota
	Full
	Incremental
)

// Plan is what the member does now.
type Plan struct {
	Action     Action
	Base       string   // may be empty: the host chooses the base of an increment
	Delete     []string // ids
	NextCallIn time.Duration
	Reason     string
}
