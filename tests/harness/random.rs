//! Random numbers from a seed. The generator is our own (splitmix64), so that a seed printed today still works after
//! any upgrade of a crate.

/// The variable with the seed of a run. `make test-fresh` sets a fresh one.
pub(crate) const SEED_VARIABLE: &str = "KUORUM_SEED";

#[derive(Clone, Debug)]
pub struct Random(u64);

impl Random {
    pub fn new(seed: u64) -> Random {
        Random(seed)
    }

    pub fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Bytes that do not compress.
    pub fn bytes(&mut self, count: usize) -> Vec<u8> {
        // The suites are not optimized, so an iterator over single bytes would take most of a test's time.
        let mut bytes = vec![0; count.next_multiple_of(8)];
        for word in bytes.as_chunks_mut().0 {
            *word = self.number().to_le_bytes();
        }
        bytes.truncate(count);
        bytes
    }

    /// A number below `bound`, which must be at least 1.
    pub fn below(&mut self, bound: u64) -> u64 {
        self.number() % bound.max(1)
    }

    pub fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high.saturating_sub(low) + 1)
    }

    /// Returns true once in `times`.
    pub fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }

    pub fn pick<'a, T>(&mut self, from: &'a [T]) -> &'a T {
        let count = u64::try_from(from.len()).expect("a slice length fits u64");
        let index = usize::try_from(self.below(count)).expect("an index of a slice fits usize");
        &from[index]
    }
}

/// The seed of this run. It is fixed, unless the environment names another. Prints it either way.
pub fn seed(test: &str) -> u64 {
    let seed = count(SEED_VARIABLE, 1);
    eprintln!("{test}: {SEED_VARIABLE}={seed}");
    seed
}

/// The size of a random test, such as its rounds. A variable of the environment may name another than the usual one.
///
/// | variable | what it counts |
/// |---|---|
/// | `KUORUM_KILL_ROUNDS`, `KUORUM_BACKUP_KILLS` | kills under load, and between backups; 1 s and 4 s each |
/// | `KUORUM_FAULT_ROUNDS` | rounds of each kind of fault in a cluster; 4 s each |
/// | `KUORUM_DAMAGE_ROUNDS`, `KUORUM_DISK_ROUNDS` | bytes flipped before a start, and disks filled; 3 s each |
/// | `KUORUM_MOUNT_ROUNDS` | mounts and renames of a member's directories; the usual 16 cover every case |
/// | `KUORUM_POWER_CUTS` | power cuts in each kind of start; 1000 tries all |
/// | `KUORUM_DAMAGES` | pairs of a file and a kind of corruption; 1000 tries all |
/// | `KUORUM_SALVAGE_TRIALS` | corrupt files for each salvaged member; 1000 tries all |
/// | `KUORUM_UNDO_ROUNDS` | undos among racing writers and faults; the usual 4 cover every mode and fault |
/// | `KUORUM_LOCK_TRIES` | attempts at a lock or an election while members pause; 100,000 take five minutes |
/// | `KUORUM_BACKUP_MOMENTS` | revisions restored from a chain of backups |
/// | `KUORUM_RANDOM_REQUESTS` | random requests that go to both Kuorum and etcd |
/// | `KUORUM_PLUGIN_RELOADS` | replacements of a plugin under load |
pub fn count<T: std::str::FromStr>(variable: &str, usual: T) -> T {
    let Ok(text) = std::env::var(variable) else { return usual };
    text.parse().unwrap_or_else(|_| panic!("{variable}={text} is not a number"))
}
