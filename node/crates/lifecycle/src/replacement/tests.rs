//! Requests of members, planned and applied to a real member list. The CLI's tests cover handovers.

use kuorum_state::cluster::Members;

use super::*;

const NEW: MemberId = MemberId(99);

fn url(host: char) -> String {
    format!("http://{host}:2380")
}

/// A member is a letter. Its marks are `!` for down, `~` for just connected, `?` for a learner and `-` for unstarted.
/// Ids count from 1.
fn roster(text: &str) -> Roster {
    let seat = |(id, text): (u64, &str)| {
        let host = text.chars().next().unwrap();
        let mut member = Member::unstarted(MemberId(id), vec![url(host)], text.contains('?'));
        member.name = if text.contains('-') { String::new() } else { host.to_string() };
        let up = if text.contains('~') { Presence::Connecting } else { Presence::Up };
        Seat { member, presence: if text.contains('!') { Presence::Down } else { up } }
    };
    Roster { seats: (1..).zip(text.split(' ')).map(seat).collect(), has_removals: false }
}

/// The first step for the request of `c`, at the URLs of these hosts.
fn check(roster: &Roster, hosts: &str, kind: RequestKind) -> Result<Step, ReplaceWaitReason> {
    let peer_urls = Vec::from_iter(hosts.chars().map(url));
    Replacement::requested(&Request { name: "c", peer_urls: &peer_urls, kind }, roster)?.next(roster)
}

#[test]
fn only_a_quorum_removes_a_former_self_and_only_a_silent_one() {
    for kind in [RequestKind::Rebuild, RequestKind::RebuildAgain, RequestKind::Join] {
        for (members, hosts, expected) in [
            ("a b c!", "c", Ok(Step::Remove(MemberId(3)))),
            ("a b! c!", "c", Err(ReplaceWaitReason::QuorumNeeds(MemberId(3)))),
            ("a b~ c!", "c", Err(ReplaceWaitReason::QuorumNeeds(MemberId(3)))),
            ("a b c! d!", "c", Err(ReplaceWaitReason::QuorumNeeds(MemberId(3)))),
            ("a b c~", "c", Err(ReplaceWaitReason::StillRuns(MemberId(3)))),
            ("a b! c!", "b", Err(ReplaceWaitReason::OtherName(MemberId(2)))),
            // The second URL would fail the addition.
            ("a b c! d! e", "cd", Err(ReplaceWaitReason::OtherName(MemberId(4)))),
            ("a b c! d?-", "cd", Err(ReplaceWaitReason::StillRuns(MemberId(4)))),
        ] {
            assert_eq!(check(&roster(members), hosts, kind), expected, "{members}: {kind:?}");
        }
    }
}

#[test]
fn only_a_retry_takes_up_an_earlier_rebuild() {
    assert_eq!(check(&roster("a b"), "c", RequestKind::Rebuild), Err(ReplaceWaitReason::NotFound));
    assert_eq!(check(&roster("a b"), "c", RequestKind::RebuildAgain), Ok(Step::Add(Role::Voter)));
    assert_eq!(check(&roster("a b d!"), "c", RequestKind::RebuildAgain), Err(ReplaceWaitReason::TooFewVoters));
    assert_eq!(check(&roster("a b c!-"), "c", RequestKind::RebuildAgain), Ok(Step::Done(MemberId(3))));
    assert_eq!(check(&roster("a b c!-"), "c", RequestKind::Rebuild), Ok(Step::Remove(MemberId(3))));
    assert_eq!(check(&roster("a b c!?-"), "c", RequestKind::Join), Ok(Step::Remove(MemberId(3))));
}

#[test]
fn a_request_without_a_name_takes_any_member_at_its_urls() {
    let (roster, request) =
        (roster("a b c!"), Request { name: "", peer_urls: &[url('c')], kind: RequestKind::Rebuild });
    assert_eq!(Replacement::requested(&request, &roster).unwrap().next(&roster), Ok(Step::Remove(MemberId(3))));
}

#[test]
fn a_member_that_is_new_to_the_cluster_counts_against_the_limit() {
    assert_eq!(check(&roster("a b~ d! s?"), "c", RequestKind::Join), Ok(Step::Add(Role::Learner)));
    assert_eq!(check(&roster("a b! d!"), "c", RequestKind::Join), Err(ReplaceWaitReason::TooFewVoters));
}

#[test]
fn a_removed_member_is_added_again_whatever_the_limit_and_also_by_another_leader() {
    for (text, first, again) in [
        ("a b c! s?", RequestKind::Join, RequestKind::Join),
        ("a b c! d! e s? t?", RequestKind::Join, RequestKind::Join),
        ("a b c! d! e s?", RequestKind::Rebuild, RequestKind::RebuildAgain),
        ("a b c!? s?", RequestKind::Rebuild, RequestKind::RebuildAgain),
    ] {
        for (learners_max, is_resumed) in [(0, false), (1, false), (1, true)] {
            let mut roster = roster(text);
            let members = Members::new(roster.members().cloned().collect());
            let request = Request { name: "c", peer_urls: &[url('c')], kind: first };
            let mut replacement = Replacement::requested(&request, &roster).unwrap();
            assert_eq!(replacement.next(&roster), Ok(Step::Remove(MemberId(3))), "{text}");
            members.change(&MemberChange::Remove(MemberId(3))).unwrap();
            roster.seats.remove(2);
            roster.has_removals = true;
            if is_resumed {
                replacement = Replacement::requested(&Request { kind: again, ..request }, &roster).unwrap();
            }
            let Ok(Step::Add(role)) = replacement.next(&roster) else { panic!("{text}: no addition") };
            let entry = role.change(NEW, vec![url('c')], learners_max).encode(1);
            assert!(members.change(&MemberChange::decode(&entry).unwrap()).is_ok(), "{text}: {role:?}");
        }
    }
}
