//! Compresses and checksums the values of a batch. On a machine with cores to spare, threads share a large batch.

use std::borrow::Cow;
use std::thread;

use kuorum_base::machine;

use super::LARGE_BYTES;

/// A value is stored compressed if that saves at least its size divided by this.
const SAVING_DIVISOR: usize = 8;
/// A medium value looks random if this many of its sampled bytes differ. Random bytes give 57, give or take 2. Text and
/// protobuf give under 40.
const SAMPLED_BYTES: usize = 64;
const DISTINCT_BYTES_MIN: usize = 49;
/// The least bytes for one thread. They take several times as long as its start.
const THREAD_BYTES_MIN: usize = 256 << 10;

/// A value as a file has it.
#[derive(PartialEq, Eq, Debug)]
pub(super) struct Encoded<'a> {
    pub(super) stored: Cow<'a, [u8]>,
    pub(super) value_bytes: u32,
    pub(super) crc: u32,
}

pub(super) fn encode_all<'a>(values: &[&'a [u8]]) -> Vec<Encoded<'a>> {
    let bytes: usize = values.iter().map(|value| value.len()).sum();
    // The other half of the cores is left to the I/O workers.
    let threads_max = usize::from(machine::parallelism() / 2);
    encode_on(values, (bytes / THREAD_BYTES_MIN).min(threads_max).max(1))
}

fn encode_on<'a>(values: &[&'a [u8]], threads: usize) -> Vec<Encoded<'a>> {
    let encode_part = |part: &[&'a [u8]]| part.iter().copied().map(Encoded::of).collect::<Vec<_>>();
    let mut parts = values.chunks(values.len().div_ceil(threads).max(1));
    thread::scope(|scope| {
        let own = parts.next().unwrap_or_default();
        let spawn = |part| {
            (part, thread::Builder::new().name("compress".into()).spawn_scoped(scope, move || encode_part(part)))
        };
        let others: Vec<_> = parts.map(spawn).collect();
        let mut encoded = encode_part(own);
        for (part, thread) in others {
            encoded.extend(
                thread.map_or_else(|_| encode_part(part), |thread| thread.join().expect("LZ4 takes any input")),
            );
        }
        encoded
    })
}

impl<'a> Encoded<'a> {
    /// The result depends on the value alone, so the same values take the same space in any order.
    pub(super) fn of(value: &'a [u8]) -> Self {
        let stored = compress(value).map_or(Cow::Borrowed(value), Cow::Owned);
        let value_bytes = u32::try_from(value.len()).expect("a request is smaller than 4 GiB");
        Self { stored, value_bytes, crc: crc32c::crc32c(value) }
    }
}

/// `None` if it does not pay.
fn compress(value: &[u8]) -> Option<Vec<u8>> {
    // LZ4 skips quickly over a large random value, but tries a medium one nearly byte by byte.
    if value.len() < LARGE_BYTES && looks_random(value) {
        return None;
    }
    let compressed = lz4_flex::block::compress(value);
    (compressed.len() <= value.len() - value.len() / SAVING_DIVISOR).then_some(compressed)
}

/// Whether the value is likely to be encrypted, or compressed already.
pub(crate) fn looks_random(value: &[u8]) -> bool {
    let mut is_seen = [false; 256];
    let mut distinct = 0;
    for sample in 0..SAMPLED_BYTES {
        let Some(byte) = value.get(sample * value.len() / SAMPLED_BYTES) else { return false };
        let was_seen = std::mem::replace(&mut is_seen[usize::from(*byte)], true);
        distinct += usize::from(!was_seen);
    }
    distinct >= DISTINCT_BYTES_MIN
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::tests::Noise;

    #[test]
    fn random_values_skip_lz4_and_no_value_with_a_plain_third_does() {
        let mut noise = Noise(1);
        let values = Vec::from_iter((0..1_000).map(|_| noise.bytes(1_000)));
        assert!(values.iter().filter(|value| looks_random(value)).count() > 990);
        for value in values {
            assert!(compress(&[&value[..], &[b' '; 500]].concat()).is_some());
        }
    }

    #[test]
    fn the_number_of_threads_changes_nothing() {
        let values: Vec<Vec<u8>> = (0..11).map(|byte| vec![byte; 5 * usize::from(byte)]).collect();
        let values: Vec<_> = values.iter().map(Vec::as_slice).collect();
        for threads in [1, 3, 20] {
            assert_eq!(encode_on(&values, threads), values.iter().copied().map(Encoded::of).collect::<Vec<_>>());
        }
    }
}
