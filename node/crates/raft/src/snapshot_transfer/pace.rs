//! The rate limit of a transfer, and the time that its receiver gets.
//!
//! The leader's WAL must retain all that clients write during a transfer, and retains 8 GiB at most. If they write
//! more, the receiver needs another snapshot, and never catches up. So the limit rises with their writes.

use std::time::Duration;

/// The rate limit while nobody writes: as fast as a member can import, and slow enough that other work continues.
const BYTES_PER_SECOND: u64 = 64 << 20;
/// The limit lets a transfer end before clients have written this much. Small entries take a few times that in a WAL.
const WRITTEN_BYTES_MAX: u64 = 2 << 30;
/// How long the receiver of an empty store may take to sync and open it.
const ACK_TIMEOUT_MIN: Duration = Duration::from_secs(600);

/// The state of a running transfer. All sizes are before compression.
#[derive(Clone, Copy)]
pub(super) struct TransferProgress {
    pub(super) store_bytes: u64,
    pub(super) sent_bytes: u64,
    /// The bytes that clients have written since the transfer began.
    pub(super) written_bytes: u64,
    pub(super) elapsed: Duration,
}

impl TransferProgress {
    /// The pause before the next frame.
    pub(super) fn pause(self) -> Duration {
        let exempt = u128::from(self.store_bytes) * u128::from(self.written_bytes) / u128::from(WRITTEN_BYTES_MAX);
        let limited_bytes = self.sent_bytes.saturating_sub(u64::try_from(exempt).unwrap_or(u64::MAX));
        time_at_limit(limited_bytes).saturating_sub(self.elapsed)
    }
}

/// How long the receiver may take after the last frame. It reads the whole store once, to build the key index.
pub(super) fn ack_timeout(sent_bytes: u64) -> Duration {
    ACK_TIMEOUT_MIN + time_at_limit(sent_bytes)
}

fn time_at_limit(bytes: u64) -> Duration {
    Duration::from_micros(bytes.saturating_mul(1_000_000) / BYTES_PER_SECOND)
}

#[cfg(test)]
mod tests {
    use super::*;

    const STEP_BYTES: u64 = 1 << 20;

    /// Simulates a transfer whose frames take no time. Returns its state at the end.
    fn transfer(store_bytes: u64, written_bytes_per_ms: u64) -> TransferProgress {
        let mut progress = TransferProgress { store_bytes, sent_bytes: 0, written_bytes: 0, elapsed: Duration::ZERO };
        while progress.sent_bytes < store_bytes {
            progress.sent_bytes += STEP_BYTES;
            assert!(progress.pause() < 2 * time_at_limit(STEP_BYTES), "the receiver would time out");
            progress.elapsed += progress.pause();
            progress.written_bytes = u64::try_from(progress.elapsed.as_millis()).unwrap() * written_bytes_per_ms;
        }
        progress
    }

    #[test]
    fn a_transfer_of_any_size_ends_before_clients_have_filled_the_wal() {
        for (store_gib, written_bytes_per_ms) in [(2, 200_000), (20, 50_000), (100, 10_000)] {
            let written_bytes = transfer(store_gib << 30, written_bytes_per_ms).written_bytes;
            assert!(written_bytes <= WRITTEN_BYTES_MAX, "{store_gib} GiB: {written_bytes}");
        }
    }

    #[test]
    fn the_limit_holds_without_writes_and_nearly_so_for_a_small_store() {
        assert_eq!(transfer(20 << 30, 0).elapsed, Duration::from_secs(320));
        assert!(transfer(256 << 20, 10_000).elapsed > Duration::from_millis(3_900));
    }

    #[test]
    fn the_receiver_of_a_large_store_has_time_to_read_it() {
        assert_eq!([0, 100 << 30].map(|bytes| ack_timeout(bytes).as_secs()), [600, 2_200]);
    }
}
