//! Fuzz targets for Kuorum's own parsers, compiled only with the feature `fuzz`. They are not public API.
//!
//! Each target is in a file `fuzz.rs` next to its parser. It builds seeds with the matching writer, and panics if an
//! input breaks an invariant. If the format has checksums, it also tries the input with corrected ones, so that the
//! fuzzer gets past them. `make fuzz` runs the targets under libFuzzer. The test below runs them on seeded mutations.

use std::path::Path;

use kuorum_api::{http, rpc};
use kuorum_net::tls;
use kuorum_raft::transport::frame::FrameKind;
use kuorum_raft::{consensus, snapshot_transfer, transport};
use kuorum_state::command;
use kuorum_wal as wal;

struct Target {
    name: &'static str,
    seeds: fn() -> Vec<Vec<u8>>,
    /// Returns whether the parser accepted the input.
    check: fn(&[u8]) -> bool,
}

const TARGETS: [Target; 8] = [
    Target { name: "certificates", seeds: tls::fuzz::seeds, check: tls::fuzz::check },
    Target { name: "wal", seeds: wal::fuzz::seeds, check: wal::fuzz::check },
    Target { name: "bbolt", seeds: kuorum_snapshot::fuzz::seeds, check: kuorum_snapshot::fuzz::check },
    Target { name: "peer_frames", seeds: peer_seeds, check: check_peer_frames },
    Target { name: "command", seeds: command::fuzz::seeds, check: command::fuzz::check },
    Target { name: "http2", seeds: rpc::fuzz::seeds, check: rpc::fuzz::check },
    Target { name: "gateway_json", seeds: http::gateway::fuzz::seeds, check: http::gateway::fuzz::check },
    Target { name: "increment", seeds: kuorum_backup::fuzz::seeds, check: kuorum_backup::fuzz::check },
];

fn target(name: &str) -> &'static Target {
    TARGETS.iter().find(|target| target.name == name).expect("each program of node/fuzz has the name of a target")
}

/// Runs a target on one input.
pub fn check(name: &str, input: &[u8]) {
    (target(name).check)(input);
}

/// Writes the seeds of a target into the directory of its corpus.
///
/// # Errors
/// When the directory can't be written.
pub fn write_seeds(name: &str, corpus: &Path) -> std::io::Result<()> {
    let seeds = (target(name).seeds)();
    seeds.iter().enumerate().try_for_each(|(number, seed)| std::fs::write(corpus.join(format!("seed-{number}")), seed))
}

fn peer_seeds() -> Vec<Vec<u8>> {
    transport::fuzz::seeds([consensus::fuzz::payloads(), snapshot_transfer::fuzz::payloads()].concat())
}

fn check_peer_frames(input: &[u8]) -> bool {
    transport::fuzz::check(input, |kind, payload| match kind {
        FrameKind::Head | FrameKind::Values | FrameKind::Rows | FrameKind::End => {
            snapshot_transfer::fuzz::check(kind, payload)
        }
        _ => consensus::fuzz::check(kind, payload),
    })
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// The mutations per target. All targets together take a few seconds.
    const ROUNDS: u64 = 5_000;

    fn mutated(seeds: &[Vec<u8>], random: &mut StdRng) -> Vec<u8> {
        let mut input = seeds[random.random_range(..seeds.len())].clone();
        for _ in 0..random.random_range(1..4) {
            let other = &seeds[random.random_range(..seeds.len())];
            // Headers and lengths are at or next to non-zero bytes.
            let mut positions = std::iter::repeat_with(|| random.random_range(..=input.len())).take(50);
            let at = positions.find(|at| input.get(at.saturating_sub(1)) != Some(&0)).unwrap_or(0);
            let from = random.random_range(..other.len());
            let new = match random.random_range(0..4) {
                0 => vec![random.random()],
                1 => vec![[0, 1, 0x7f, 0x80, 0xff][random.random_range(..5_usize)]; random.random_range(1..9)],
                _ => other[from..other.len().min(from + random.random_range(..32_usize))].to_vec(),
            };
            let replaced = if random.random_ratio(3, 4) { new.len() } else { random.random_range(..16_usize) };
            input.splice(at..input.len().min(at + replaced), new);
        }
        input
    }

    #[test]
    #[ignore = "slow"]
    fn parsers_take_their_seeds_and_survive_mutations() {
        let rounds = kuorum_base::seed::range(0..ROUNDS);
        for Target { name, seeds, check } in TARGETS {
            let seeds = seeds();
            assert!(seeds.iter().all(|seed| check(seed)), "{name} refuses a seed");
            let mut accepted = 0;
            for round in rounds.clone() {
                let input = mutated(&seeds, &mut StdRng::seed_from_u64(round));
                let outcome = std::panic::catch_unwind(|| check(&input));
                accepted +=
                    u64::from(outcome.unwrap_or_else(|_| panic!("{name}, round {round}: {}", input.escape_ascii())));
            }
            assert!((1..ROUNDS).contains(&accepted), "{name} accepted {accepted} of {ROUNDS} mutations");
        }
    }

    #[test]
    fn each_target_has_a_binary() {
        let manifest = include_str!("../fuzz/Cargo.toml");
        assert!(TARGETS.iter().all(|target| manifest.contains(&format!("name = \"{}\"", target.name))));
    }
}
