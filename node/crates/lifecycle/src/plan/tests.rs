//! Single situations with their plans, and the rules that hold in every combination.

use kuorum_member::history::{Ancestry, DirectoryId};

use super::*;

const OWN: MemberId = MemberId(1);
const CLUSTER: ClusterId = ClusterId(7);
const PLAIN: Flags = Flags {
    auto_join: false,
    rebuild_if_damaged: false,
    force_new: false,
    joins_existing: false,
    restores: false,
    restores_backups: false,
    initial_member: MemberIdentity { cluster_id: CLUSTER, member_id: OWN },
    initial_member_count: 3,
    has_others: true,
    is_desired: false,
};
const AUTO: Flags = Flags { auto_join: true, ..PLAIN };
const EMPTY: Directory = Directory::Empty { has_agreed: false };

/// Bootstraps with the same flags differ in the ids of their directories.
fn history(bootstrap: u64) -> History {
    History { directories: vec![DirectoryId { member: OWN, random: bootstrap }], ..History::new(CLUSTER) }
}

fn own() -> OwnData {
    OwnData { member: OWN, history: history(1), standbys: Vec::new() }
}

fn corrupt() -> Directory {
    Directory::Corrupt { finding: "rot".into(), history: Some(history(1)) }
}

fn serving(history: History) -> ClusterView {
    ClusterView {
        member: Some(MemberId(2)),
        history,
        initial_member: InitialSlot::Started,
        has_served: true,
        has_quorum: true,
        lists_asked_url: true,
        lists_own_url: true,
        has_failed_over_from_own_url: false,
        revision: Some(1),
        peer_urls: Vec::new(),
    }
}

fn member(history: History) -> PeerAnswer {
    PeerAnswer::Member(serving(history))
}

fn removing(bootstrap: u64) -> PeerAnswer {
    member(History { removed: vec![OWN], ..history(bootstrap) })
}

fn forced() -> PeerAnswer {
    member(History { removed: vec![OWN], forced_out: vec![OWN], ..history(1) })
}

fn waiting(has_agreed: bool) -> PeerAnswer {
    PeerAnswer::Waiting { nonce: 5, has_agreed }
}

fn silent() -> PeerAnswer {
    PeerAnswer::Silent("refused".into())
}

fn peers(answers: &[PeerAnswer]) -> Vec<Peer> {
    let peer = |(number, answer): (usize, &PeerAnswer)| Peer { url: format!("peer-{number}"), answer: answer.clone() };
    answers.iter().enumerate().map(peer).collect()
}

/// Plans after two equal polls.
fn plan_with(
    directory: &Directory,
    flags: &Flags,
    answers: &[PeerAnswer],
    backups: &Backups,
    shortage: Option<&Shortage>,
) -> Plan {
    let peers = &peers(answers);
    plan(&Situation {
        directory,
        flags,
        peers,
        earlier_peers: Some(peers),
        caller: None,
        backups,
        shortage,
        force: &ForceAttempt::default(),
    })
}

fn check(directory: &Directory, flags: &Flags, answers: &[PeerAnswer]) -> Plan {
    plan_with(directory, flags, answers, &Backups::None, None)
}

#[test]
fn only_a_removal_by_its_own_undisputed_cluster_rebuilds_intact_data() {
    let intact = Directory::Intact(own());
    assert!(matches!(check(&intact, &AUTO, &[removing(1), silent()]), Plan::Rebuild(_)));
    for answers in [[removing(2), removing(2)], [removing(1), forced()], [removing(1), member(history(1))]] {
        assert_eq!(check(&intact, &AUTO, &answers), Plan::Serve, "{answers:?}");
    }
    assert!(matches!(
        membership(&own(), &peers(&[removing(2)])),
        MembershipStatus::Disputed(WaitReason::OtherHistory { .. })
    ));
    assert!(matches!(
        membership(&own(), &peers(&[forced()])),
        MembershipStatus::Disputed(WaitReason::ForcedOut { .. })
    ));
}

#[test]
fn a_removed_member_returns_only_if_an_operator_has_asked_for_it() {
    let history = History { removed: vec![OWN], ..history(1) };
    let unlisted = [PeerAnswer::Member(ClusterView { lists_own_url: false, ..serving(history) })];
    for directory in [Directory::Intact(own()), Directory::Removed(own())] {
        assert_eq!(check(&directory, &AUTO, &unlisted), Plan::Leave(OWN));
        assert!(matches!(check(&directory, &Flags { is_desired: true, ..AUTO }, &unlisted), Plan::Rebuild(_)));
        assert!(matches!(check(&directory, &AUTO, &[removing(1)]), Plan::Rebuild(_)));
    }
    assert_eq!(check(&Directory::Removed(own()), &PLAIN, &[]), Plan::Leave(OWN));
    // A peer that has not applied the removal yet lists the old id.
    assert_eq!(check(&Directory::Removed(own()), &AUTO, &[member(self::history(1))]), Plan::Leave(OWN));
}

#[test]
fn a_volume_of_the_parent_joins_a_restored_cluster_only_if_an_operator_has_asked_for_it() {
    let restored = |parent_directory| {
        let ancestry = Some(Ancestry::of_directories(vec![parent_directory]));
        let view = serving(History { ancestry, ..History::new(ClusterId(8)) });
        PeerAnswer::Member(ClusterView { lists_own_url: false, ..view })
    };
    let desired = Flags { is_desired: true, ..AUTO };
    for directory in [Directory::Intact(own()), Directory::Removed(own())] {
        let joins = |flags, answers: &[PeerAnswer]| matches!(check(&directory, flags, answers), Plan::Rebuild(_));
        assert!(joins(&desired, &[restored(1), silent()]));
        assert!(!joins(&AUTO, &[restored(1)]));
        assert!(!joins(&desired, &[restored(2)]), "it was restored from another cluster");
    }
    let parent_serves = [restored(1), member(history(1))];
    assert_eq!(check(&Directory::Intact(own()), &desired, &parent_serves), Plan::Serve);
}

#[test]
fn corrupt_data_is_replaced_only_by_its_own_history_and_with_disk_space_for_both() {
    let asked = |answers: &[PeerAnswer]| match check(&corrupt(), &AUTO, answers) {
        Plan::Rebuild(Rebuild { request: RebuildRequest::AsLearner { urls, .. }, .. }) => urls,
        other => panic!("{other:?}"),
    };
    assert_eq!(asked(&[member(history(2)), member(history(1))]), ["peer-1"]);
    assert!(matches!(check(&corrupt(), &AUTO, &[member(history(2))]), Plan::Wait(WaitReason::OtherHistory { .. })));
    let shortage = Shortage { dir: "d".into(), needed_bytes: 2, free_bytes: 1 };
    let cramped = plan_with(&corrupt(), &AUTO, &[member(history(1))], &Backups::None, Some(&shortage));
    assert!(matches!(cramped, Plan::Wait(WaitReason::NoDiskSpace { .. })));
    assert!(matches!(check(&corrupt(), &PLAIN, &[]), Plan::Refuse(WaitReason::Corrupt { .. })));
    assert!(matches!(
        check(&corrupt(), &Flags { has_others: false, ..AUTO }, &[]),
        Plan::Refuse(WaitReason::CorruptAlone { .. })
    ));
}

#[test]
fn a_read_error_counts_as_corruption_only_if_it_lasts() {
    let after = |attempts| {
        check(&Directory::Unreadable { finding: "EIO".into(), history: None, attempts }, &AUTO, &[member(history(1))])
    };
    assert!(matches!(after(UNREADABLE_ATTEMPTS_MAX - 1), Plan::Wait(WaitReason::Unreadable { .. })));
    assert!(matches!(after(UNREADABLE_ATTEMPTS_MAX), Plan::Rebuild(_)));
}

#[test]
fn no_empty_cluster_is_bootstrapped_beside_its_backups() {
    let (all_wait, backups) = ([waiting(true), waiting(true)], Backups::Own(FoundBackups::default()));
    assert_eq!(check(&EMPTY, &AUTO, &all_wait), Plan::Agree);
    assert_eq!(check(&Directory::Empty { has_agreed: true }, &AUTO, &all_wait), Plan::Bootstrap);
    for has_agreed in [false, true] {
        let planned = plan_with(&Directory::Empty { has_agreed }, &AUTO, &all_wait, &backups, None);
        assert!(matches!(planned, Plan::Wait(WaitReason::OwnBackups { .. })));
    }
    let forced = Flags { force_new: true, initial_member_count: 1, ..AUTO };
    assert!(needs_backups(&EMPTY, &forced, &[]));
    assert!(matches!(plan_with(&EMPTY, &forced, &[], &backups, None), Plan::Wait(WaitReason::OwnBackups { .. })));
    assert!(needs_backups(&EMPTY, &AUTO, &peers(&all_wait)) && !needs_backups(&EMPTY, &PLAIN, &[]));
}

#[test]
fn no_old_state_is_restored_beside_its_later_backups() {
    let ahead = Backups::AheadOfRestore(FoundBackups::default());
    for flags in [PLAIN, AUTO].map(|flags| Flags { restores: true, ..flags }) {
        let planned = plan_with(&Directory::Empty { has_agreed: true }, &flags, &[waiting(true)], &ahead, None);
        assert!(needs_backups(&EMPTY, &flags, &[]) && matches!(planned, Plan::Wait(WaitReason::StaleRestore { .. })));
    }
}

#[test]
fn nobody_bootstraps_a_cluster_beside_a_member_that_lists_it() {
    let other = ClusterView { initial_member: InitialSlot::Absent, ..serving(History::new(ClusterId(8))) };
    let restores = Flags { restores: true, ..PLAIN };
    for answer in [PeerAnswer::Member(other.clone()), PeerAnswer::Holding(CLUSTER, Default::default())] {
        for flags in [PLAIN, restores.clone()] {
            let planned = check(&EMPTY, &flags, &[silent(), answer.clone()]);
            assert!(matches!(planned, Plan::Wait(WaitReason::ListedElsewhere { .. })), "{planned:?}");
        }
    }
    let unrelated = [PeerAnswer::Member(ClusterView { lists_own_url: false, ..other })];
    assert_eq!(check(&EMPTY, &PLAIN, &unrelated), Plan::Bootstrap);
    assert!(matches!(check(&EMPTY, &restores, &unrelated), Plan::Refuse(WaitReason::OtherInitialMembers { .. })));
}

#[test]
fn a_volume_waits_on_a_machine_that_another_cluster_counts_on() {
    let moved = Directory::Moved(own());
    for flags in [PLAIN, AUTO, Flags { force_new: true, ..PLAIN }] {
        assert!(matches!(check(&moved, &flags, &[member(history(2))]), Plan::Wait(WaitReason::ForeignVolume { .. })));
    }
    assert_eq!(check(&moved, &PLAIN, &[member(history(1)), silent()]), Plan::Serve);
}

#[test]
fn an_empty_member_does_not_choose_between_two_clusters() {
    for answers in [[member(history(1)), member(history(2))], [member(history(1)), forced()]] {
        assert!(matches!(check(&EMPTY, &AUTO, &answers), Plan::Wait(WaitReason::TwoClusters { .. })), "{answers:?}");
    }
}

#[test]
fn a_member_is_not_forced_away_from_a_quorum_that_counts_on_it() {
    let force = |view: ClusterView| {
        check(&Directory::Intact(own()), &Flags { force_new: true, ..AUTO }, &[PeerAnswer::Member(view)])
    };
    assert!(matches!(force(serving(history(1))), Plan::RefuseForce(WaitReason::QuorumServes { .. })));
    assert_eq!(force(ClusterView { has_quorum: false, ..serving(history(1)) }), Plan::Force);
    assert_eq!(force(ClusterView { lists_own_url: false, ..serving(history(1)) }), Plan::Force);
    assert_eq!(force(serving(history(2))), Plan::Force);
}

#[test]
fn a_forced_member_reports_a_quorum_of_those_that_it_has_dropped() {
    let dropped = vec![MemberId(2), MemberId(3)];
    let joined = History { forced_out: dropped.clone(), ..history(1) };
    let own = OwnData { history: History { removed: dropped, ..joined.clone() }, ..own() };
    let beside = |view| membership(&own, &peers(&[PeerAnswer::Member(view)]));
    let removing = ClusterView { lists_own_url: false, ..serving(History { removed: vec![OWN], ..history(1) }) };
    for view in [serving(history(1)), removing] {
        assert!(matches!(beside(view.clone()), MembershipStatus::Disputed(WaitReason::DroppedQuorum { .. })));
        assert_eq!(beside(ClusterView { has_quorum: false, ..view }), MembershipStatus::Member);
    }
    assert_eq!(beside(serving(joined)), MembershipStatus::Member);
    assert_eq!(beside(ClusterView { lists_own_url: false, ..serving(history(1)) }), MembershipStatus::Member);
}

#[test]
fn a_member_in_conflict_gives_way_only_to_a_quorum() {
    let [fork, short] = [LogConflict::Fork(MemberId(2)), LogConflict::LostEntries]
        .map(|conflict| Directory::InConflict(own(), conflict));
    let alone =
        |id| PeerAnswer::Member(ClusterView { member: Some(MemberId(id)), has_quorum: false, ..serving(history(1)) });
    for directory in [&fork, &short] {
        assert!(matches!(check(directory, &AUTO, &[member(history(1))]), Plan::Rebuild(_)));
        assert_eq!(check(directory, &AUTO, &[silent(), alone(3)]), Plan::Serve);
    }
    for (flags, answer) in [(PLAIN, member(history(1))), (PLAIN, alone(2)), (AUTO, alone(2))] {
        let answers = [answer];
        assert!(matches!(check(&fork, &flags, &answers), Plan::Wait(WaitReason::Fork { .. })));
        assert_eq!(check(&short, &flags, &answers), Plan::Serve);
    }
}

#[test]
fn an_interrupted_force_is_finished_or_refused() {
    let (directory, forced) = (Directory::ForceInterrupted(own()), Flags { force_new: true, ..AUTO });
    assert_eq!(check(&directory, &forced, &[silent()]), Plan::Force);
    let beside_quorum = check(&directory, &forced, &[member(history(1))]);
    assert!(matches!(beside_quorum, Plan::RefuseForce(WaitReason::ForceInterrupted { running_url: Some(_) })));
    for flags in [PLAIN, AUTO] {
        let refusal = Plan::Refuse(WaitReason::ForceInterrupted { running_url: None });
        assert_eq!(check(&directory, &flags, &[member(history(1))]), refusal);
    }
}

#[test]
fn after_an_interrupted_restore_a_member_only_joins_a_cluster() {
    let (directory, refusal) = (Directory::RestoreInterrupted, Plan::Refuse(WaitReason::RestoreInterrupted));
    assert_eq!(check(&directory, &PLAIN, &[member(history(1))]), refusal);
    assert_eq!(check(&directory, &AUTO, &[waiting(true), silent()]), refusal);
    let joined = check(&directory, &AUTO, &[member(history(1))]);
    assert!(matches!(joined, Plan::Rebuild(Rebuild { reason: None, request: RebuildRequest::AsLearner { .. } })));
    let waited = check(&directory, &Flags { joins_existing: true, ..AUTO }, &[silent()]);
    assert!(matches!(waited, Plan::Wait(WaitReason::NoLeader { .. })), "{waited:?}");
}

#[test]
fn in_every_combination_data_is_never_bootstrapped_over_and_no_plan_needs_an_answer_that_was_not_asked_for() {
    let directories = [
        EMPTY,
        Directory::Empty { has_agreed: true },
        Directory::Intact(own()),
        Directory::Removed(own()),
        Directory::Dropped(own()),
        corrupt(),
        Directory::Unreadable { finding: "EIO".into(), history: Some(history(1)), attempts: UNREADABLE_ATTEMPTS_MAX },
        Directory::RestoreInterrupted,
        Directory::SecondCluster { finding: "lost".into() },
    ];
    let answers = [
        silent(),
        waiting(false),
        waiting(true),
        member(history(1)),
        member(history(2)),
        removing(1),
        removing(2),
        forced(),
    ];
    for bits in 0..32 {
        let [auto_join, rebuild_if_damaged, force_new, joins_existing, restores] =
            [1, 2, 4, 8, 16].map(|bit| bits & bit != 0);
        let flags = Flags { auto_join, rebuild_if_damaged, force_new, joins_existing, restores, ..PLAIN };
        for directory in &directories {
            for pair in answers.iter().flat_map(|one| answers.iter().map(|other| [one.clone(), other.clone()])) {
                let (planned, case) = (check(directory, &flags, &pair), format!("{directory:?} {flags:?} {pair:?}"));
                let is_empty = matches!(directory, Directory::Empty { .. });
                let has_related = peers(&pair)
                    .iter()
                    .filter_map(Peer::member)
                    .any(|member| member.history.directories == history(1).directories);
                let has_member = peers(&pair).iter().any(|peer| peer.member().is_some());
                match planned {
                    Plan::Agree | Plan::Bootstrap | Plan::Restore { .. } => assert!(is_empty && !has_member, "{case}"),
                    Plan::JoinAsAdded | Plan::JoinRestored(_) => assert!(is_empty, "{case}"),
                    _ if *directory == Directory::Dropped(own()) && !force_new => {
                        assert_eq!(planned, Plan::Wait(WaitReason::Dropped), "{case}");
                    }
                    Plan::Force if *directory == Directory::Dropped(own()) => {}
                    Plan::Serve | Plan::Force => assert!(matches!(directory, Directory::Intact(_)), "{case}"),
                    Plan::Rebuild(_) if *directory == Directory::RestoreInterrupted => {
                        assert!(auto_join && !force_new && has_member, "{case}");
                    }
                    Plan::Rebuild(_) => assert!(!force_new && (is_empty || has_related || !has_member), "{case}"),
                    Plan::RefuseForce(_) => assert!(force_new, "{case}"),
                    Plan::RecordDrop => panic!("there is no standby: {case}"),
                    Plan::FinishRebuild(_) | Plan::Leave(_) | Plan::Wait(_) | Plan::Refuse(_) => {}
                }
                assert!(needs_peers(directory, &flags) || planned == check(directory, &flags, &[]), "{case}");
            }
        }
    }
}

#[test]
fn a_voter_stays_out_only_if_its_standby_says_that_it_has_taken_over() {
    let (directory, flags) = (Directory::Intact(OwnData { standbys: vec![MemberId(2)], ..own() }), PLAIN);
    assert_eq!(check(&directory, &flags, &[forced()]), Plan::RecordDrop);
    for answer in [silent(), member(history(1)), member(history(2))] {
        assert_eq!(check(&directory, &flags, &[answer]), Plan::Serve);
    }
}

#[test]
fn a_failover_needs_ten_seconds_without_a_sign_of_the_voters() {
    let attempt = |listened_ms, silent_ms: Option<u64>| {
        let caller = |silent_ms| Caller { member: MemberId(2), peer_urls: vec!["peer-0".into()], silent_ms };
        let callers = Vec::from_iter(silent_ms.map(caller));
        plan(&Situation {
            directory: &Directory::Intact(own()),
            flags: &Flags { force_new: true, ..PLAIN },
            peers: &peers(&[silent()]),
            earlier_peers: None,
            caller: None,
            backups: &Backups::None,
            shortage: None,
            force: &ForceAttempt {
                flag: ForceFlag::New,
                role: ForcedRole::Standby,
                partner: None,
                listened_ms,
                callers,
                may_lose_bump: false,
            },
        })
    };
    let wait = Plan::Wait(WaitReason::ProbingQuorum { seconds: 10 });
    assert_eq!([attempt(9_999, None), attempt(12_000, Some(9_999))], [wait.clone(), wait]);
    assert_eq!([attempt(10_000, None), attempt(12_000, Some(10_000))], [Plan::Force, Plan::Force]);
    assert_eq!(attempt(10_000, Some(500)), Plan::RefuseForce(WaitReason::VoterCalls { url: "peer-0".into() }));
}

#[test]
fn a_spent_flag_forces_one_of_two_voters_only_if_nobody_else_may_serve() {
    const PARTNER: MemberId = MemberId(2);
    const LEARNER: MemberId = MemberId(3);
    let attempt = |own: OwnData, answers: &[PeerAnswer], listened_ms, callers: &[Caller]| {
        let (flag, role, callers) = (ForceFlag::Spent, ForcedRole::Member, callers.to_vec());
        plan(&Situation {
            directory: &Directory::Intact(own),
            flags: &Flags { force_new: true, ..PLAIN },
            peers: &peers(answers),
            earlier_peers: None,
            caller: None,
            backups: &Backups::None,
            shortage: None,
            force: &ForceAttempt { flag, role, partner: Some(PARTNER), listened_ms, callers, may_lose_bump: false },
        })
    };
    let leaderless =
        |id| PeerAnswer::Member(ClusterView { member: Some(id), has_quorum: false, ..serving(history(1)) });

    assert_eq!(attempt(own(), &[silent()], 4_999, &[]), Plan::Wait(WaitReason::ProbingQuorum { seconds: 5 }));
    assert_eq!(attempt(own(), &[silent(), leaderless(LEARNER)], 5_000, &[]), Plan::Force);
    for answer in [leaderless(PARTNER), forced(), member(history(2))] {
        assert_eq!(attempt(own(), &[answer], 0, &[]), Plan::Serve);
    }
    let call = Caller { member: PARTNER, peer_urls: vec!["peer-0".into()], silent_ms: 500 };
    assert_eq!(attempt(own(), &[silent()], 5_000, &[call]), Plan::Serve);

    let with_standby = || OwnData { standbys: vec![LEARNER], ..own() };
    assert_eq!(attempt(with_standby(), &[silent(), leaderless(LEARNER)], 5_000, &[]), Plan::Force);
    assert_eq!(attempt(with_standby(), &[silent(), silent()], 5_000, &[]), Plan::Serve);

    assert!(ForceFlag::Spent.is_ignored(None) && ForceFlag::Used.after_rebuild().is_ignored(Some(PARTNER)));
}

#[test]
fn only_the_log_of_a_waiting_member_names_its_backup_target() {
    let found = FoundBackups { place: "/secret".into(), newest: "revision 51".into() };
    let unreadable = WaitReason::UnreadableBackups { reason: "/secret: no permission".into() };
    for wait_reason in [WaitReason::OwnBackups(found.clone()), WaitReason::StaleRestore(found), unreadable] {
        assert!(wait_reason.text(&DirNames::default()).contains("/secret"));
        assert!(!wait_reason.without_backup_target().text(&DirNames::default()).contains("/secret"));
    }
}
