//! QuickJS's allocator. QuickJS keeps all its state in the blocks that it allocates.
//!
//! The blocks of the snapshot are never freed. Each block has whole lines, so that restoring a line changes nothing of
//! Rust's.

#![allow(unsafe_code, reason = "an allocator")]

use std::alloc::{self, Layout};
use std::cell::RefCell;
use std::ops::Range;
use std::ptr;

use rquickjs::allocator::Allocator;

/// The unit in which the heap is restored.
pub(crate) const LINE_BYTES: usize = 64;
/// The bytes before each block, which hold its [`Header`]. Also its alignment.
const HEADER_BYTES: usize = 16;
/// The slot of a block of the snapshot.
const FROZEN: usize = usize::MAX;

struct Header {
    bytes: usize,
    /// The block's index in [`BLOCKS`].
    slot: usize,
}

thread_local! {
    /// The live blocks that are not in the snapshot.
    static BLOCKS: RefCell<Vec<*mut u8>> = const { RefCell::new(Vec::new()) };
}

pub(crate) struct Heap;

/// Makes all live blocks permanent. Returns the numbers of each one's lines.
pub(crate) fn freeze() -> Vec<Range<usize>> {
    // SAFETY: the list has only live blocks.
    let freeze = |block: *mut u8| unsafe {
        (*header(block)).slot = FROZEN;
        let first_line = header(block).expose_provenance() / LINE_BYTES;
        first_line..first_line + layout(Heap::usable_size(block)).size() / LINE_BYTES
    };
    BLOCKS.take().into_iter().map(freeze).collect()
}

/// # Safety
/// Nothing refers to a block that was allocated after [`freeze`].
pub(crate) unsafe fn free_new_blocks() {
    // SAFETY: the list has only live blocks.
    BLOCKS.with_borrow_mut(|blocks| blocks.drain(..).for_each(|block| unsafe { free(block) }));
}

fn header(block: *mut u8) -> *mut Header {
    block.wrapping_sub(HEADER_BYTES).cast()
}

fn layout(bytes: usize) -> Layout {
    Layout::from_size_align(bytes.saturating_add(HEADER_BYTES), LINE_BYTES)
        .expect("the script asks for gigabytes of memory")
        .pad_to_align()
}

unsafe fn free(block: *mut u8) {
    // SAFETY: the caller passes a live block, which was allocated with this layout.
    unsafe { alloc::dealloc(header(block).cast(), layout(Heap::usable_size(block))) }
}

// SAFETY: each block is aligned, has the size in its header, and stays valid at least until it is passed to `dealloc`.
unsafe impl Allocator for Heap {
    /// Traps at the memory limit, so that the host names that limit, and no script catches the error.
    fn alloc(&mut self, bytes: usize) -> *mut u8 {
        BLOCKS.with_borrow_mut(|blocks| unsafe {
            let start = alloc::alloc(layout(bytes));
            if start.is_null() {
                alloc::handle_alloc_error(layout(bytes));
            }
            start.cast::<Header>().write(Header { bytes, slot: blocks.len() });
            blocks.push(start.add(HEADER_BYTES));
            start.add(HEADER_BYTES)
        })
    }

    fn calloc(&mut self, count: usize, size: usize) -> *mut u8 {
        let block = self.alloc(count.saturating_mul(size));
        unsafe { block.write_bytes(0, count * size) };
        block
    }

    unsafe fn dealloc(&mut self, block: *mut u8) {
        BLOCKS.with_borrow_mut(|blocks| unsafe {
            let slot = (*header(block)).slot;
            if slot != FROZEN {
                blocks.swap_remove(slot);
                if let Some(moved) = blocks.get(slot) {
                    (*header(*moved)).slot = slot;
                }
                free(block);
            }
        });
    }

    unsafe fn realloc(&mut self, block: *mut u8, bytes: usize) -> *mut u8 {
        let new = self.alloc(bytes);
        if !block.is_null() {
            unsafe {
                ptr::copy_nonoverlapping(block, new, Self::usable_size(block).min(bytes));
                self.dealloc(block);
            }
        }
        new
    }

    unsafe fn usable_size(block: *mut u8) -> usize {
        unsafe { (*header(block)).bytes }
    }
}
