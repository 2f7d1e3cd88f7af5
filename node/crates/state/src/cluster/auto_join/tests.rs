//! Founders that poll each other in any order, while they restart and lose their data.

use rand::prelude::*;

use super::*;

struct Founder {
    nonce: u64,
    has_agreed: bool,
    has_data: bool,
    /// Whether a lost directory may have voted under its id, in a history that another founder still has.
    has_lost_votes: bool,
    bootstrap: Bootstrap,
    poll: Vec<PeerState>,
}

impl Founder {
    fn new(nonce: u64, has_agreed: bool, has_lost_votes: bool) -> Self {
        let bootstrap = Bootstrap::new(has_agreed);
        Self { nonce, has_agreed, has_data: false, has_lost_votes, bootstrap, poll: Vec::new() }
    }
}

/// Returns whether all founders have data in the end.
fn run(seed: u64, loses_data: bool) -> bool {
    let mut random = StdRng::seed_from_u64(seed);
    let mut all = Vec::from_iter((0..3).map(|_| Founder::new(0, false, false)));
    for nonce in 1..400 {
        let own = random.random_range(0..3);
        let Founder { has_agreed, has_data, has_lost_votes, .. } = all[own];
        match random.random_range(0..20) {
            0 if loses_data => all[own] = Founder::new(nonce, false, has_lost_votes || has_data),
            _ if has_data => {}
            1 if nonce < 100 => all[own] = Founder::new(nonce, has_agreed, has_lost_votes),
            _ if all[own].poll.len() < 2 => {
                let answer = match &all[(own + 1 + all[own].poll.len()) % 3] {
                    _ if nonce < 200 && random.random_ratio(1, 8) => PeerState::Unknown,
                    // The worst case: its member list is stale.
                    peer if peer.has_data => PeerState::Running { awaits_founder: true },
                    peer => PeerState::Waiting { nonce: peer.nonce, has_agreed: peer.has_agreed },
                };
                all[own].poll.push(answer);
            }
            _ => {
                let founder = &mut all[own];
                let step = founder.bootstrap.step(&std::mem::take(&mut founder.poll));
                founder.has_agreed |= step == BootstrapStep::Agree;
                founder.has_data = step == BootstrapStep::Found;
                assert!(!(founder.has_data && has_lost_votes), "seed {seed}: founder {own} has taken its id again");
            }
        }
        if all.iter().all(|founder| !founder.has_data) {
            all.iter_mut().for_each(|founder| founder.has_lost_votes = false);
        }
    }
    all.iter().all(|founder| founder.has_data)
}

#[test]
fn all_founders_get_there_and_none_takes_an_id_that_may_have_voted() {
    assert_eq!(kuorum_base::seed::range(0..1_000).find(|seed| !run(*seed, false)), None);
    assert!(kuorum_base::seed::range(0..10_000).filter(|seed| run(*seed, true)).count() > 0);
}

#[test]
fn a_restart_between_two_polls_proves_nothing() {
    let mut bootstrap = Bootstrap::new(false);
    let steps = [1, 2, 2].map(|nonce| bootstrap.step(&[PeerState::Waiting { nonce, has_agreed: true }]));
    assert_eq!(steps, [BootstrapStep::Wait, BootstrapStep::Wait, BootstrapStep::Agree]);
}
