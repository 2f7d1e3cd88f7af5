package host

import "time"

// VerifiedBackup is one that a member has restored and compared with its store.
type VerifiedBackup struct {
	Revision int64
	Taken    time.Time
	Age      time.Duration
}

// LastVerifiedBackup returns the newest one that this member knew some seconds ago, or nil. Only admission and compaction may call it.
func LastVerifiedBackup() *VerifiedBackup { return lastVerifiedBackup() }
