//! Simulates three members that upload a tail while one of them fails. Each tick adds one Raft entry.

use kuorum_policy::backup_id::BackupKind;
use kuorum_store::mvcc::revision::Revision;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;
use crate::history::segments::Segments;
use crate::history::segments::tests::segment;
use crate::target::ListedObject;

const TICK_MS: u64 = 50;
const ROUND_TICKS: u64 = 20;
const FAULT_TICK: u64 = 300;
const TICKS: u64 = 1_200;
const ANCHOR: Anchor = Anchor {
    branch: 1,
    settings: 0,
    catalog: 0,
    has_other_keys: false,
    newest: BackupId { taken_ms: 0, revision: Revision(1), kind: BackupKind::Full },
    end: LogPoint { index: 0, checksum: None },
    has_hole: false,
    is_crowded: false,
};

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Fault {
    None,
    Dies,
    /// Its uploads never end.
    Hangs,
    /// Its uploads are stored, and are reported as failed.
    LosesResponses,
    /// It applies entries at half the rate.
    Lags,
    /// It gets no entries, and nobody hears it. It still reaches the target.
    IsCutOff,
}

struct Upload {
    order: SegmentOrder,
    through: u64,
    done_tick: u64,
}

struct Member {
    turn: Turn,
    fault: Fault,
    collected: u64,
    upload: Option<Upload>,
    /// The tick of each round in which it asks the others.
    phase: u64,
}

impl Member {
    fn is_heard(&self) -> bool {
        !matches!(self.fault, Fault::Dies | Fault::IsCutOff)
    }

    fn upload(&mut self, tick: u64, random: &mut StdRng, target: &mut Vec<ListedObject>) {
        let has_ended = |upload: &mut Upload| upload.done_tick <= tick && self.fault != Fault::Hangs;
        if let Some(Upload { order, through, .. }) = self.upload.take_if(has_ended) {
            target.push(segment(order.after.index, through));
            let outcome = match self.fault {
                Fault::LosesResponses => SegmentOutcome::Failed { retry_ms: 0 },
                _ => SegmentOutcome::Uploaded { end: LogPoint { index: through, checksum: None }, is_cut: false },
            };
            self.turn.record(order, outcome, tick * TICK_MS);
        }
        let unsaved = self.collected.saturating_sub(self.turn.restorable_index());
        if self.upload.is_none() && unsaved > 0 {
            let through = self.collected;
            let done_tick = tick + random.random_range(1..=10);
            self.upload =
                self.turn.order(unsaved * TICK_MS, tick * TICK_MS).map(|order| Upload { order, through, done_tick });
        }
    }
}

/// The greatest age of a write that a restore would lack, and the number of tail segments.
fn simulate(seed: u64, interval_ms: u64, fault: Fault) -> (u64, u64) {
    let random = &mut StdRng::seed_from_u64(seed);
    let mut members = [1, 2, 3].map(|id| {
        let mut turn = Turn::new(id, interval_ms);
        turn.set_anchor(Some(ANCHOR));
        Member { turn, fault: Fault::None, collected: 0, upload: None, phase: random.random_range(0..ROUND_TICKS) }
    });
    let leader = random.random_range(1..=3);
    let fault_tick = FAULT_TICK + random.random_range(0..100);
    let mut target = Vec::new();
    let mut restorable = 0;
    let mut age_ms = 0;
    for tick in 1..TICKS {
        if tick == fault_tick {
            members.iter_mut().max_by_key(|member| member.turn.claims().unwrap().own).unwrap().fault = fault;
        }
        let heard = members.iter().filter(|member| member.is_heard());
        let answers: Vec<TailProgress> = heard.filter_map(|member| member.turn.report(member.collected)).collect();
        let count = target.len();
        for member in members.iter_mut().filter(|member| member.fault != Fault::Dies) {
            member.collected += u64::from(member.is_heard() && (member.fault != Fault::Lags || tick % 2 == 0));
            if tick % ROUND_TICKS == member.phase {
                let answers = if member.is_heard() { &answers[..] } else { &[] };
                member.turn.hear(answers, leader, member.collected, tick * TICK_MS);
            }
            member.upload(tick, random, &mut target);
        }
        if target.len() > count {
            let segments = Segments::of(&target);
            let tail = segments.after(1, ANCHOR.end);
            assert_eq!(tail.stranded, None, "seed {seed}, {fault:?}: a hole");
            restorable = tail.end.index;
        }
        let claimed = members.iter().map(|member| member.turn.restorable_index()).max().unwrap();
        assert!(claimed <= restorable, "seed {seed}, {fault:?}: {claimed} is not in the target");
        age_ms = age_ms.max((tick - restorable) * TICK_MS);
    }
    (age_ms, target.len() as u64)
}

#[test]
#[ignore = "slow"]
fn one_member_uploads_and_another_takes_over_within_seconds() {
    let faults = [Fault::None, Fault::Dies, Fault::Hangs, Fault::LosesResponses, Fault::Lags, Fault::IsCutOff];
    for seed in 0..24 {
        for fault in faults {
            let interval_ms = if seed % 4 == 0 { 600 } else { 2_000 };
            let (age_ms, segments) = simulate(seed, interval_ms, fault);
            let age_ms_max = if fault == Fault::None { interval_ms + 1_000 } else { 10_000 };
            assert!(age_ms <= age_ms_max, "seed {seed}, {fault:?}: a write waited for {age_ms} ms");
            assert!(segments <= TICKS * TICK_MS / interval_ms + 8, "seed {seed}, {fault:?}: {segments} tail segments");
        }
    }
}

#[test]
fn the_progress_of_another_tail_does_not_count() {
    let mut turn = Turn::new(1, 2_000);
    turn.set_anchor(Some(ANCHOR));
    let other = TailProgress { member_id: 2, saved_index: 9, term: 5, ..turn.report(9).unwrap() };
    turn.hear(&[TailProgress { catalog: 7, ..other }, TailProgress { history: 7, ..other }], 1, 9, 0);
    assert_eq!(turn.order(0, 0).map(|order| order.after.index), Some(0));
    turn.hear(&[other], 1, 9, 0);
    assert_eq!(turn.restorable_index(), 9);
    turn.set_anchor(Some(Anchor { has_hole: true, ..ANCHOR }));
    assert_eq!(turn.restorable_index(), 0);
    turn.set_anchor(Some(Anchor { settings: 1, ..ANCHOR }));
    assert_eq!(turn.restorable_index(), 0);
}

#[test]
fn the_tail_in_a_copy_of_the_target_continues_where_the_copy_ends() {
    let point = |index| LogPoint { index, checksum: None };
    let mut in_original = Turn::new(1, 2_000);
    in_original.set_anchor(Some(Anchor { settings: 1, end: point(9), ..ANCHOR }));
    let mut in_copy = Turn::new(2, 2_000);
    in_copy.set_anchor(Some(Anchor { settings: 2, end: point(5), ..ANCHOR }));

    in_copy.hear(&[in_original.report(12).unwrap()], 3, 12, 0);
    assert_eq!(in_copy.restorable_index(), 5);
    assert_eq!(in_copy.order(0, 0).map(|order| order.after), Some(point(5)));
}
