// Keeps backups as files of the directory that is granted as "backups".
package main

import (
	"kuorum/sdk/backuptarget"
	"kuorum/sdk/host"
)

const backups host.Dir = "backups"

type folder struct{}

func (folder) Create(name string) (backuptarget.BlobWriter, error) {
	return backups.Create(name)
}

func (folder) List(prefix string) ([]backuptarget.Blob, error) {
	entries, err := backups.List(prefix)
	blobs := make([]backuptarget.Blob, len(entries))
	for i, entry := range entries {
		blobs[i] = backuptarget.Blob{Name: entry.Path, Bytes: entry.Bytes}
	}
	return blobs, err
}

func (folder) Get(name string, offset uint64, limit uint32) ([]byte, error) {
	return backups.Read(name, offset, limit)
}

func (folder) Delete(name string) error {
	return backups.Remove(name)
}

func init() { backuptarget.RegisterBlobs[folder]() }

// Go requires main, but the host never calls it.
func main() {}
