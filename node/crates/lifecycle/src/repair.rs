//! Decides whom to ask for a value that this member can't read, and how often. It does no I/O.
//!
//! A fetch asks all other members at once, and takes the first good copy. A store may have thousands of corrupt values,
//! so a peer that one fetch has waited for in vain does not delay the next ones.

use std::collections::BTreeMap;

use kuorum_state::cluster::{Member, MemberId};

/// A connected peer that takes longer for an answer counts as hanging.
pub const ANSWER_MS_MAX: u64 = 3_000;
/// How often, and how many times, a fetch asks a peer that is not connected, or has not applied the revision yet.
pub const POLL_MS: u64 = 20;
const POLLS_MAX: u32 = 50;
/// For how long fetches do not wait again for a slow peer.
const BACKOFF_MS: u64 = 5_000;

/// The peers that fetches have waited for in vain. It has one entry for each member at most.
#[derive(Default)]
pub struct SlowPeers(BTreeMap<MemberId, SlowPeer>);

#[derive(Clone, Copy)]
struct SlowPeer {
    slowness: Slowness,
    until_ms: u64,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Slowness {
    /// The peer was not connected, or lagged. It is asked once for each value.
    Absent,
    /// The peer did not answer. It is not asked.
    Hanging,
}

/// The requests to one peer for one value.
#[derive(Debug)]
pub struct Fetch {
    pub peer: MemberId,
    /// `None` if the peer is asked only once.
    polls_left: Option<u32>,
}

/// Why a request has brought no good copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Miss {
    /// The peer does not have the value, has a corrupt copy too, or runs a build without repair.
    NoCopy,
    /// The peer is not connected, or has not applied the revision yet.
    NotReady,
    /// The peer has not answered in [`ANSWER_MS_MAX`].
    Silence,
}

/// The next step of a fetch after a miss.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Next {
    /// Ask again after [`POLL_MS`].
    Poll,
    Stop,
}

impl SlowPeers {
    /// Chooses the peers for one value: all other members that do not hang, learners too.
    pub fn fetches(&mut self, members: &[Member], own: MemberId, now_ms: u64) -> Vec<Fetch> {
        self.0.retain(|_, peer| peer.until_ms > now_ms);

        let mut fetches = Vec::new();
        for member in members.iter().filter(|member| member.id != own) {
            let polls_left = match self.0.get(&member.id).map(|peer| peer.slowness) {
                None => Some(POLLS_MAX),
                Some(Slowness::Absent) => None,
                Some(Slowness::Hanging) => continue,
            };
            fetches.push(Fetch { peer: member.id, polls_left });
        }
        fetches
    }

    /// Decides after a miss whether the fetch asks its peer again. A peer that used up its polls, or did not answer,
    /// counts as slow for the next few seconds.
    pub fn after(&mut self, fetch: &mut Fetch, miss: Miss, now_ms: u64) -> Next {
        let slowness = match (miss, &mut fetch.polls_left) {
            (Miss::NoCopy, _) | (Miss::NotReady, None) => return Next::Stop,
            (Miss::NotReady, Some(polls_left)) if *polls_left > 1 => {
                *polls_left -= 1;
                return Next::Poll;
            }
            (Miss::NotReady, Some(_)) => Slowness::Absent,
            (Miss::Silence, _) => Slowness::Hanging,
        };

        self.0.insert(fetch.peer, SlowPeer { slowness, until_ms: now_ms + BACKOFF_MS });
        Next::Stop
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// How many requests a fetch sends to a peer that always misses so.
    fn check(slow: &mut SlowPeers, miss: Miss, now_ms: u64) -> u32 {
        let members = [1, 2].map(|id| Member::unstarted(MemberId(id), Vec::new(), id == 2));
        let mut requests = 0;
        for mut fetch in slow.fetches(&members, MemberId(1), now_ms) {
            requests += 1;
            while slow.after(&mut fetch, miss, now_ms) == Next::Poll {
                requests += 1;
            }
        }
        requests
    }

    #[test]
    fn only_the_first_fetch_waits_for_a_slow_peer() {
        for (miss, requests) in
            [(Miss::NoCopy, [1, 1, 1]), (Miss::NotReady, [POLLS_MAX, 1, POLLS_MAX]), (Miss::Silence, [1, 0, 1])]
        {
            let mut slow = SlowPeers::default();
            assert_eq!([0, BACKOFF_MS - 1, BACKOFF_MS].map(|now_ms| check(&mut slow, miss, now_ms)), requests);
        }
    }
}
