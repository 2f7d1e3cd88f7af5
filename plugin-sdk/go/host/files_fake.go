//go:build !wasip1

package host

import (
	"maps"
	"slices"
	"strings"
)

type fileWriter struct {
	name    string
	content []byte
}

func fileName(dir Dir, path string) string { return string(dir) + "/" + path }

func createFile(dir Dir, path string) (*fileWriter, error) {
	if _, ok := Fake.Files[fileName(dir, path)]; ok {
		return nil, ErrFileExists
	}
	return &fileWriter{name: fileName(dir, path)}, nil
}

func (w *fileWriter) append(chunk []byte) error {
	w.content = append(w.content, chunk...)
	return nil
}

func (w *fileWriter) commit() error {
	Fake.Files[w.name] = w.content
	return nil
}

func (*fileWriter) drop() {}

func readFile(dir Dir, path string, offset uint64, limit uint32) ([]byte, error) {
	content, ok := Fake.Files[fileName(dir, path)]
	if !ok {
		return nil, ErrFileNotFound
	}
	return section(content, offset, limit), nil
}

func listFiles(dir Dir, prefix string) (entries []Entry, err error) {
	for _, name := range slices.Sorted(maps.Keys(Fake.Files)) {
		if rest, ok := strings.CutPrefix(name, fileName(dir, prefix)); ok {
			entries = append(entries, Entry{Path: prefix + rest, Bytes: uint64(len(Fake.Files[name]))})
		}
	}
	return entries, nil
}

func removeFile(dir Dir, path string) error {
	if _, ok := Fake.Files[fileName(dir, path)]; !ok {
		return ErrFileNotFound
	}
	delete(Fake.Files, fileName(dir, path))
	return nil
}
