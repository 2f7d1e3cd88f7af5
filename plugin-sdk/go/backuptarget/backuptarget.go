// Package backuptarget is for plugins that store backups. Importing it exports that kind.
//
// If the storage holds blobs by name, implement [Blobs]. Otherwise implement [Plugin]. A backup may be far larger than the
// plugin's memory, so pass each chunk on.
package backuptarget

import "kuorum/sdk/internal/instance"

// Plugin stores backups, lists them and reads them back.
type Plugin interface {
	Begin(meta Meta) (Upload, error)
	ListObjects() ([]Object, error)
	Open(id string) (Download, error)
	// Remove succeeds also if the backup does not exist.
	Remove(id string) error
}

// Register makes T the plugin. Call it in an init function.
func Register[T any, _ interface {
	*T
	Plugin
}]() {
	instance.Register[T]()
}

// Returns the configured target. RegisterBlobs replaces it.
var target = instance.As[Plugin]

// Upload is a backup that is being stored. It ends with one call of either Finish or Abort.
type Upload interface {
	// Write gets chunks of at most 1 MiB, in order. It must not keep the slice.
	Write(offset uint64, chunk []byte) error
	// Finish makes the backup durable. On an error it removes the partial upload itself.
	Finish(sha256 []byte) (Stored, error)
	Abort()
}

// Download is a backup that is being read.
type Download interface {
	// Read returns up to limit bytes, and none at the end of the backup.
	Read(offset uint64, limit uint32) ([]byte, error)
	Close()
}

// Meta describes a backup.
type Meta struct {
	ID            string
	Base          string // empty for a full backup
	Revision      int64
	RaftIndex     uint64
	Cluster       uint64
	SizeHintBytes uint64 // not exact
	Format        string
}

// Stored is the receipt for a finished upload.
type Stored struct {
	ID       string
	Bytes    uint64
	SHA256   []byte
	Location string
}

// Object is a stored backup, or the remains of an upload.
type Object struct {
	Meta     Meta
	Bytes    uint64
	Complete bool
}
