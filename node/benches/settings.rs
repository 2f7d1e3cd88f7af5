//! The measurement settings of all benches.

use std::time::Duration;

use criterion::Criterion;

/// The server's allocator, since most of these loops allocate.
#[cfg(feature = "jemalloc")]
#[global_allocator]
static ALLOCATOR: tikv_jemallocator::Jemalloc = tikv_jemallocator::Jemalloc;

/// Long enough that two runs on an idle machine differ by a few percent, short enough that the whole set of some thirty
/// measurements takes about two minutes.
const MEASUREMENT: Duration = Duration::from_secs(2);
/// Caches are warm after a few thousand rounds of any of these loops.
const WARM_UP: Duration = Duration::from_millis(500);
/// Sample n has n iterations, so criterion's default of 100 samples means 5,050: too many for loops that take a
/// millisecond or need fresh input. 20 samples mean 210 iterations, and the slowest loop finishes in two seconds.
const SAMPLES: usize = 20;

pub(crate) fn criterion() -> Criterion {
    Criterion::default().measurement_time(MEASUREMENT).warm_up_time(WARM_UP).sample_size(SAMPLES)
}
