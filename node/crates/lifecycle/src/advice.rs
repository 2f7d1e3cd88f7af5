//! Decides what an operator should do about a cluster without a quorum. `kuorum status` prints the advice.
//!
//! A member that did not answer is absent from the input. It may have acknowledged writes that all others lack, so the
//! advice is always to get it back first.

mod steps;

use kuorum_member::history::Relation;
use kuorum_member::member_state::{BackupEnd, BackupReach, DataSummary, MemberState, Phase};
use kuorum_state::cluster::{BOOTSTRAP_TERM, Member, MemberId};

pub use self::steps::{Addition, Step, is_standby, steps};

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Advice {
    /// This member has a leader with a quorum. Change nothing.
    HasQuorum(String),
    /// These voters have their data or still open it, and are a quorum. They need only time, and a network.
    Wait(Vec<String>),
    /// These voters did not answer, or still open their data. Force the survivor only if they are lost for good.
    BringBack { absent: Vec<String>, otherwise: Survivor },
    /// Every voter has answered. Take the [`steps`] that let the survivor continue alone.
    Force(Survivor),
    /// The members have data of several histories. Only the operator knows which is wanted. This is the best of each.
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
    /// No member tells of any.
    NoBackups,
    /// A member takes backups, and has not listed them.
    Unknown,
    /// A member finds none in its target. That may be the directory below a mount point.
    EmptyTarget,
    NotAhead,
    /// They have writes that the survivor lacks, so a restore loses less than forcing it.
    Ahead(BackupEnd),
}

/// A member with data that opens.
#[derive(Clone, Copy)]
struct Holder<'a> {
    state: &'a MemberState,
    data: &'a DataSummary,
}

impl Holder<'_> {
    fn is_undisputed(self) -> bool {
        self.state.phase != Phase::Excluded && self.state.wait_report.is_none()
    }

    fn has_forked(self) -> bool {
        self.state.wait_report.as_ref().is_some_and(|wait_report| wait_report.is_split_brain)
    }
}

/// The order of `states` does not matter.
pub fn advise(states: &[MemberState]) -> Advice {
    let mut states = Vec::from_iter(states);
    states.sort_by_key(|state| state.name.clone());
    if let Some(running) = states.iter().find(|state| state.phase == Phase::Running) {
        return Advice::HasQuorum(running.name.clone());
    }
    let in_phase =
        |phase| Vec::from_iter(states.iter().filter(|state| state.phase == phase).map(|state| state.name.clone()));
    let (corrupt, holders) = (in_phase(Phase::Corrupt), holders(&states));
    let survivor = |Holder { state, data }: Holder<'_>| Survivor {
        name: state.name.clone(),
        member: data.member,
        last_term: data.last_term,
        last_index: data.last_index,
        revision: data.revision,
        corrupt: corrupt.clone(),
        backups: compare_backups(data, &holders),
    };
    let best = match best_of_each_history(&holders)[..] {
        [best] => best,
        [] if !in_phase(Phase::Starting).is_empty() => return Advice::Wait(in_phase(Phase::Starting)),
        [] => {
            let removed = states.iter().filter(|state| knows_removal(state)).map(|state| state.name.clone());
            let names = Vec::from_iter(corrupt.iter().cloned().chain(removed));
            return if names.is_empty() { Advice::Restore } else { Advice::Salvage(names) };
        }
        ref several => return Advice::ChooseHistory(several.iter().copied().map(survivor).collect()),
    };
    let voters = Vec::from_iter(best.data.members.iter().filter(|member| !member.is_learner));
    let (mut able, mut absent) = (Vec::new(), Vec::new());
    for voter in &voters {
        let state = states.iter().find(|state| state.is_of(voter));
        let is_opening = state.is_some_and(|state| state.phase == Phase::Starting && state.data.is_none());
        if is_opening || holders.iter().any(|holder| holder.data.member == voter.id && holder.is_undisputed()) {
            able.push(label(voter));
        }
        if is_opening || state.is_none() {
            absent.push(label(voter));
        }
    }
    able.sort();
    absent.sort();
    match absent.is_empty() {
        _ if able.len() > voters.len() / 2 => Advice::Wait(able),
        true => Advice::Force(survivor(best)),
        false => Advice::BringBack { absent, otherwise: survivor(best) },
    }
}

/// Members may have a target each, so all of the survivor's history count. Its store may lag behind its log, so the
/// index decides.
fn compare_backups(survivor: &DataSummary, holders: &[Holder<'_>]) -> Comparison {
    let related = holders.iter().filter(|holder| holder.data.history.relation(&survivor.history) != Relation::Other);
    let has_empty_target = related.clone().any(|holder| holder.state.has_empty_target);
    let told = Vec::from_iter(related.filter_map(|holder| holder.state.backup_reach()));
    let ends = told.iter().filter_map(|reach| match reach {
        BackupReach::Until(end) => Some(end),
        BackupReach::Unknown => None,
    });
    match ends.max_by_key(|end| end.index) {
        Some(end) if end.index > survivor.last_index && end.revision > survivor.revision => {
            Comparison::Ahead(end.clone())
        }
        _ if told.contains(&BackupReach::Unknown) => Comparison::Unknown,
        _ if has_empty_target => Comparison::EmptyTarget,
        Some(_) => Comparison::NotAhead,
        None => Comparison::NoBackups,
    }
}

/// Whether two members have data that can never be merged: of two histories, or of a forced cluster and a majority that
/// goes on.
pub fn are_split(one: &MemberState, other: &MemberState) -> bool {
    let (Some(own), Some(theirs)) = (&one.data, &other.data) else { return false };
    let is_forced =
        own.history.has_forced_out_more(&theirs.history) || theirs.history.has_forced_out_more(&own.history);
    own.history.relation(&theirs.history) == Relation::Other
        || (is_forced && one.phase == Phase::Running && other.phase == Phase::Running)
}

/// A member's name, or its id if it has never started.
pub fn label(member: &Member) -> String {
    if member.name.is_empty() { member.id.to_string() } else { member.name.clone() }
}

/// Such a member is refused `--force-new-cluster`.
fn knows_removal(state: &MemberState) -> bool {
    state.data.as_ref().is_some_and(|data| data.history.removed.contains(&data.member))
}

/// The members whose data counts, the best first.
fn holders<'a>(states: &[&'a MemberState]) -> Vec<Holder<'a>> {
    let opens = states.iter().copied().filter(|state| !matches!(state.phase, Phase::NoData | Phase::Corrupt));
    // A member that has just joined has an empty log.
    let holder =
        |state: &'a MemberState| Some(Holder { state, data: state.data.as_ref().filter(|data| data.last_index > 0)? });
    let all = Vec::from_iter(opens.filter_map(holder));
    let is_superseded = |own: &DataSummary, other: &DataSummary| {
        // It has lost its data, and has begun again under its old id.
        let is_blank = own.last_term <= BOOTSTRAP_TERM.get()
            && own.history.directories.is_empty()
            && other.history.directories.iter().any(|directory| directory.member == own.member);
        own.history.relation(&other.history) != Relation::Other
            && (is_blank || other.history.removed.contains(&own.member))
    };
    let mut holders = all.clone();
    holders.retain(|own| !all.iter().any(|other| is_superseded(own.data, other.data)));
    // Two members that were both forced have removed each other.
    if holders.is_empty() {
        holders = all;
        holders.retain(|holder| !knows_removal(holder.state));
    }
    holders.sort_by_key(|Holder { data, .. }| {
        let is_voter = data.members.iter().any(|member| member.id == data.member && !member.is_learner);
        std::cmp::Reverse((data.last_term, data.last_index, is_voter))
    });
    holders
}

fn best_of_each_history<'a>(holders: &[Holder<'a>]) -> Vec<Holder<'a>> {
    let mut best: Vec<Holder<'a>> = Vec::new();
    for holder in holders {
        let is_apart = |other: &Holder<'_>| {
            let history = &other.data.history;
            history.relation(&holder.data.history) == Relation::Other
                || history.removed.contains(&holder.data.member)
                || other.has_forked() != holder.has_forked()
        };
        if best.iter().all(is_apart) {
            best.push(*holder);
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use kuorum_member::history::{DirectoryId, History};
    use kuorum_member::member_state::BackupSource;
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
    fn a_member_whose_name_is_not_applied_yet_is_known_by_its_peer_url() {
        let (mut first, peer_urls) = (holder(1, 2, 2, 5), vec!["http://n2:2380".to_owned()]);
        first.data.as_mut().unwrap().members[1] = Member::unstarted(MemberId(2), peer_urls.clone(), false);
        assert_eq!(check(&[first, MemberState { peer_urls, ..waiting(2, Phase::NoData) }]), "force n1, salvage []");
    }

    fn steps_of(states: &[MemberState]) -> Vec<Step> {
        match advise(states) {
            Advice::Force(survivor) | Advice::BringBack { otherwise: survivor, .. } => steps(&survivor, states),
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
        assert!(voter.name == "n4" && !voter.is_learner && !voter.may_have_data, "{voter:?}");
        assert!(learner.name == "n2" && learner.is_learner && learner.may_have_data, "{learner:?}");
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
    fn removed_and_blank_members_are_no_survivors() {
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
    fn a_member_with_an_empty_log_is_no_survivor() {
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
