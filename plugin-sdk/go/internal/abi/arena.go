//go:build wasip1

// Package abi is the part of the component model's canonical ABI that policy.wit needs.
//
// All data that crosses the boundary is copied through one arena. The host thus never holds the address of a Go value, and a
// plugin may keep whatever it is given. The arena is reused once nobody holds it, so exports need no post-return function.
package abi

import "unsafe"

const (
	// The widest type in policy.wit is u64.
	alignBytesMax = 8
	// Room beyond the present need in a new block. Most plugins never need a second block.
	slackBytes    = 32 << 10
	wasmPageBytes = 64 << 10
)

var arena struct {
	block     []byte
	usedBytes uint32
	// Earlier blocks that the host may still point into. Only this list keeps them from the garbage collector.
	outgrown [][]byte
}

// The number of host calls in progress, plus one between two calls of the plugin: the arena then holds the result of one and
// the arguments of the next. A count is needed because the garbage collector may switch goroutines.
var holders = 1

// Hold keeps the arena's content until the matching [Release]. It returns room for the result of a function.
func Hold() Cursor {
	// The largest is the result of kv-read's get.
	const resultBytesMax = 64
	holders++
	return Cursor(allocate(resultBytesMax))
}

// Release ends a [Hold].
func Release() {
	if holders--; holders == 0 {
		arena.usedBytes, arena.outgrown = 0, nil
	}
}

// The host never resizes an allocation, since its strings are UTF-8 already.
//
//go:wasmexport cabi_realloc
//go:nosplit
func realloc(_, _, _, size uint32) uint32 { return allocate(size) }

// A component traps if it calls the host from cabi_realloc, and Go's scheduler and garbage collector read the host's clocks.
// So this path has no stack check, where the goroutine could be preempted, and it allocates only while it is pinned.
//
//go:nosplit
func allocate(size uint32) uint32 {
	size = (size + alignBytesMax - 1) &^ (alignBytesMax - 1)
	if size > uint32(len(arena.block))-arena.usedBytes {
		procPin()
		grow(size)
		procUnpin()
	}
	address := uint32(uintptr(unsafe.Pointer(unsafe.SliceData(arena.block)))) + arena.usedBytes
	arena.usedBytes += size
	return address
}

// The new block also has room for what the old one holds, so that repeated calls soon fit in one block.
func grow(size uint32) {
	// Even a pinned allocation reads the monotonic clock, if the heap grows and is scavenged.
	setClockPaused(true)
	arena.outgrown = append(arena.outgrown, arena.block)
	arena.block, arena.usedBytes = make([]byte, arena.usedBytes+size+slackBytes), 0
	setClockPaused(false)
}

// The WASI adapter asks for a page of stack and a page of state before Go has a heap. It cannot use memory.grow, because Go
// assumes that it owns all memory above its data.
var adapter struct {
	memory    [2*wasmPageBytes + adapterAlignBytes]byte
	usedBytes uint32
}

// The alignment of a stack in Wasm's C ABI.
const adapterAlignBytes = 16

//go:wasmexport cabi_realloc_adapter
//go:nosplit
func reallocForAdapter(_, _, _, size uint32) uint32 {
	base := uint32(uintptr(unsafe.Pointer(&adapter.memory)))
	address := (base + adapter.usedBytes + adapterAlignBytes - 1) &^ (adapterAlignBytes - 1)
	adapter.usedBytes = address + size - base
	if adapter.usedBytes > uint32(len(adapter.memory)) {
		panic("the WASI adapter needs more than two pages")
	}
	return address
}

// While the clock is paused, the adapter repeats its last reading without calling the host.
//
//go:wasmimport wasi_snapshot_preview1 adapter_monotonic_clock_set_paused
func setClockPaused(paused bool)

// A pinned goroutine is not preempted, and neither starts nor assists a collection. Go keeps both functions linkable
// (go.dev/issue/67401).
//
//go:linkname procPin runtime.procPin
func procPin() int

//go:linkname procUnpin runtime.procUnpin
func procUnpin()
