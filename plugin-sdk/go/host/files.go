package host

import (
	"io/fs"
	"time"

	"kuorum/sdk"
)

// The errors of a [Dir]. The retry delay is long because an operator has to act.
var (
	ErrFileDenied   = sdk.Permanent("a path that no grant covers")
	ErrFileNotFound = sdk.Permanent("the file is not there")
	ErrFileExists   = sdk.Permanent("the file is there already")
	ErrFileTooLarge = sdk.Permanent("a read or a write is larger than the host hands over")
	ErrNoSpace      = sdk.Transient("no space left for the file", time.Minute)
	ErrDisk         = sdk.Transient("the disk fails", time.Minute)
)

// Dir is the name of a directory that is granted to a backup target. Paths are relative to it.
type Dir string

// Entry is a file in a listing.
type Entry struct {
	Path     string
	Bytes    uint64
	Modified time.Time
}

// Create starts a file, and fails if it exists. Four files can be open at once.
func (d Dir) Create(path string) (*File, error) {
	writer, err := createFile(d, path)
	if err != nil {
		return nil, err
	}
	return &File{writer}, nil
}

// Read returns up to limit bytes, at most 1 MiB, and none past the end of the file.
func (d Dir) Read(path string, offset uint64, limit uint32) ([]byte, error) {
	return readFile(d, path, offset, min(limit, chunkBytesMax))
}

// List returns the files whose paths begin with the prefix, in order.
func (d Dir) List(prefix string) ([]Entry, error) { return listFiles(d, prefix) }

// Remove deletes a file, and fails if it does not exist.
func (d Dir) Remove(path string) error { return removeFile(d, path) }

// File is being written. It appears under its name when it is committed.
type File struct{ writer *fileWriter }

// Write appends to the file.
func (f *File) Write(content []byte) (int, error) {
	if f.writer == nil {
		return 0, fs.ErrClosed
	}
	return writeChunks(content, f.writer.append)
}

// Commit makes the file durable, and closes it.
func (f *File) Commit() error {
	if f.writer == nil {
		return fs.ErrClosed
	}
	defer f.Close()
	return f.writer.commit()
}

// Close discards the file, unless it is committed. It never fails, and may be repeated.
func (f *File) Close() error {
	if f.writer != nil {
		f.writer.drop()
		f.writer = nil
	}
	return nil
}
