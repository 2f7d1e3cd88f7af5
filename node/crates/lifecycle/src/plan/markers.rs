//! The state of a data directory: its [`Markers`], its [`Content`], and [`classify`], which makes one [`Directory`] of
//! both.
//!
//! A *marker* is a small file in `member` that records one fact for the next start. A start reads the markers once,
//! under the lock, and plans by that copy. [`Markers`] has all on which a plan depends. The others are these:
//!
//! | markers | purpose | read by |
//! |---|---|---|
//! | `following`, `moving`, `moving-wal`, `predecessor` | the steps of a takeover, in its staging directory | [`crate::takeover`], which completes them before the markers are read |
//! | `force-request` | an operator's request, which sets the flags of one start | [`crate::force_request`] |
//! | `index-0`, `last-wal-dir` | refuse a directory that was copied over another, or a wrong `--wal-dir` | the start, before the markers are read |
//! | `current`, `diverged` | which store is in use, and which must be kept | whoever opens or removes a store |
//! | `peers`, `discovered` | where the other members are | whoever polls them |
//! | `index-00`, `restored-from`, `from-etcd`, `forced-out`, `initial-policies`, `given-up` | how the data came about, and what is left to do with it | the running member |

use kuorum_member::high_water::HighWater;
use kuorum_member::history::History;
use kuorum_raft::consensus::effects::LogConflict;
use kuorum_state::cluster::{Member, MemberIdentity};

use super::{Directory, ForceFlag, Forcing, OwnData};
use crate::dropped::Dropped;

/// What earlier processes have recorded in a data directory. Each field names its file.
#[derive(Clone, Debug, Default)]
pub struct Markers {
    // The steps that were begun and not finished.
    /// `founding`: with `--auto-join`, the member has seen all initial members without data, and has not served since.
    pub has_agreed: bool,
    /// `restoring`: the store and the WAL are those of an unfinished restore, and are unusable.
    pub is_restoring: bool,
    /// `rebuilding`.
    pub rebuilding: Rebuilding,
    /// `forcing`: the decision of a forced start that has begun to change the store and the WAL.
    pub forcing: Forcing,

    // The findings for which a process has stopped serving.
    /// `damaged`: why the data is corrupt.
    pub corruption: Option<String>,
    /// `second-cluster`: why the data is that of a second cluster.
    pub second_cluster: Option<String>,
    /// `conflict`: how the Raft log contradicts a leader's.
    pub conflict: Option<LogConflict>,
    /// `dropped`: a forced start elsewhere has dropped this member.
    pub dropped: Option<Dropped>,

    // The earlier recoveries.
    /// `force-flag`: what became of `--force-new-cluster` since the last start without it.
    pub force_flag: ForceFlag,
    /// `force-flag`: `--notify-clients` has acted in this very directory, and not in one that it was copied from.
    pub has_notified_in_place: bool,
    /// `high-water`: the highest revision and generation that any recovery is known to have reached.
    pub high_water: HighWater,
    /// `standby`: the member has been a standby that had caught up.
    pub was_standby: bool,
    /// `failed-over`: the members that this one dropped when it was a standby.
    pub failed_over_from: Vec<Member>,
    /// `history`: the last saved history, by which a member with corrupt data recognizes its cluster.
    pub last_history: Option<History>,
}

/// How far a rebuild has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Rebuilding {
    #[default]
    No,
    /// The other members may have removed this one. Its data is unchanged.
    Requested,
    /// They have added it under this id. Its data may be partly set aside.
    Added(MemberIdentity),
}

/// What a start has found in the store and the WAL.
#[derive(Clone, Debug)]
pub enum Content {
    /// They were not opened, because the markers [forbid](Markers::forbid_opening) that.
    Unopened,
    /// There is neither a store nor a WAL, apart from the files of an unfinished restore.
    Nothing,
    Data {
        own: OwnData,
        /// Whether the data says that this member was removed.
        is_removed: bool,
        /// Whether the data is that of a member at other peer URLs.
        has_moved: bool,
    },
    Corrupt {
        finding: String,
    },
    /// The disk has returned a read error, in this many attempts in a row.
    Unreadable {
        finding: String,
        attempts: u32,
    },
}

/// The flags on which the state of a directory depends.
#[derive(Clone, Copy, Debug)]
pub struct OpeningFlags {
    /// Whether `--force-new-cluster` is set, and is not [ignored](ForceFlag::is_ignored) as a leftover.
    pub is_forced: bool,
    /// Whether `--restore-from` is set.
    pub restores: bool,
}

impl Markers {
    /// Sets the state of a forced start. A spent flag that has begun to act again counts as new, because a start that
    /// ignored it could not finish.
    pub fn set_forcing(&mut self, forcing: Forcing) {
        self.forcing = forcing;
        if self.is_spent_flag_acting() {
            self.force_flag = ForceFlag::New;
        }
    }

    fn is_spent_flag_acting(&self) -> bool {
        let has_acted = matches!(&self.forcing, Forcing::Decided(intent) if intent.is_flag_spent);
        has_acted && self.force_flag == ForceFlag::Spent
    }

    /// Returns whether the markers alone decide the state, so that the store and the WAL must stay closed.
    pub fn forbid_opening(&self, flags: OpeningFlags) -> bool {
        self.overriding_state(flags).is_some()
    }

    /// Returns the state that holds whatever the store and the WAL contain, if the markers record one.
    fn overriding_state(&self, flags: OpeningFlags) -> Option<Directory> {
        // With --force-new-cluster no other member has the data, so it is opened in spite of any marker.
        if flags.is_forced {
            return None;
        }

        if let Rebuilding::Added(identity) = self.rebuilding {
            return Some(Directory::Replaced(identity));
        }
        if let Some(finding) = &self.corruption {
            return Some(Directory::Corrupt { finding: finding.clone(), history: self.last_history.clone() });
        }
        let finding = self.second_cluster.clone()?;
        Some(Directory::SecondCluster { finding })
    }

    /// Asserts what holds for the markers of any directory. An operator can leave any files there, so these are the
    /// promises of the code that reads them, and not promises about the files.
    fn assert_invariants(&self, flags: OpeningFlags, content: &Content) {
        assert!(
            !self.has_notified_in_place || self.force_flag == ForceFlag::Used,
            "clients were notified by a force flag that is {:?}",
            self.force_flag
        );
        assert!(
            !flags.is_forced || !self.force_flag.is_ignored(None),
            "a force flag that is {:?} overrides the markers",
            self.force_flag
        );
        assert!(!self.is_spent_flag_acting(), "the flag of an interrupted forced start would be ignored");
        assert!(
            !self.is_restoring || !matches!(content, Content::Data { .. }),
            "the files of an unfinished restore were opened"
        );
        assert_eq!(
            self.forbid_opening(flags),
            matches!(content, Content::Unopened),
            "the data is opened unless the markers forbid that: {self:?}"
        );
    }
}

/// Returns the state of a data directory. Where several states apply, the first of these counts:
///
/// 1. A rebuild has its new id, the data is marked as corrupt, or it is that of a second cluster.
/// 2. There is no data, or it can't be opened.
/// 3. The member was removed.
/// 4. A forced start was interrupted.
/// 5. Another member's forced start has excluded this one.
/// 6. The Raft log conflicts with a leader's.
pub fn classify(markers: &Markers, flags: OpeningFlags, content: Content) -> Directory {
    markers.assert_invariants(flags, &content);

    let history = markers.last_history.clone();
    let (own, has_moved) = match content {
        Content::Unopened => return markers.overriding_state(flags).expect("the markers forbid opening the data"),
        // With a source in the flags, the restore begins anew.
        Content::Nothing if markers.is_restoring && !flags.restores => return Directory::RestoreInterrupted,
        Content::Nothing => return Directory::Empty { has_agreed: markers.has_agreed },
        Content::Corrupt { finding } => return Directory::Corrupt { finding, history },
        Content::Unreadable { finding, attempts } => return Directory::Unreadable { finding, history, attempts },
        Content::Data { own, is_removed: true, .. } => return Directory::Removed(own),
        Content::Data { own, is_removed: false, has_moved } => (own, has_moved),
    };

    if markers.forcing.has_begun() {
        return Directory::ForceInterrupted(own);
    }
    if markers.dropped == Some(Dropped::Excluded) {
        return Directory::Dropped(own);
    }
    if let Some(conflict) = markers.conflict {
        return Directory::InConflict(own, conflict);
    }
    if has_moved { Directory::Moved(own) } else { Directory::Intact(own) }
}

#[cfg(test)]
mod tests {
    use kuorum_state::cluster::{ClusterId, MemberId};

    use super::*;

    const PLAIN: OpeningFlags = OpeningFlags { is_forced: false, restores: false };
    const IDENTITY: MemberIdentity = MemberIdentity { cluster_id: ClusterId(7), member_id: MemberId(8) };

    fn own() -> OwnData {
        OwnData { member: MemberId(1), history: History::new(ClusterId(7)), standbys: Vec::new() }
    }

    /// Classifies a directory with intact data, which is opened if the markers allow it.
    fn state(markers: &Markers, flags: OpeningFlags) -> Directory {
        let data = Content::Data { own: own(), is_removed: false, has_moved: false };
        classify(markers, flags, if markers.forbid_opening(flags) { Content::Unopened } else { data })
    }

    #[test]
    fn each_marker_outranks_the_later_ones_and_a_forced_start_opens_the_data_anyway() {
        let finding = || "a finding".to_owned();
        let mut markers = Markers {
            rebuilding: Rebuilding::Added(IDENTITY),
            corruption: Some(finding()),
            second_cluster: Some(finding()),
            forcing: Forcing::Undecided,
            dropped: Some(Dropped::Excluded),
            conflict: Some(LogConflict::LostEntries),
            ..Markers::default()
        };
        assert_eq!(state(&markers, OpeningFlags { is_forced: true, ..PLAIN }), Directory::ForceInterrupted(own()));

        assert_eq!(state(&markers, PLAIN), Directory::Replaced(IDENTITY));
        markers.rebuilding = Rebuilding::Requested;
        assert_eq!(state(&markers, PLAIN), Directory::Corrupt { finding: finding(), history: None });
        markers.corruption = None;
        assert_eq!(state(&markers, PLAIN), Directory::SecondCluster { finding: finding() });
        markers.second_cluster = None;
        assert_eq!(state(&markers, PLAIN), Directory::ForceInterrupted(own()));
        markers.forcing = Forcing::No;
        assert_eq!(state(&markers, PLAIN), Directory::Dropped(own()));
        markers.dropped = Some(Dropped::Serving);
        assert_eq!(state(&markers, PLAIN), Directory::InConflict(own(), LogConflict::LostEntries));
        markers.conflict = None;
        assert_eq!(state(&markers, PLAIN), Directory::Intact(own()));
    }

    #[test]
    fn an_interrupted_restore_counts_as_empty_only_if_the_flags_name_a_source() {
        let markers = Markers { is_restoring: true, has_agreed: true, ..Markers::default() };
        assert_eq!(classify(&markers, PLAIN, Content::Nothing), Directory::RestoreInterrupted);

        let with_source = OpeningFlags { restores: true, ..PLAIN };
        assert_eq!(classify(&markers, with_source, Content::Nothing), Directory::Empty { has_agreed: true });
    }
}
