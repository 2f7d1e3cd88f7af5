//! Decides what a forced start does to the data, before it changes any.
//!
//! The decision is recorded in the marker `forcing`. A retry after a crash finds a member list without the other
//! members, and perhaps a raised revision, so it can't make the same decision again. It executes the record, and departs
//! from it only upwards: if its flags ask for more, or if it has learned of a higher revision.
//!
//! A *bump* raises the revision above every revision that a client may have seen, so that clients notice the recovery.

use kuorum_base::failpoint::{Failpoint, is_enabled};
use kuorum_config::NOTIFY_BUMP;
use kuorum_member::high_water::HighWater;
use kuorum_member::history::{ForcedStart, History};
use kuorum_snapshot::bump;
use kuorum_state::cluster::{Member, MemberId};
use serde::{Deserialize, Serialize};

use super::{Directory, ForceFlag, ForcedRole, Markers, Peer, PeerAnswer};

/// Whether a forced start has begun to change the store and the WAL.
#[derive(Clone, Debug, Default)]
pub enum Forcing {
    #[default]
    No,
    /// It has, and no decision is on record: an older build has recorded none, or the record is outdated.
    Undecided,
    /// It has, and the record of its decision is corrupt.
    Corrupt,
    Decided(ForceIntent),
}

impl Forcing {
    pub fn has_begun(&self) -> bool {
        !matches!(self, Self::No)
    }

    /// Returns the decision of the interrupted start, if it is on record.
    pub fn intent(&self) -> Option<&ForceIntent> {
        match self {
            Self::Decided(_) if is_enabled(Failpoint::ForceDecidedAgain) => None,
            Self::Decided(intent) => Some(intent),
            Self::No | Self::Undecided | Self::Corrupt => None,
        }
    }

    /// Returns whether a retry could begin without a bump that the interrupted start had decided on. `asks_for_bump` says
    /// whether the flags of the retry ask for one.
    pub fn may_lose_bump(&self, asks_for_bump: bool) -> bool {
        matches!(self, Self::Corrupt) && !asks_for_bump
    }
}

/// What a forced start has found, and what its flags ask for.
pub struct ForceFacts<'a> {
    pub directory: &'a Directory,
    pub role: ForcedRole,
    /// The other members that are standbys.
    pub standbys: &'a [Member],
    /// The highest revision that the member's data can reach by applying its WAL.
    pub revision: i64,
    /// Whether the member is to get other peer URLs.
    pub has_moved: bool,
    /// The highest revision that a peer reports.
    pub reported_revision: i64,
    /// Whether `--notify-clients` is set.
    pub notifies_clients: bool,
    pub bump: BumpRequest,
}

/// How the flags choose the bump.
#[derive(Clone, Copy)]
pub enum BumpRequest {
    By(u64),
    /// It passes every recovery that is known or likely. The backup target shows this revision.
    Automatic {
        highest_backed_up: i64,
    },
}

/// The decision of a forced start, with the facts that its own changes destroy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ForceIntent {
    pub role: ForcedRole,
    /// The standbys that it drops. A retry polls them, since one may have become the cluster meanwhile.
    pub standbys: Vec<Member>,
    /// Whether the flag had acted before, and acts again for one of two voters.
    pub is_flag_spent: bool,
    /// Whether the same flags have bumped this very directory before, and were left behind.
    is_repetition: bool,
    /// Whether another member may have been forced, and have bumped its revision, without this one knowing how far.
    may_have_rival: bool,
    /// [`ForceFacts::revision`] before the first change.
    pub revision: i64,
    /// Above 0, the revision is raised by this much, and all earlier ones are marked as compacted.
    pub bump: u64,
    /// The revision to which the bump is added. It is recorded once the WAL has been applied, and before the bump.
    pub revision_before_bump: Option<i64>,
    pub notifies_clients: bool,
    /// True if the start only repeats the flag on a lone member, whose backups then continue.
    pub keeps_history: bool,
}

impl ForceIntent {
    /// Decides what a forced start does. Returns `None` if an earlier start with the same flags has done all of it.
    pub fn decide(markers: &Markers, facts: &ForceFacts<'_>) -> Option<Self> {
        let mut intent = match markers.forcing.intent() {
            Some(recorded) => Self { role: facts.role, ..recorded.clone() },
            None => Self::of_unchanged_data(markers, facts),
        };

        let requested_bump = match facts.bump {
            BumpRequest::By(revisions) => revisions,
            BumpRequest::Automatic { highest_backed_up } => {
                // An attempt that got far has saved its own bump as the high water.
                let saved = markers.high_water.revision;
                let is_own = intent.notifies_clients && intent.bumped_revision() == Some(saved);
                let elsewhere = facts.reported_revision.max(highest_backed_up);
                intent.automatic_bump(if is_own { elsewhere } else { elsewhere.max(saved) })
            }
        };
        intent.bump = intent.bump.max(requested_bump);
        intent.notifies_clients |= facts.notifies_clients;

        let changes_data = intent.bump > 0 || facts.has_moved;
        if intent.is_repetition && !changes_data && !markers.forcing.has_begun() {
            return None;
        }
        intent.keeps_history &= !changes_data;
        Some(intent)
    }

    /// Returns the intent of a start without a record, before its bump is chosen.
    fn of_unchanged_data(markers: &Markers, facts: &ForceFacts<'_>) -> Self {
        let has_opened_intact = matches!(facts.directory, Directory::Intact(_) | Directory::Moved(_));
        let is_intact = has_opened_intact && markers.corruption.is_none();
        let is_alone = matches!(facts.role, ForcedRole::Alone | ForcedRole::Copy);

        let may_standby_have_taken_over = !facts.standbys.is_empty() && facts.role != ForcedRole::Standby;
        // An attempt without a record may have removed a standby from the member list.
        let may_have_had_standby = matches!(markers.forcing, Forcing::Undecided | Forcing::Corrupt);

        Self {
            role: facts.role,
            standbys: facts.standbys.to_vec(),
            is_flag_spent: markers.force_flag == ForceFlag::Spent,
            is_repetition: facts.notifies_clients && markers.has_notified_in_place && is_intact && is_alone,
            may_have_rival: markers.dropped.is_some() || may_standby_have_taken_over || may_have_had_standby,
            revision: facts.revision,
            bump: 0,
            revision_before_bump: None,
            notifies_clients: false,
            keeps_history: markers.force_flag == ForceFlag::Used && facts.role == ForcedRole::Alone && is_intact,
        }
    }

    /// Returns the bump of `--notify-clients`. It is 0 if an earlier start with the same flags has added enough.
    fn automatic_bump(&self, highest_known: i64) -> u64 {
        // Another bump would only discard the history, and end all watches.
        if self.is_repetition && highest_known <= self.revision {
            return 0;
        }

        let mut highest = highest_known.max(self.revision);
        if self.may_have_rival {
            highest = highest.max(self.revision.saturating_add_unsigned(NOTIFY_BUMP));
        }
        NOTIFY_BUMP.saturating_add(bump::extra(self.revision, highest))
    }

    /// Returns the revision after the bump, once that is known.
    fn bumped_revision(&self) -> Option<i64> {
        Some(self.revision_before_bump?.saturating_add_unsigned(self.bump))
    }

    /// Returns whether data at this revision can be what the start has left. Otherwise the member has taken writes since,
    /// and the record is from a careless copy.
    pub fn can_have_reached(&self, revision: i64) -> bool {
        revision <= self.revision || self.bumped_revision().is_some_and(|bumped| revision <= bumped)
    }

    /// Returns what `history` records as its last forced start, once `member` is forced.
    ///
    /// A member that is alone drops nobody, so it keeps the earlier record, which may be `None`. So does one whose flag is
    /// spent: that flag may be a leftover, which must neither end a failover nor undo one. Any other gets a generation
    /// above all that are `known`, and at least the current time.
    pub fn forced_start(
        &self,
        member: MemberId,
        history: &History,
        known: HighWater,
        unix_ms: u64,
    ) -> Option<ForcedStart> {
        if self.role == ForcedRole::Alone || self.is_flag_spent {
            return history.last_force;
        }

        let highest_generation = known.generation.max(history.generation());
        let generation = highest_generation.saturating_add(1).max(unix_ms);
        Some(ForcedStart { generation, survivor: member, fences: self.role.fences() })
    }
}

/// Returns the highest revision, and the highest generation of a forced start, that any of the peers has reported.
pub fn high_water_of(peers: &[Peer]) -> HighWater {
    let mut highest = HighWater::default();
    for peer in peers {
        let reported = match &peer.answer {
            PeerAnswer::Member(cluster) => {
                HighWater { revision: cluster.revision.unwrap_or(0), generation: cluster.history.generation() }
            }
            PeerAnswer::Holding(_, reported) => *reported,
            PeerAnswer::Silent(_) | PeerAnswer::Waiting { .. } => continue,
        };
        highest = highest.merge(reported);
    }
    highest
}

#[cfg(test)]
mod tests {
    use kuorum_state::cluster::ClusterId;

    use super::*;
    use crate::dropped::Dropped;
    use crate::plan::{OwnData, Seat};

    const STEP: i64 = NOTIFY_BUMP.cast_signed();

    /// A voter at revision 50, which is forced with `--notify-clients`.
    #[derive(Clone)]
    struct Case {
        markers: Markers,
        seat: Seat,
        standbys: Vec<Member>,
        revision: i64,
        reported_revision: i64,
        bump: BumpRequest,
    }

    impl Case {
        fn new() -> Self {
            Self {
                markers: Markers::default(),
                seat: Seat { is_copy: false, is_standby: false, has_others: true },
                standbys: Vec::new(),
                revision: 50,
                reported_revision: 70,
                bump: BumpRequest::Automatic { highest_backed_up: 0 },
            }
        }

        fn with_standby() -> Self {
            Self { standbys: vec![Member::unstarted(MemberId(9), Vec::new(), true)], ..Self::new() }
        }

        fn with_leftover_flags() -> Self {
            let mut case = Self { reported_revision: 0, ..Self::new() };
            case.seat.has_others = false;
            case.markers.force_flag = ForceFlag::Used;
            case.markers.has_notified_in_place = true;
            case
        }

        fn decide(&self) -> Option<ForceIntent> {
            let own = OwnData { member: MemberId(1), history: History::new(ClusterId(7)), standbys: Vec::new() };
            let has_begun = self.markers.forcing.has_begun();
            let facts = ForceFacts {
                directory: &if has_begun { Directory::ForceInterrupted(own) } else { Directory::Intact(own) },
                role: ForcedRole::of(self.seat, &self.markers),
                standbys: &self.standbys,
                revision: self.revision,
                has_moved: false,
                reported_revision: self.reported_revision,
                notifies_clients: matches!(self.bump, BumpRequest::Automatic { .. }),
                bump: self.bump,
            };
            ForceIntent::decide(&self.markers, &facts)
        }

        fn steps(&self) -> u64 {
            self.decide().map_or(0, |intent| intent.bump / NOTIFY_BUMP)
        }

        /// Returns what a retry finds after all changes but the last one, and the intent that is on record then.
        fn interrupted(&self) -> (Self, ForceIntent) {
            let intent = ForceIntent { revision_before_bump: Some(self.revision), ..self.decide().unwrap() };
            let revision = intent.bumped_revision().unwrap();

            let mut markers = Markers { force_flag: ForceFlag::Used, ..Markers::default() };
            markers.high_water.revision = revision;
            markers.set_forcing(Forcing::Decided(intent.clone()));
            let seat = Seat { is_copy: false, is_standby: false, has_others: false };
            (Self { markers, seat, standbys: Vec::new(), revision, ..*self }, intent)
        }
    }

    #[test]
    fn a_bump_passes_each_recovery_that_is_known_or_likely() {
        let mut standby = Case::with_standby();
        standby.seat.is_standby = true;
        let mut dropped = Case::new();
        dropped.markers.dropped = Some(Dropped::Serving);

        assert_eq!(Case::new().steps(), 1);
        assert_eq!(standby.steps(), 1);
        assert_eq!(Case::with_standby().steps(), 2);
        assert_eq!(dropped.steps(), 2);
        assert_eq!(Case { reported_revision: STEP + 3, ..Case::new() }.steps(), 2);
        assert_eq!(Case { reported_revision: 2 * STEP + 90, ..dropped }.steps(), 3);
        assert_eq!(Case::with_leftover_flags().decide(), None);
        assert_eq!(Case { reported_revision: 70, ..Case::with_leftover_flags() }.steps(), 1);
    }

    #[test]
    fn a_retry_decides_the_same_from_changed_data() {
        let mut excluded = Case::new();
        excluded.markers.dropped = Some(Dropped::Excluded);
        let mut spent = Case::new();
        spent.markers.force_flag = ForceFlag::Spent;
        let by_hand = Case { bump: BumpRequest::By(1_000), ..Case::new() };
        let leftover = Case { bump: BumpRequest::By(0), ..Case::with_leftover_flags() };

        for case in [Case::new(), Case::with_standby(), excluded, spent, by_hand, leftover] {
            let (retry, intent) = case.interrupted();
            assert!(intent.can_have_reached(retry.revision) && !intent.can_have_reached(retry.revision + 1));
            assert_eq!(retry.decide(), Some(intent));
        }
    }

    #[test]
    fn a_retry_departs_from_its_record_only_upwards() {
        let (retry, _) = Case::with_standby().interrupted();
        assert_eq!(Case { bump: BumpRequest::By(0), ..retry.clone() }.steps(), 2);
        assert_eq!(Case { reported_revision: 2 * STEP + 90, ..retry }.steps(), 3);

        let (retry, _) = Case { bump: BumpRequest::By(0), ..Case::with_standby() }.interrupted();
        assert_eq!(Case { bump: Case::new().bump, ..retry }.steps(), 2);
    }

    #[test]
    fn a_retry_without_a_record_reckons_with_a_standby() {
        let mut retry = Case::new();
        retry.seat.has_others = false;
        for forcing in [Forcing::Undecided, Forcing::Corrupt] {
            retry.markers.set_forcing(forcing);
            assert_eq!(retry.steps(), 2);
        }
    }
}
