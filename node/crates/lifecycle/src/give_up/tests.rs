//! One member's decisions about an entry, for each state of its peers and its disk.

use EntryState::{Applied, GivenUp, NotReached, Refused, Waiting};
use PeerProgress::{At, OldBuild, Unreachable};

use super::*;
use crate::fault::READ_ERROR_MS_MIN;

const ATTEMPT_MS: u64 = 100;

fn asked(peers: &[PeerProgress]) -> Peers {
    Peers::Asked(peers.to_vec())
}

/// Fails the entry for a minute at most. Returns the first action that is no repeat, and its time.
fn check(entry: &mut BlockedEntry, fault: Fault, peers: &Peers) -> Option<(Action, u64)> {
    (0..600).map(|attempt| attempt * ATTEMPT_MS).find_map(|now_ms| {
        assert_eq!(entry.handle(Event::Failed(fault), now_ms), Action::Ask);
        Some((entry.handle(Event::Answered(peers.clone()), now_ms), now_ms))
            .filter(|(action, _)| *action != Action::Repeat)
    })
}

fn promising() -> BlockedEntry {
    let mut entry = BlockedEntry::new(0);
    assert_eq!(check(&mut entry, Fault::Corruption, &asked(&[At(Waiting)])).unwrap().0, Action::Promise);
    entry
}

#[test]
fn an_entry_is_given_up_only_if_every_member_waits_and_the_fault_lasts() {
    for (peers, action, attempts) in [
        (Peers::None, Some(Action::Refuse), ATTEMPTS_TO_GIVE_UP),
        (asked(&[At(Waiting), At(GivenUp)]), Some(Action::Promise), ATTEMPTS_TO_GIVE_UP),
        (asked(&[At(GivenUp), At(GivenUp)]), Some(Action::Promise), ATTEMPTS_TO_GIVE_UP),
        (asked(&[At(Applied), At(GivenUp)]), Some(Action::Rebuild), ATTEMPTS_TO_REBUILD),
        (asked(&[OldBuild, At(Waiting)]), Some(Action::Rebuild), ATTEMPTS_TO_REBUILD),
        (asked(&[At(GivenUp), Unreachable]), None, 0),
        (asked(&[At(Waiting), At(NotReached)]), None, 0),
        (Peers::Unconnected, None, 0),
    ] {
        for (fault, ms) in
            [(Fault::Corruption, u64::from(attempts) * ATTEMPT_MS), (Fault::ReadError, READ_ERROR_MS_MIN)]
        {
            let expected = action.map(|action| (action, ms));
            assert_eq!(check(&mut BlockedEntry::new(0), fault, &peers), expected, "{peers:?}, {fault:?}");
        }
    }
}

#[test]
fn a_promise_holds_until_another_member_knows_the_outcome() {
    for (peers, action) in [
        (asked(&[At(GivenUp), At(GivenUp)]), Action::Refuse),
        (asked(&[At(Refused), Unreachable]), Action::Refuse),
        (Peers::None, Action::Refuse),
        (asked(&[At(Applied), At(GivenUp)]), Action::Withdraw),
        (asked(&[At(GivenUp), At(Waiting)]), Action::Ask),
        (asked(&[At(GivenUp), Unreachable]), Action::Ask),
        (asked(&[OldBuild, At(GivenUp)]), Action::Ask),
    ] {
        let mut entry = promising();
        assert_eq!((entry.handle(Event::Promised(Ok(())), 0), entry.state()), (Action::Ask, GivenUp));
        for mut entry in [entry, BlockedEntry::given_up(0)] {
            assert_eq!(entry.handle(Event::Answered(peers.clone()), 0), action, "{peers:?}");
        }
    }
    let mut entry = BlockedEntry::given_up(0);
    entry.handle(Event::Answered(asked(&[At(Applied)])), 0);
    assert_eq!((entry.handle(Event::Withdrawn(Ok(())), 0), entry.state()), (Action::Repeat, Waiting));
}

#[test]
fn a_failed_flush_ends_the_process() {
    assert_eq!(promising().handle(Event::Promised(Err(WriteFailure::Other)), 0), Action::Abort);
}

#[test]
fn a_promise_that_may_be_on_a_full_disk_is_kept_and_not_reported() {
    let mut entry = promising();
    assert_eq!((entry.handle(Event::Promised(Err(WriteFailure::NoSpace)), 0), entry.state()), (Action::Ask, Waiting));
    for (peer, action) in [(At(Waiting), Action::Promise), (Unreachable, Action::Ask), (At(Applied), Action::Withdraw)]
    {
        assert_eq!(entry.handle(Event::Answered(asked(&[peer])), 0), action);
    }
}
