package backuptarget

import (
	"kuorum/sdk"
	"kuorum/sdk/internal/abi"
	"kuorum/sdk/internal/instance"
)

var (
	// The open resources, by the number that the host passes to their methods.
	uploads      = map[uint32]Upload{}
	downloads    = map[uint32]Download{}
	lastResource uint32

	// All writes share one buffer, so that an upload makes little garbage.
	chunk []byte

	errUploadEnded = sdk.Internal("the upload is finished or aborted already")
)

//go:wasmimport [export]kuorum:policy/backup-target@0.1.0 [resource-new]upload
func newUploadHandle(resource uint32) uint32

//go:wasmimport [export]kuorum:policy/backup-target@0.1.0 [resource-new]download
func newDownloadHandle(resource uint32) uint32

// An absent base comes as an empty string, so its discriminant is not needed.
//
//go:wasmexport kuorum:policy/backup-target@0.1.0#begin
func begin(
	id, idLen, _, base, baseLen uint32, revision int64, raftIndex, cluster, sizeHintBytes uint64, format, formatLen uint32,
) abi.Cursor {
	meta := Meta{
		ID: text(id, idLen), Base: text(base, baseLen), Revision: revision, RaftIndex: raftIndex, Cluster: cluster,
		SizeHintBytes: sizeHintBytes, Format: text(format, formatLen),
	}
	return instance.Answer(4, func() (Upload, error) { return target().Begin(meta) }, func(c *abi.Cursor, upload Upload) {
		lastResource++
		uploads[lastResource] = upload
		c.PutU32(newUploadHandle(lastResource))
	})
}

//go:wasmexport kuorum:policy/backup-target@0.1.0#[method]upload.write
func write(resource uint32, offset uint64, at, length uint32) abi.Cursor {
	chunk = append(chunk[:0], abi.Span{At: at, Len: length}.View()...)
	return instance.Confirm(func() error {
		upload, ok := uploads[resource]
		if !ok {
			return errUploadEnded
		}
		return upload.Write(offset, chunk)
	})
}

//go:wasmexport kuorum:policy/backup-target@0.1.0#[method]upload.finish
func finish(resource, at, length uint32) abi.Cursor {
	sha256 := abi.Span{At: at, Len: length}.Bytes()
	return instance.Answer(8, func() (Stored, error) {
		upload, ok := uploads[resource]
		if !ok {
			return Stored{}, errUploadEnded
		}
		delete(uploads, resource)
		return upload.Finish(sha256)
	}, putStored)
}

//go:wasmexport kuorum:policy/backup-target@0.1.0#[method]upload.abort
func abort(resource uint32) {
	if upload, ok := uploads[resource]; ok {
		delete(uploads, resource)
		cleanUp(upload.Abort)
	}
}

//go:wasmexport kuorum:policy/backup-target@0.1.0#[dtor]upload
func dropUpload(resource uint32) { abort(resource) }

//go:wasmexport kuorum:policy/backup-target@0.1.0#list-objects
func listObjects() abi.Cursor {
	return instance.Answer(4, func() ([]Object, error) { return target().ListObjects() }, func(c *abi.Cursor, objects []Object) {
		c.PutSpan(abi.LowerList(objects, 80, putObject))
	})
}

//go:wasmexport kuorum:policy/backup-target@0.1.0#open
func open(at, length uint32) abi.Cursor {
	id := text(at, length)
	return instance.Answer(4, func() (Download, error) { return target().Open(id) }, func(c *abi.Cursor, download Download) {
		lastResource++
		downloads[lastResource] = download
		c.PutU32(newDownloadHandle(lastResource))
	})
}

//go:wasmexport kuorum:policy/backup-target@0.1.0#[method]download.read
func read(resource uint32, offset uint64, limit uint32) abi.Cursor {
	return instance.Answer(4, func() ([]byte, error) { return downloads[resource].Read(offset, limit) }, (*abi.Cursor).PutBytes)
}

//go:wasmexport kuorum:policy/backup-target@0.1.0#[dtor]download
func dropDownload(resource uint32) {
	cleanUp(downloads[resource].Close)
	delete(downloads, resource)
}

//go:wasmexport kuorum:policy/backup-target@0.1.0#remove
func remove(at, length uint32) abi.Cursor {
	id := text(at, length)
	return instance.Confirm(func() error { return target().Remove(id) })
}

// The host takes no result here, so a panic only reaches the log.
func cleanUp(call func()) {
	instance.Confirm(func() error {
		call()
		return nil
	})
}

func text(at, length uint32) string { return abi.Span{At: at, Len: length}.Text() }

func putStored(c *abi.Cursor, stored Stored) {
	c.PutText(stored.ID)
	c.PutU64(stored.Bytes)
	c.PutBytes(stored.SHA256)
	c.PutText(stored.Location)
}

func putObject(c *abi.Cursor, object Object) {
	c.PutText(object.Meta.ID)
	c.PutOptionalText(object.Meta.Base)
	c.PutU64(uint64(object.Meta.Revision))
	c.PutU64(object.Meta.RaftIndex)
	c.PutU64(object.Meta.Cluster)
	c.PutU64(object.Meta.SizeHintBytes)
	c.PutText(object.Meta.Format)
	c.PutU64(object.Bytes)
	c.PutBool(object.Complete)
}
