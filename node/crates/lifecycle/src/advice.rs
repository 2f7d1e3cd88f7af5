//! Decides what an operator should do about a cluster without a quorum. `kuorum status` prints the advice.
//!
//! A member that did not answer is absent from the input. It may have acknowledged writes that all others lack, so the
//! advice is always to get it back first.
//!
//! # Terms
//!
//! - A *history* is the line of data that began with one bootstrap or restore. Raft terms and indexes can be compared
//!   only within one history.
//! - A *holder* is a member whose data can be opened, and whose Raft log is not empty.
//! - The *survivor* is the holder with the most complete Raft log. To *force* it is to start it with
//!   `--force-new-cluster`, so that it continues alone.

mod steps;

use std::cmp::Reverse;

use kuorum_member::history::Relation;
use kuorum_member::member_state::{BackupEnd, BackupReach, DataSummary, MemberState, Phase};
use kuorum_state::cluster::{BOOTSTRAP_TERM, Member, MemberId};

pub use self::steps::{Addition, Step, is_standby, steps};
use crate::peer_urls;

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Advice {
    /// This member has a leader with a quorum. Change nothing.
    HasQuorum(String),
    /// These voters have their data or still open it, and are a quorum. They need only time, and a network.
    Wait(Vec<String>),
    /// A quorum of voters has its data, but can't connect, since none is at its listed peer URL. The survivor has every
    /// committed entry, so the [`steps`] lose nothing.
    Moved(Survivor),
    /// These voters did not answer, or still open their data. Force the survivor only if they are lost for good.
    BringBack { absent: Vec<String>, otherwise: Survivor },
    /// Every voter has answered. Take the [`steps`] that let the survivor continue alone.
    Force(Survivor),
    /// The members have data of several histories. Only the operator knows which is wanted. These are the survivors,
    /// one for each history.
    ChooseHistory(Vec<Survivor>),
    /// No member that answered can be forced. These have corrupt data, or data that records their removal.
    Salvage(Vec<String>),
    /// No member that answered has any data.
    Restore,
}

/// The member with the most data of one history.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Survivor {
    pub name: String,
    pub member: MemberId,
    /// The term and the index of the last entry in its Raft log.
    pub last_term: u64,
    pub last_index: u64,
    pub revision: i64,
    /// The members with corrupt data, which may have later writes.
    pub corrupt: Vec<String>,
    pub backups: Comparison,
}

/// The backups, compared with a survivor's Raft log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Comparison {
    /// No member reports any backups.
    NoBackups,
    /// A member takes backups, and has not listed them.
    Unknown,
    /// A member finds no backups in its target. That may be the directory below a mount point.
    EmptyTarget,
    /// The backups have no write that the survivor lacks.
    NotAhead,
    /// The backups have writes that the survivor lacks, so a restore loses less than forcing it.
    Ahead(BackupEnd),
}

/// A member whose data can be opened, and whose Raft log is not empty.
#[derive(Clone, Copy)]
struct Holder<'a> {
    state: &'a MemberState,
    data: &'a DataSummary,
}

impl Holder<'_> {
    /// Returns whether the member can take part in an election: it is not excluded, and reports no conflict.
    fn is_undisputed(self) -> bool {
        self.state.phase != Phase::Excluded && self.state.wait_report.is_none()
    }

    /// Returns whether the member has found peers that have committed other entries than it has.
    fn has_forked(self) -> bool {
        self.state.wait_report.as_ref().is_some_and(|wait_report| wait_report.is_split_brain)
    }

    /// Returns whether the member is a voter, according to its own member list.
    fn is_voter(self) -> bool {
        self.data.members.iter().any(|member| member.id == self.data.member && !member.is_learner)
    }

    /// Returns whether the data of `other`, of the same history, shows that this holder's data no longer counts.
    fn is_superseded_by(self, other: Self) -> bool {
        let own_history = &self.data.history;
        let other_history = &other.data.history;
        if own_history.relation(other_history) == Relation::Other {
            return false;
        }

        // The member has lost its data and has bootstrapped again, while the other remembers its former directory.
        let is_blank = self.data.last_term <= BOOTSTRAP_TERM.get() && own_history.directories.is_empty();
        let had_data = other_history.directories.iter().any(|directory| directory.member == self.data.member);
        let was_removed = other_history.removed.contains(&self.data.member);

        (is_blank && had_data) || was_removed
    }

    /// Returns whether `other` may have writes that this holder lacks, even if this holder's Raft log ends later. That
    /// is so if their histories differ, if this holder has removed the other, or if only one of them reports a fork.
    fn is_apart_from(self, other: Self) -> bool {
        let history = &self.data.history;

        history.relation(&other.data.history) == Relation::Other
            || history.removed.contains(&other.data.member)
            || self.has_forked() != other.has_forked()
    }
}

/// Returns what an operator should do, given the states of all members that answered, in any order.
///
/// The survivor is chosen as follows.
///
/// 1. Only holders count. A holder is left out if another one shows that it was removed, or has lost its data.
/// 2. The holder whose last Raft entry has the highest term wins, and then the one with the highest index. Raft elects
///    a leader by the same rule, so the winner has every committed entry that any holder of its history has.
/// 3. In a tie, a voter wins over a learner, and then the first name in the alphabet.
///
/// Logs of different histories can't be compared. Then each history has a survivor, and the operator must choose.
///
/// Forcing the survivor drops all other members. So it is advised at once only if every voter has answered, and too few
/// of them have usable data for a quorum.
pub fn advise(states: &[MemberState]) -> Advice {
    // A member that can't start may have any data, and is not about to vote. So it counts as absent.
    let mut states: Vec<&MemberState> = states.iter().filter(|state| !state.only_reports_failure()).collect();
    // Sorting makes the advice independent of the order of the answers.
    states.sort_by(|one, other| one.name.cmp(&other.name));

    if let Some(running) = states.iter().find(|state| state.phase == Phase::Running) {
        return Advice::HasQuorum(running.name.clone());
    }

    let holders = ranked_holders(&states);
    match best_of_each_history(&holders).as_slice() {
        [] => advise_without_survivor(&states),
        [best] => advise_with_survivor(*best, &holders, &states),
        several => {
            let survivors = several.iter().map(|best| describe_survivor(*best, &holders, &states));
            Advice::ChooseHistory(survivors.collect())
        }
    }
}

/// Returns the advice for a cluster in which no member that answered can be forced.
fn advise_without_survivor(states: &[&MemberState]) -> Advice {
    // A member that is starting may still report data.
    let starting = names_in_phase(states, Phase::Starting);
    if !starting.is_empty() {
        return Advice::Wait(starting);
    }

    // The data of a corrupt or a removed member may be newer than the backups.
    let mut salvageable = names_in_phase(states, Phase::Corrupt);
    for state in states {
        if knows_own_removal(state) {
            salvageable.push(state.name.clone());
        }
    }
    if salvageable.is_empty() {
        return Advice::Restore;
    }
    Advice::Salvage(salvageable)
}

/// Returns the advice for a cluster of one history, whose survivor is `best`. The survivor's member list says who the
/// voters are.
fn advise_with_survivor(best: Holder<'_>, holders: &[Holder<'_>], states: &[&MemberState]) -> Advice {
    let voters: Vec<&Member> = best.data.members.iter().filter(|member| !member.is_learner).collect();

    // A voter that still opens its data is in both lists: it may soon vote, and its Raft log is not known yet.
    let mut may_vote = Vec::new();
    let mut voting_states = Vec::new();
    let mut absent = Vec::new();
    for voter in &voters {
        let state = states.iter().find(|state| state.is_of(voter));
        let is_opening = state.is_some_and(|state| state.phase == Phase::Starting && state.data.is_none());
        let has_usable_data = holders.iter().any(|holder| holder.data.member == voter.id && holder.is_undisputed());

        if is_opening || has_usable_data {
            may_vote.push(label(voter));
            voting_states.extend(state);
        }
        if is_opening || state.is_none() {
            absent.push(label(voter));
        }
    }
    may_vote.sort();
    absent.sort();

    let quorum = voters.len() / 2 + 1;
    let survivor = describe_survivor(best, holders, states);
    if may_vote.len() >= quorum {
        return if have_moved_apart(&voting_states) { Advice::Moved(survivor) } else { Advice::Wait(may_vote) };
    }
    if absent.is_empty() {
        return Advice::Force(survivor);
    }
    Advice::BringBack { absent, otherwise: survivor }
}

/// Returns whether these voters can't connect to each other, since none of them is at its listed peer URL. One that is
/// would be enough, because the others can dial it and elect it.
fn have_moved_apart(voters: &[&MemberState]) -> bool {
    let mut listed_urls = Vec::new();
    for state in voters {
        let Some(data) = &state.data else { return false };
        if !peer_urls::is_unreachable(state, &data.members) {
            return false;
        }
        listed_urls.extend(data.members.iter().flat_map(|member| member.peer_urls.clone()));
    }

    // Members that have swapped addresses find each other.
    let have_swapped = voters.iter().filter(|state| state.has_url_of(&listed_urls)).count() > 1;
    voters.len() > 1 && !have_swapped
}

/// Describes `best` as a survivor, with the corrupt members and the backups that may have later writes.
fn describe_survivor(best: Holder<'_>, holders: &[Holder<'_>], states: &[&MemberState]) -> Survivor {
    Survivor {
        name: best.state.name.clone(),
        member: best.data.member,
        last_term: best.data.last_term,
        last_index: best.data.last_index,
        revision: best.data.revision,
        corrupt: names_in_phase(states, Phase::Corrupt),
        backups: compare_backups(best.data, holders),
    }
}

/// Returns the names of the members that are in this phase.
fn names_in_phase(states: &[&MemberState], phase: Phase) -> Vec<String> {
    states.iter().filter(|state| state.phase == phase).map(|state| state.name.clone()).collect()
}

/// Compares the newest backup with the survivor's data. Each member may have a backup target of its own, so the backups
/// of all holders of the survivor's history count.
fn compare_backups(survivor: &DataSummary, holders: &[Holder<'_>]) -> Comparison {
    let mut ends = Vec::new();
    let mut has_unlisted_target = false;
    let mut has_empty_target = false;
    for holder in holders {
        if holder.data.history.relation(&survivor.history) == Relation::Other {
            continue;
        }
        has_empty_target |= holder.state.has_empty_target;
        match holder.state.backup_reach() {
            Some(BackupReach::Until(end)) => ends.push(end),
            Some(BackupReach::Unknown) => has_unlisted_target = true,
            None => {}
        }
    }

    // The survivor's store may lag behind its Raft log, so a higher revision alone does not show later writes.
    let newest = ends.iter().max_by_key(|end| end.index);
    if let Some(end) = newest
        && end.index > survivor.last_index
        && end.revision > survivor.revision
    {
        return Comparison::Ahead(end.clone());
    }

    if has_unlisted_target {
        Comparison::Unknown
    } else if has_empty_target {
        Comparison::EmptyTarget
    } else if newest.is_some() {
        Comparison::NotAhead
    } else {
        Comparison::NoBackups
    }
}

/// Returns whether two members have data that can never be merged. Either their histories differ, or one was forced
/// away from the other and both have a quorum. Returns false if either has no data.
pub fn are_split(one: &MemberState, other: &MemberState) -> bool {
    let Some(one_data) = &one.data else { return false };
    let Some(other_data) = &other.data else { return false };
    if one_data.history.relation(&other_data.history) == Relation::Other {
        return true;
    }

    let were_forced_apart = one_data.history.has_forced_out_more(&other_data.history)
        || other_data.history.has_forced_out_more(&one_data.history);
    let do_both_serve = one.phase == Phase::Running && other.phase == Phase::Running;
    were_forced_apart && do_both_serve
}

/// Returns a member's name, or its id if it has never started and so has no name.
pub fn label(member: &Member) -> String {
    if member.name.is_empty() { member.id.to_string() } else { member.name.clone() }
}

/// Returns whether the member's own data records its removal. Such a member refuses `--force-new-cluster`.
fn knows_own_removal(state: &MemberState) -> bool {
    state.data.as_ref().is_some_and(|data| data.history.removed.contains(&data.member))
}

/// Returns the holders that may become a survivor. The one with the most complete Raft log comes first.
fn ranked_holders<'a>(states: &[&'a MemberState]) -> Vec<Holder<'a>> {
    let mut all = Vec::new();
    for state in states {
        if matches!(state.phase, Phase::NoData | Phase::Corrupt) {
            continue;
        }
        // A member that has just joined has an empty log.
        if let Some(data) = &state.data
            && data.last_index > 0
        {
            all.push(Holder { state, data });
        }
    }

    let mut holders = all.clone();
    holders.retain(|holder| !all.iter().any(|other| holder.is_superseded_by(*other)));
    if holders.is_empty() {
        // Two members that were both forced have removed each other. Then both count.
        holders = all;
        holders.retain(|holder| !knows_own_removal(holder.state));
    }

    // The sort is stable, so equal holders keep the order of `states`.
    holders.sort_by_key(|holder| Reverse((holder.data.last_term, holder.data.last_index, holder.is_voter())));
    holders
}

/// Returns the best holder of each history. `holders` must be ranked, with the best first.
fn best_of_each_history<'a>(holders: &[Holder<'a>]) -> Vec<Holder<'a>> {
    let mut best: Vec<Holder<'a>> = Vec::new();
    for holder in holders {
        let is_first_of_its_history = best.iter().all(|better| better.is_apart_from(*holder));
        if is_first_of_its_history {
            best.push(*holder);
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use kuorum_member::history::{DirectoryId, History};
    use kuorum_member::member_state::{BackupSource, PeerUrlMismatch};
    use kuorum_state::cluster::ClusterId;

    use super::*;

    /// A member of the voters n1 to n`voters`, without a leader.
    fn holder(id: u64, voters: u64, last_term: u64, last_index: u64) -> MemberState {
        let member = |id| Member { name: format!("n{id}"), ..Member::unstarted(MemberId(id), Vec::new(), false) };
        let directories = (1..=voters).map(|id| DirectoryId { member: MemberId(id), random: id }).collect();
        let (history, members) = (History { directories, ..History::new(ClusterId(1)) }, (1..=voters).map(member));
        let data = DataSummary {
            member: MemberId(id),
            history,
            members: members.collect(),
            last_term,
            last_index,
            revision: 1,
        };
        MemberState { data: Some(data), ..waiting(id, Phase::NoLeader) }
    }

    fn waiting(id: u64, phase: Phase) -> MemberState {
        MemberState { name: format!("n{id}"), phase, ..MemberState::default() }
    }

    fn changed(mut state: MemberState, change: impl FnOnce(&mut History)) -> MemberState {
        change(&mut state.data.as_mut().unwrap().history);
        state
    }

    fn bootstrapped_again(state: MemberState) -> MemberState {
        changed(state, |history| history.directories.iter_mut().for_each(|directory| directory.random += 100))
    }

    fn check(states: &[MemberState]) -> String {
        let advice = advise(states);
        assert_eq!(advice, advise(&Vec::from_iter(states.iter().rev().cloned())));
        match advice {
            Advice::Force(chosen) => format!("force {}, salvage {:?}", chosen.name, chosen.corrupt),
            Advice::BringBack { absent, otherwise } => format!("bring back {absent:?}, or force {}", otherwise.name),
            Advice::ChooseHistory(all) => format!("choose {:?}", Vec::from_iter(all.iter().map(|choice| &choice.name))),
            other => format!("{other:?}"),
        }
    }

    #[test]
    fn the_survivor_has_the_highest_term_and_then_the_highest_index() {
        let lost = [3, 4, 5].map(|id| waiting(id, Phase::NoData));
        let with = |one, other| check(&[&[one, other][..], &lost].concat());
        assert_eq!(with(holder(1, 5, 2, 90), holder(2, 5, 3, 10)), "force n2, salvage []");
        assert_eq!(with(holder(1, 5, 3, 11), holder(2, 5, 3, 10)), "force n1, salvage []");
        let excluded = MemberState { phase: Phase::Excluded, ..holder(2, 3, 2, 9) };
        assert_eq!(check(&[holder(1, 3, 2, 5), excluded, waiting(3, Phase::Corrupt)]), r#"force n2, salvage ["n3"]"#);
    }

    #[test]
    fn nothing_is_forced_while_a_quorum_or_a_better_member_may_return() {
        let first = || holder(1, 3, 2, 5);
        assert_eq!(check(&[first(), waiting(2, Phase::NoData)]), r#"bring back ["n3"], or force n1"#);
        assert_eq!(check(&[first(), holder(2, 3, 2, 4)]), r#"Wait(["n1", "n2"])"#);
        assert_eq!(check(&[first(), waiting(3, Phase::Starting)]), r#"Wait(["n1", "n3"])"#);
        assert_eq!(check(&[first(), waiting(2, Phase::Running)]), r#"HasQuorum("n2")"#);
    }

    #[test]
    fn a_member_that_cannot_start_counts_as_absent() {
        let failure = kuorum_member::member_state::StartFailure { reason: String::new(), attempts: 1, is_final: false };
        let failed = MemberState { start_failure: Some(failure), ..waiting(3, Phase::Starting) };
        let advice = check(&[holder(1, 3, 2, 5), waiting(2, Phase::NoData), failed]);
        assert_eq!(advice, r#"bring back ["n3"], or force n1"#);
    }

    /// One of three voters, which is listed at the host old`id` and runs at `host`.
    fn at(id: u64, host: &str) -> MemberState {
        let mut state = MemberState { peer_urls: vec![format!("http://{host}:1")], ..holder(id, 3, 2, id) };
        for member in &mut state.data.as_mut().unwrap().members {
            member.peer_urls = vec![format!("http://old{}:1", member.id)];
            member.client_urls = vec![format!("http://old{}:2", member.id)];
        }
        let listed = vec![format!("http://old{id}:1")];
        if listed != state.peer_urls {
            state.peer_url_mismatch = Some(PeerUrlMismatch { listed, is_reachable: false });
        }
        state
    }

    /// The peer URL with which the steps add n3, and whether it is in doubt.
    fn url_of_third(states: &[MemberState]) -> (String, bool) {
        for step in steps_of(states) {
            if let Step::Add(addition) = step
                && addition.name == "n3"
            {
                return (addition.peer_urls.join(","), addition.may_have_moved);
            }
        }
        panic!("no step adds n3")
    }

    #[test]
    fn the_address_of_an_absent_member_is_in_doubt_only_if_another_has_moved() {
        let old = "http://old3:1".to_owned();
        assert_eq!(url_of_third(&[at(1, "new1"), at(2, "new2")]), (old.clone(), true));
        assert_eq!(url_of_third(&[at(1, "new1")]), (old.clone(), true));
        assert_eq!(url_of_third(&[at(1, "old1")]), (old, false));
    }

    #[test]
    fn a_member_that_waits_at_a_new_address_is_added_with_that_address() {
        let beside_moved = |phase, url: &str| {
            let third = MemberState { peer_urls: vec![url.to_owned()], ..waiting(3, phase) };
            url_of_third(&[at(1, "new1"), at(2, "new2"), third])
        };
        for phase in [Phase::NoData, Phase::Corrupt, Phase::Excluded] {
            assert_eq!(beside_moved(phase, "http://new3:1"), ("http://new3:1".to_owned(), false));
            assert_eq!(beside_moved(phase, kuorum_config::DEFAULT_PEER_URL), ("http://old3:1".to_owned(), false));
        }
    }

    #[test]
    fn no_election_is_awaited_among_voters_that_have_all_moved() {
        let moved = [at(1, "new1"), at(2, "new2")];
        assert!(matches!(advise(&moved), Advice::Moved(survivor) if survivor.name == "n2"));
        assert_eq!(check(&[at(1, "new1"), at(2, "old2")]), r#"Wait(["n1", "n2"])"#);
        assert_eq!(check(&[at(1, "old2"), at(2, "old1")]), r#"Wait(["n1", "n2"])"#);
    }

    #[test]
    fn a_member_whose_name_is_not_applied_yet_is_known_by_its_peer_url() {
        let (mut first, peer_urls) = (holder(1, 2, 2, 5), vec!["http://n2:2380".to_owned()]);
        first.data.as_mut().unwrap().members[1] = Member::unstarted(MemberId(2), peer_urls.clone(), false);
        assert_eq!(check(&[first, MemberState { peer_urls, ..waiting(2, Phase::NoData) }]), "force n1, salvage []");
    }

    fn steps_of(states: &[MemberState]) -> Vec<Step> {
        match advise(states) {
            Advice::Force(survivor) | Advice::Moved(survivor) | Advice::BringBack { otherwise: survivor, .. } => {
                steps(&survivor, states)
            }
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn the_steps_keep_each_role_and_leave_out_a_member_that_never_started() {
        let (mut first, typo) = (holder(1, 4, 2, 5), vec!["http://typo:2380".to_owned()]);
        let members = &mut first.data.as_mut().unwrap().members;
        members.iter_mut().for_each(|member| member.client_urls = vec!["http://n:2379".to_owned()]);
        members[1].is_learner = true;
        members[2] = Member::unstarted(MemberId(3), typo.clone(), false);
        let steps = steps_of(&[first, waiting(4, Phase::NoData)]);
        let [
            Step::Stop(_),
            Step::KeepCopy(_),
            Step::Force,
            Step::RemoveFlags,
            Step::Add(voter),
            Step::Add(learner),
            last,
        ] = &steps[..]
        else {
            panic!("{steps:?}")
        };
        assert!(voter.name == "n4" && !voter.is_learner, "{voter:?}");
        assert!(learner.name == "n2" && learner.is_learner && !learner.is_standby, "{learner:?}");
        assert_eq!(*last, Step::LeaveOut(typo));
    }

    #[test]
    fn the_backups_are_restored_if_they_have_writes_that_the_survivors_log_lacks() {
        let restores = |index, revision| {
            let end = BackupEnd {
                revision,
                index,
                history: 1,
                source: BackupSource::Directory("b".to_owned()),
                is_encrypted: false,
            };
            let survivor = MemberState { backups: Some(BackupReach::Until(end)), ..holder(1, 3, 2, 5) };
            steps_of(&[survivor]).iter().any(|step| matches!(step, Step::Restore { .. }))
        };
        assert!(restores(6, 2) && !restores(5, 2) && !restores(6, 1));
    }

    #[test]
    fn an_empty_target_is_not_taken_for_a_cluster_without_backups() {
        let compared = |has_empty_target| match advise(&[MemberState { has_empty_target, ..holder(1, 3, 2, 5) }]) {
            Advice::BringBack { otherwise, .. } => otherwise.backups,
            other => panic!("{other:?}"),
        };
        assert_eq!([false, true].map(compared), [Comparison::NoBackups, Comparison::EmptyTarget]);
    }

    #[test]
    fn removed_and_blank_members_are_not_survivors() {
        let forced = changed(holder(1, 2, 3, 5), |history| history.removed = vec![MemberId(3)]);
        assert_eq!(check(&[forced, waiting(2, Phase::NoData), holder(3, 3, 9, 9)]), "force n1, salvage []");
        let blank = changed(holder(2, 3, 1, 3), |history| history.directories.clear());
        assert_eq!(check(&[holder(1, 3, 2, 9), blank, waiting(3, Phase::NoData)]), "force n1, salvage []");
    }

    #[test]
    fn terms_of_two_histories_are_not_compared() {
        assert_eq!(check(&[holder(1, 3, 2, 90), bootstrapped_again(holder(2, 3, 7, 9))]), r#"choose ["n2", "n1"]"#);
        let forced = |id, other| changed(holder(id, 3, 3, 5), |history| history.removed = vec![MemberId(other)]);
        assert_eq!(check(&[forced(1, 2), forced(2, 1)]), r#"choose ["n1", "n2"]"#);
    }

    #[test]
    fn without_a_survivor_corrupt_data_goes_before_backups() {
        assert_eq!(check(&[waiting(1, Phase::NoData), waiting(2, Phase::Corrupt)]), r#"Salvage(["n2"])"#);
        assert_eq!(check(&[waiting(1, Phase::NoData)]), "Restore");
    }

    #[test]
    fn a_forced_cluster_is_split_only_from_a_majority_that_goes_on() {
        let running = |state| MemberState { phase: Phase::Running, ..state };
        let forced = running(changed(holder(1, 3, 3, 5), |history| history.forced_out = vec![MemberId(2)]));
        let joined = changed(holder(3, 3, 3, 5), |history| history.removed = vec![MemberId(2)]);
        assert!(are_split(&running(holder(2, 3, 2, 5)), &forced) && !are_split(&holder(2, 3, 2, 5), &forced));
        assert!(are_split(&forced, &bootstrapped_again(holder(3, 3, 2, 5))) && !are_split(&forced, &running(joined)));
    }

    #[test]
    fn a_member_with_an_empty_log_is_not_a_survivor() {
        let states = [holder(1, 3, 0, 0), waiting(2, Phase::Corrupt), waiting(3, Phase::Corrupt)];
        assert_eq!(advise(&states), Advice::Salvage(vec!["n2".to_owned(), "n3".to_owned()]));
    }

    #[test]
    fn a_member_that_has_applied_its_removal_is_salvaged() {
        let removed = changed(holder(3, 3, 2, 9), |history| history.removed.push(MemberId(3)));
        assert_eq!(check(&[waiting(1, Phase::Corrupt), removed.clone()]), r#"Salvage(["n1", "n3"])"#);
        assert_eq!(check(&[waiting(1, Phase::NoData), removed]), r#"Salvage(["n3"])"#);
    }
}
