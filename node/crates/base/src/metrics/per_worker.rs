//! Counters that every call increments. I/O workers count on separate cache lines, and a scrape adds them up.

use std::sync::atomic::{AtomicU64, Ordering};

use ::metrics::{Counter, CounterFn};

use crate::io_worker;

/// Further workers share the slots.
const SLOTS: usize = 16;

#[derive(Default)]
#[repr(align(64))]
struct Slot(AtomicU64);

pub(super) struct PerWorkerCounter {
    slots: [Slot; SLOTS],
    total: Counter,
}

impl PerWorkerCounter {
    pub(super) fn new(total: Counter) -> Self {
        Self { slots: Default::default(), total }
    }

    pub(super) fn fold(&self) {
        self.total.increment(self.slots.iter().map(|slot| slot.0.swap(0, Ordering::Relaxed)).sum());
    }
}

impl CounterFn for PerWorkerCounter {
    fn increment(&self, value: u64) {
        self.slots[io_worker::number().map_or(0, usize::from) % SLOTS].0.fetch_add(value, Ordering::Relaxed);
    }

    fn absolute(&self, value: u64) {
        self.fold();
        self.total.absolute(value);
    }
}
