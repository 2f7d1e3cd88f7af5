// Package host has the calls from a plugin to its member. A component imports only those that its code can reach.
//
// A plugin can return the errors of this package as they are, or wrapped: each is transient or permanent as befits its cause.
//
// Each topic has three files: the API, the calls in WebAssembly (_wasip1.go), and the fakes for go test (_fake.go).
package host

// The most that the host moves in one read or write of a file or a stream.
const chunkBytesMax = 1 << 20

func writeChunks(content []byte, write func([]byte) error) (written int, err error) {
	for written < len(content) {
		end := min(len(content), written+chunkBytesMax)
		if err := write(content[written:end]); err != nil {
			return written, err
		}
		written = end
	}
	return written, nil
}
