//! Initial members with `--auto-join` that poll each other in any order, while they restart and lose their data.

use rand::prelude::*;

use super::*;

const CLUSTER: ClusterId = ClusterId(7);
const FLAGS: Flags = Flags {
    auto_join: true,
    rebuild_if_damaged: false,
    force_new: false,
    joins_existing: false,
    restores: false,
    restores_backups: false,
    initial_member: MemberIdentity { cluster_id: CLUSTER, member_id: MemberId(1) },
    initial_member_count: 3,
    has_others: true,
    is_desired: false,
};

#[derive(Default)]
struct InitialMember {
    nonce: u64,
    has_agreed: bool,
    has_data: bool,
    /// Whether a lost directory may have voted under its id, in a history that another member still has.
    has_lost_votes: bool,
    earlier_poll: Option<Vec<Peer>>,
    poll: Vec<Peer>,
}

impl InitialMember {
    fn answer(&self) -> PeerAnswer {
        if !self.has_data {
            return PeerAnswer::Waiting { nonce: self.nonce, has_agreed: self.has_agreed };
        }
        // The worst case: its member list is stale.
        PeerAnswer::Member(ClusterView {
            member: None,
            history: History::new(CLUSTER),
            initial_member: InitialSlot::Unstarted,
            has_served: false,
            has_quorum: false,
            lists_asked_url: true,
            lists_own_url: true,
            has_failed_over_from_own_url: false,
            revision: None,
            peer_urls: Vec::new(),
        })
    }

    fn hear(&mut self, answer: PeerAnswer) {
        self.poll.push(Peer { url: format!("peer-{}", self.poll.len()), answer });
    }

    /// Ends the poll, and executes its plan.
    fn step(&mut self) -> Plan {
        let planned = plan(&Situation {
            directory: &Directory::Empty { has_agreed: self.has_agreed },
            flags: &FLAGS,
            peers: &self.poll,
            earlier_peers: self.earlier_poll.as_deref(),
            caller: None,
            backups: &Backups::None,
            shortage: None,
            force: &ForceAttempt::default(),
        });
        self.earlier_poll = Some(std::mem::take(&mut self.poll));
        self.has_agreed |= planned == Plan::Agree;
        self.has_data = planned == Plan::Bootstrap;
        planned
    }
}

/// Returns whether all initial members have data in the end. Of 20 steps, `losses` lose a directory.
fn run(seed: u64, losses: u32) -> bool {
    let mut random = StdRng::seed_from_u64(seed);
    let mut all: [InitialMember; 3] = Default::default();
    for nonce in 1..400 {
        let own = random.random_range(0..3);
        let InitialMember { has_agreed, has_data, has_lost_votes, .. } = all[own];
        match random.random_range(0..20) {
            drawn if drawn < losses => {
                all[own] =
                    InitialMember { nonce, has_lost_votes: has_lost_votes || has_data, ..InitialMember::default() };
            }
            _ if has_data => {}
            19 if nonce < 100 => {
                all[own] = InitialMember { nonce, has_agreed, has_lost_votes, ..InitialMember::default() }
            }
            _ if all[own].poll.len() < 2 => {
                let answer = all[(own + 1 + all[own].poll.len()) % 3].answer();
                let is_lost = nonce < 200 && random.random_ratio(1, 8);
                all[own].hear(if is_lost { PeerAnswer::Silent(String::new()) } else { answer });
            }
            _ => {
                let bootstraps = all[own].step() == Plan::Bootstrap;
                assert!(!(bootstraps && has_lost_votes), "seed {seed}: initial member {own} has taken its id again");
            }
        }
        if all.iter().all(|initial_member| !initial_member.has_data) {
            all.iter_mut().for_each(|initial_member| initial_member.has_lost_votes = false);
        }
    }
    all.iter().all(|initial_member| initial_member.has_data)
}

#[test]
#[ignore = "slow"]
fn all_initial_members_get_there_and_none_takes_an_id_that_may_have_voted() {
    assert_eq!(kuorum_base::seed::range(0..1_000).find(|seed| !run(*seed, 0)), None);
    assert!(kuorum_base::seed::range(0..10_000).filter(|seed| run(*seed, 1)).count() > 0);
}

#[test]
fn a_restart_between_two_polls_proves_nothing() {
    let mut initial_member = InitialMember::default();
    let agrees = [1, 2, 2].map(|nonce| {
        initial_member.hear(PeerAnswer::Waiting { nonce, has_agreed: true });
        initial_member.step() == Plan::Agree
    });
    assert_eq!(agrees, [false, false, true]);
}
