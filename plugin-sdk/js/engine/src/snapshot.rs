//! The snapshot of QuickJS's heap, which is restored after each call. So no call sees what another has done.
//!
//! A call writes to a few of the heap's lines, and only those get their bytes back. A write barrier finds them. The
//! build adds it to every store of this module (`node/builtin/write_barrier.py`), since QuickJS has none:
//!
//! ```text
//! CARDS[address / LINE_BYTES % CARD_COUNT] = 1
//! ```
//!
//! The store may be up to a line's length after that address. So a card stands for its line and the next. It also
//! stands for the lines a multiple of [`CARD_COUNT`] away. Restoring a clean line does no harm.

#![allow(unsafe_code, reason = "it copies raw memory")]

use std::ptr;

use crate::heap::{self, LINE_BYTES};

/// The cards cover 1 MiB. So the heap of a usual script shares none with the top of the stack.
const CARD_COUNT: usize = 16_384;
/// Cards that are scanned together, one for each bit of a `u64`.
const GROUP_CARDS: usize = 64;

type Line = [u64; LINE_BYTES / 8];
/// Each byte is a card: 1 if marked, or else 0.
type CardGroup = [u64; GROUP_CARDS / 8];

#[unsafe(no_mangle)]
static mut CARDS: [CardGroup; CARD_COUNT / GROUP_CARDS] = [[0; _]; _];

pub(crate) struct Snapshot {
    /// The number of the heap's first line, which is its address divided by [`LINE_BYTES`].
    first_line: usize,
    /// For each line from there on, its copy. `None` for a line that is not QuickJS's.
    saved: Vec<Option<&'static Line>>,
}

impl Snapshot {
    pub(crate) fn take() -> Self {
        let blocks = heap::freeze();
        let first_line = blocks.iter().map(|lines| lines.start).min().expect("QuickJS has a heap");
        let end_line = blocks.iter().map(|lines| lines.end).max().expect("QuickJS has a heap");
        let mut saved = vec![None; end_line - first_line];
        // Each block has a copy of its own. Those fit into the holes that the script's garbage has left.
        for lines in blocks {
            // SAFETY: the lines are in a live block, and Wasm memory is always initialized.
            let copy: &[Line] = Vec::from_iter(lines.clone().map(|line| unsafe { *line_at(line) })).leak();
            lines.zip(copy).for_each(|(line, copy)| saved[line - first_line] = Some(copy));
        }
        // SAFETY: there is one thread, and no reference to the cards.
        unsafe {
            (&raw mut CARDS).write_bytes(0, 1);
            let line = line_at(first_line).cast::<u64>();
            line.write_volatile(line.read_volatile());
            assert_eq!(card_of(first_line).read_volatile(), 1, "the engine has no write barrier: run `make builtins`");
        }
        Self { first_line, saved }
    }

    /// # Safety
    /// QuickJS is not running, and Rust holds exactly those of its values that it held at the snapshot.
    pub(crate) unsafe fn restore(&self) {
        // SAFETY: after the copy nothing refers to a newer block.
        unsafe {
            restore_lines(self);
            heap::free_new_blocks();
        }
    }

    /// Compares the whole heap with the snapshot.
    pub(crate) fn is_restored(&self) -> bool {
        // SAFETY: the blocks of the snapshot are never freed.
        let is_same = |line: usize, saved: &Line| unsafe { *line_at(line) == *saved };
        (self.first_line..).zip(&self.saved).all(|(line, saved)| saved.is_none_or(|saved| is_same(line, saved)))
    }
}

#[inline(always)]
fn line_at(line: usize) -> *mut Line {
    ptr::with_exposed_provenance_mut(line * LINE_BYTES)
}

#[inline(always)]
fn card_of(line: usize) -> *mut u8 {
    (&raw mut CARDS).cast::<u8>().wrapping_add(line % CARD_COUNT)
}

/// The barrier of `memory.copy` and `memory.fill`. It gets no barrier itself.
#[unsafe(no_mangle)]
extern "C" fn mark_range(address: usize, bytes: usize) {
    let (mut line, end) = (address / LINE_BYTES, address / LINE_BYTES + bytes.div_ceil(LINE_BYTES).min(CARD_COUNT));
    while line < end {
        // SAFETY: there is one thread, and no reference to the cards.
        unsafe { card_of(line).write_volatile(1) };
        line += 1;
    }
}

/// Restores the lines of the marked cards, and clears those cards. It gets no barrier.
#[unsafe(no_mangle)]
#[inline(never)]
unsafe extern "C" fn restore_lines(snapshot: &Snapshot) {
    let (first_line, saved) = (snapshot.first_line, &snapshot.saved[..]);
    // Cards that stand for no line of the heap may stay marked.
    let (first_group, end_group) = (first_line / GROUP_CARDS, (first_line + saved.len()).div_ceil(GROUP_CARDS));
    // SAFETY: there is one thread, and nothing here marks a card. The lines with a copy are QuickJS's alone.
    unsafe {
        let mut follows_mark = u64::from(card_of((first_group * GROUP_CARDS).wrapping_sub(1)).read());
        for group in first_group..end_group.min(first_group + CARD_COUNT / GROUP_CARDS) {
            let marked = take_marks(&mut *card_of(group * GROUP_CARDS).cast::<CardGroup>());
            let mut dirty = marked | marked << 1 | follows_mark;
            follows_mark = marked >> (GROUP_CARDS - 1);
            while dirty != 0 {
                let card = group * GROUP_CARDS + dirty.trailing_zeros() as usize;
                dirty &= dirty - 1;
                let mut index = card.wrapping_sub(first_line) % CARD_COUNT;
                while let Some(copy) = saved.get(index) {
                    if let Some(line) = *copy {
                        *line_at(first_line + index) = *line;
                    }
                    index += CARD_COUNT;
                }
            }
        }
    }
}

/// Clears a group of cards, and returns a bit for each that was marked.
#[inline(always)]
fn take_marks(group: &mut CardGroup) -> u64 {
    /// The product has the lowest bit of each byte of a word in its highest byte.
    const GATHER: u64 = 0x0102_0408_1020_4080;
    // A loop would check the fuel and the deadline for each word.
    let &mut [a, b, c, d, e, f, g, h] = group;
    if a | b | c | d | e | f | g | h == 0 {
        return 0;
    }
    // SAFETY: the words are those of a reference. Without `volatile` this becomes `memory.fill`, which calls the host.
    let mut take = |word: u64, place: usize| unsafe {
        ptr::write_volatile(&raw mut group[place], 0);
        word.wrapping_mul(GATHER) >> 56 << (8 * place)
    };
    take(a, 0) | take(b, 1) | take(c, 2) | take(d, 3) | take(e, 4) | take(f, 5) | take(g, 6) | take(h, 7)
}
