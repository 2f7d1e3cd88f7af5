//! The health of a voter, single decisions, and members that leave at the same time in every order.

use rand::prelude::*;

use super::*;

const COMMITTED: Index = Index::new(10);

fn answer(change: impl FnOnce(&mut MemberReport)) -> Answer {
    let mut report = MemberReport { serves_reads: true, committed: COMMITTED.get(), ..MemberReport::default() };
    change(&mut report);
    let build = MemberBuild { has_reports: true, has_repair: true, ..MemberBuild::default() };
    Answer { is_reachable: true, build: Some(build), report: Some(report), is_alarmed: false }
}

/// The other voters by the first letter of their health. A capital one is stopping.
fn survey(letters: &str) -> VoterSurvey {
    let voter = |(id, letter): (u64, char)| {
        let health = match letter.to_ascii_lowercase() {
            'h' => Health::Healthy,
            'c' => Health::Corrupt,
            'l' => Health::Leaving,
            'i' => Health::Impaired,
            _ => Health::Unreachable,
        };
        Voter { id: MemberId(id), name: letter.to_string(), health, is_stopping: letter.is_uppercase() }
    };
    VoterSurvey { is_voter: true, others: (1..).zip(letters.chars()).map(voter).collect() }
}

fn needs(names: &[&str]) -> StayReason {
    StayReason::Quorum(names.iter().map(|name| (*name).to_owned()).collect())
}

#[test]
fn a_voter_is_healthy_only_if_it_serves_writes_and_stays() {
    let corrupt = |change: fn(&mut MemberReport)| {
        answer(|report| {
            (report.corruption, report.serves_reads) = ("a table".to_owned(), false);
            change(report);
        })
    };
    let without_repair = Some(MemberBuild { has_reports: true, ..MemberBuild::default() });
    for (answer, health) in [
        (answer(|_| ()), Health::Healthy),
        (answer(|report| report.is_stopping = true), Health::Healthy),
        (answer(|report| report.is_leaving = true), Health::Leaving),
        (answer(|report| report.is_preparing_guard = true), Health::Impaired),
        (answer(|report| report.serves_reads = false), Health::Impaired),
        (answer(|report| report.is_wal_blocked = true), Health::Impaired),
        (answer(|report| report.wal_wait_ms = WAL_WAIT_MS_MAX), Health::Impaired),
        (Answer { is_alarmed: true, ..answer(|_| ()) }, Health::Corrupt),
        (Answer { report: None, ..answer(|_| ()) }, Health::Impaired),
        (Answer { is_reachable: true, ..Answer::default() }, Health::Healthy),
        (Answer::default(), Health::Unreachable),
        (corrupt(|_| ()), Health::Corrupt),
        (corrupt(|report| report.is_leaving = true), Health::Corrupt),
        (corrupt(|report| (report.is_leaving, report.is_stopping) = (true, true)), Health::Leaving),
        (corrupt(|report| report.committed -= 1), Health::Impaired),
        (Answer { build: without_repair, ..corrupt(|_| ()) }, Health::Impaired),
    ] {
        assert_eq!(answer.health(COMMITTED), health, "{answer:?}");
    }
}

#[test]
fn a_stop_waits_while_the_quorum_needs_the_member() {
    for (others, expected) in [
        ("hH", Ok(TurnSource::Unneeded)),
        ("hc", Ok(TurnSource::Own)),
        ("cc", Ok(TurnSource::Own)),
        ("hu", Err(needs(&["u"]))),
        ("hL", Err(needs(&["L"]))),
        ("h", Err(needs(&[]))),
        ("", Err(StayReason::ClusterDown)),
        ("uu", Err(StayReason::ClusterDown)),
        ("Hu", Err(StayReason::ClusterDown)),
    ] {
        assert_eq!(begin(Purpose::Stop, &survey(others)), expected, "{others}");
    }
    assert_eq!(conclude(Purpose::Stop, &survey("hc"), Turn::NotHeld), Err(StayReason::TurnTaken));
    assert_eq!(begin(Purpose::Stop, &VoterSurvey { is_voter: false, ..survey("huu") }), Ok(TurnSource::Unneeded));
}

#[test]
fn a_member_that_was_needed_outlasts_a_cluster_that_seems_down() {
    let mut wait = StopWait::default();
    assert!(wait.gives_way(&StayReason::ClusterDown, 0));
    assert!(!wait.gives_way(&needs(&["u"]), 1));
    assert!(!wait.gives_way(&StayReason::ClusterDown, DOWN_MS_MIN));
    assert!(wait.gives_way(&StayReason::ClusterDown, DOWN_MS_MIN + 1));
}

#[test]
fn a_rebuild_needs_a_quorum_with_a_healthy_voter() {
    assert_eq!(begin(Purpose::Rebuild, &survey("cc")), Err(StayReason::NoHealthyVoter));
    // Its member list may be stale, so the voter counts.
    assert_eq!(begin(Purpose::Rebuild, &survey("uh")), Ok(TurnSource::Voter(MemberId(2))));
    assert_eq!(conclude(Purpose::Rebuild, &survey("uh"), Turn::Held), Ok(()));
    assert_eq!(conclude(Purpose::Rebuild, &survey("Lh"), Turn::Held), Err(needs(&["L"])));
    assert_eq!(grant(&survey("uh"), Turn::Held), Err(needs(&["u"])));
    assert_eq!(grant(&survey("cc"), Turn::Held), Err(StayReason::NoHealthyVoter));
    assert_eq!(grant(&survey("hc"), Turn::NotHeld), Err(StayReason::TurnTaken));
    assert_eq!(grant(&survey("hc"), Turn::Held), Ok(()));
    assert_eq!(grant(&survey("hh"), Turn::NotHeld), Ok(()));
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Serving,
    Announced(TurnSource),
    Counting(Turn),
    Cleared,
    Gone,
}

struct Leaver {
    purpose: Purpose,
    /// Whether it has found its corruption, or got its signal.
    has_reason: bool,
    stage: Stage,
}

fn survey_for(own: usize, all: &[Leaver]) -> VoterSurvey {
    let voter = |(id, other): (usize, &Leaver)| {
        let mut answer = answer(|report| {
            report.is_leaving = other.stage != Stage::Serving;
            report.is_stopping = other.has_reason && other.purpose == Purpose::Stop;
            report.corruption = "a table".repeat(usize::from(other.has_reason && other.purpose == Purpose::Rebuild));
        });
        answer.is_reachable = other.stage != Stage::Gone;
        let (health, is_stopping) = (answer.health(COMMITTED), answer.is_stopping());
        Voter { id: MemberId(id as u64), name: String::new(), health, is_stopping }
    };
    VoterSurvey { is_voter: true, others: all.iter().enumerate().filter(|(id, _)| *id != own).map(voter).collect() }
}

#[test]
fn members_that_leave_at_once_keep_the_quorum_and_one_gets_to_go() {
    for seed in kuorum_base::seed::range(0..300) {
        let mut random = StdRng::seed_from_u64(seed);
        let count = if random.random() { 3 } else { 5 };
        let purpose = |random: &mut StdRng| if random.random() { Purpose::Stop } else { Purpose::Rebuild };
        let leaver = |_| Leaver { purpose: purpose(&mut random), has_reason: false, stage: Stage::Serving };
        let (mut all, mut holder) = (Vec::from_iter((0..count).map(leaver)), None);
        for _ in 0..500 {
            // The first member stays healthy.
            let own = random.random_range(1..count);
            let (survey, purpose) = (survey_for(own, &all), all[own].purpose);
            // The turn outlasts the attempt of its holder.
            holder.take_if(|id: &mut usize| matches!(all[*id].stage, Stage::Serving | Stage::Gone) && random.random());
            let mut take_turn = || if *holder.get_or_insert(own) == own { Turn::Held } else { Turn::NotHeld };
            all[own].stage = match all[own].stage {
                Stage::Serving if !all[own].has_reason => Stage::Serving,
                Stage::Serving => begin(purpose, &survey).map_or(Stage::Serving, Stage::Announced),
                Stage::Announced(TurnSource::Unneeded) => Stage::Counting(Turn::NotHeld),
                Stage::Announced(TurnSource::Own) => Stage::Counting(take_turn()),
                Stage::Announced(TurnSource::Voter(_)) => {
                    let granted = grant(&survey, Turn::Held).and_then(|()| grant(&survey, take_turn()));
                    granted.map_or(Stage::Serving, |()| Stage::Counting(Turn::Held))
                }
                Stage::Counting(turn) => conclude(purpose, &survey, turn).map_or(Stage::Serving, |()| Stage::Cleared),
                Stage::Cleared | Stage::Gone => Stage::Gone,
            };
            all[own].has_reason |= random.random_ratio(1, 4);
        }
        let staying = all.iter().filter(|member| member.stage != Stage::Gone).count();
        assert!((quorum(count)..count).contains(&staying), "seed {seed}: {staying} of {count} stay");
    }
}
