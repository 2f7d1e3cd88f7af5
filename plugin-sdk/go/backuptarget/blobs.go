package backuptarget

import (
	"cmp"
	"fmt"
	"io"
	"slices"

	"kuorum/sdk"
	"kuorum/sdk/internal/instance"
)

// Blobs is a plugin that stores blobs by name, as a directory or an object store does. A name holds its backup's metadata.
type Blobs interface {
	// Create fails if the blob exists.
	Create(name string) (BlobWriter, error)
	// List returns the blobs whose names begin with the prefix. Other names in the result are ignored.
	List(prefix string) ([]Blob, error)
	// Get returns up to limit bytes, and none at the end of the blob.
	Get(name string, offset uint64, limit uint32) ([]byte, error)
	Delete(name string) error
}

// BlobWriter is a new blob. It is always closed, and leaves nothing behind unless it was committed before.
type BlobWriter interface {
	io.WriteCloser
	// Commit makes the blob durable and visible.
	Commit() error
}

// Blob is an entry of a listing.
type Blob struct {
	Name  string
	Bytes uint64
	// TemporaryName marks the remains of an interrupted upload of Name. Delete is called with it.
	TemporaryName string
}

// RegisterBlobs makes T the plugin. Call it in an init function.
func RegisterBlobs[T any, _ interface {
	*T
	Blobs
}]() {
	instance.Register[T]()
	target = func() Plugin { return FromBlobs(instance.As[Blobs]()) }
}

// FromBlobs returns the target that the host sees, for tests.
func FromBlobs(blobs Blobs) Plugin { return blobTarget{blobs} }

type blobTarget struct{ blobs Blobs }

func (t blobTarget) Begin(meta Meta) (Upload, error) {
	name := nameOf(meta)
	writer, err := t.blobs.Create(name)
	if err != nil {
		return nil, err
	}
	return &blobUpload{writer, Stored{ID: meta.ID, Location: name}}, nil
}

func (t blobTarget) ListObjects() ([]Object, error) {
	blobs, err := t.blobs.List("")
	if err != nil {
		return nil, err
	}
	objects := make([]Object, 0, len(blobs))
	for _, blob := range blobs {
		complete := blob.TemporaryName == ""
		isCommitted := func(other Blob) bool { return other.Name == blob.Name && other.TemporaryName == "" }
		// The remains of another attempt must not hide a complete backup.
		if meta, ok := metaOf(blob.Name); ok && (complete || !slices.ContainsFunc(blobs, isCommitted)) {
			meta.SizeHintBytes = blob.Bytes
			objects = append(objects, Object{Meta: meta, Bytes: blob.Bytes, Complete: complete})
		}
	}
	return objects, nil
}

func (t blobTarget) Open(id string) (Download, error) {
	blobs, err := t.blobsOf(id)
	if err != nil {
		return nil, err
	}
	for _, blob := range slices.Backward(blobs) {
		if blob.TemporaryName == "" {
			return blobDownload{t.blobs, blob.Name}, nil
		}
	}
	return nil, sdk.Permanent("no backup " + id)
}

func (t blobTarget) Remove(id string) error {
	blobs, err := t.blobsOf(id)
	if err != nil {
		return err
	}
	for _, blob := range blobs {
		if err := t.blobs.Delete(cmp.Or(blob.TemporaryName, blob.Name)); err != nil {
			return err
		}
	}
	return nil
}

// blobsOf returns the blob of a backup, and the remains of its uploads. A storage may ignore the prefix, and list much more.
func (t blobTarget) blobsOf(id string) ([]Blob, error) {
	listed, err := t.blobs.List(prefixOf(id))
	var blobs []Blob
	for _, blob := range listed {
		if meta, ok := metaOf(blob.Name); ok && meta.ID == id {
			blobs = append(blobs, blob)
		}
	}
	return blobs, err
}

type blobUpload struct {
	writer BlobWriter
	stored Stored
}

func (u *blobUpload) Write(offset uint64, chunk []byte) error {
	if offset != u.stored.Bytes {
		return sdk.Internal(fmt.Sprintf("a piece begins at %d, and not at %d", offset, u.stored.Bytes))
	}
	written, err := u.writer.Write(chunk)
	u.stored.Bytes += uint64(written)
	return err
}

func (u *blobUpload) Finish(sha256 []byte) (Stored, error) {
	defer u.writer.Close()
	u.stored.SHA256 = sha256
	return u.stored, u.writer.Commit()
}

func (u *blobUpload) Abort() { u.writer.Close() }

type blobDownload struct {
	blobs Blobs
	name  string
}

func (d blobDownload) Read(offset uint64, limit uint32) ([]byte, error) {
	return d.blobs.Get(d.name, offset, limit)
}

func (blobDownload) Close() {}
