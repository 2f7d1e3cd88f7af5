package host

import "kuorum/sdk/internal/abi"

var fileErrors = [...]error{ErrFileDenied, ErrFileNotFound, ErrFileExists, ErrNoSpace, ErrFileTooLarge, ErrDisk}

type fileWriter struct{ handle uint32 }

//go:wasmimport kuorum:policy/files@0.1.0 create
func importCreate(grant, grantLen, path, pathLen uint32, result abi.Cursor)

func createFile(dir Dir, path string) (*fileWriter, error) {
	c := abi.Hold()
	defer abi.Release()
	g, p := abi.LowerText(string(dir)), abi.LowerText(path)
	importCreate(g.At, g.Len, p.At, p.Len, c)
	if err := fileError(&c, 4); err != nil {
		return nil, err
	}
	return &fileWriter{c.U32()}, nil
}

//go:wasmimport kuorum:policy/files@0.1.0 [method]writer.append
func importAppend(handle, chunk, chunkLen uint32, result abi.Cursor)

func (w *fileWriter) append(chunk []byte) error {
	c := abi.Hold()
	defer abi.Release()
	span := abi.LowerBytes(chunk)
	importAppend(w.handle, span.At, span.Len, c)
	return fileError(&c, 1)
}

//go:wasmimport kuorum:policy/files@0.1.0 [method]writer.commit
func importCommit(handle uint32, result abi.Cursor)

func (w *fileWriter) commit() error {
	c := abi.Hold()
	defer abi.Release()
	importCommit(w.handle, c)
	return fileError(&c, 1)
}

//go:wasmimport kuorum:policy/files@0.1.0 [resource-drop]writer
func importDropWriter(handle uint32)

func (w *fileWriter) drop() { importDropWriter(w.handle) }

//go:wasmimport kuorum:policy/files@0.1.0 read
func importReadFile(grant, grantLen, path, pathLen uint32, offset uint64, limit uint32, result abi.Cursor)

func readFile(dir Dir, path string, offset uint64, limit uint32) ([]byte, error) {
	c := abi.Hold()
	defer abi.Release()
	g, p := abi.LowerText(string(dir)), abi.LowerText(path)
	importReadFile(g.At, g.Len, p.At, p.Len, offset, limit, c)
	if err := fileError(&c, 4); err != nil {
		return nil, err
	}
	return c.Bytes(), nil
}

//go:wasmimport kuorum:policy/files@0.1.0 list-entries
func importList(grant, grantLen, prefix, prefixLen uint32, result abi.Cursor)

func listFiles(dir Dir, prefix string) ([]Entry, error) {
	c := abi.Hold()
	defer abi.Release()
	g, p := abi.LowerText(string(dir)), abi.LowerText(prefix)
	importList(g.At, g.Len, p.At, p.Len, c)
	if err := fileError(&c, 4); err != nil {
		return nil, err
	}
	return abi.List(c.Span(), 24, readEntry), nil
}

func readEntry(c *abi.Cursor) Entry { return Entry{Path: c.Text(), Bytes: c.U64(), Modified: c.Time()} }

//go:wasmimport kuorum:policy/files@0.1.0 remove
func importRemove(grant, grantLen, path, pathLen uint32, result abi.Cursor)

func removeFile(dir Dir, path string) error {
	c := abi.Hold()
	defer abi.Release()
	g, p := abi.LowerText(string(dir)), abi.LowerText(path)
	importRemove(g.At, g.Len, p.At, p.Len, c)
	return fileError(&c, 1)
}

// Returns the error of a result<T, fs-error>, or moves to its value.
func fileError(c *abi.Cursor, align abi.Cursor) error {
	if c.Case(align) == 0 {
		return nil
	}
	return fileErrors[c.U8()]
}
