//! Reads the markers of a data directory into [`Markers`].

use kuorum_base::warn;
use kuorum_state::cluster::Member;

use super::{Marker, MemberDir, known_peers};
use crate::error::FileError;
use crate::plan::{Forcing, Markers, Rebuilding};

impl MemberDir {
    /// Reads all markers on which the plan of a start depends. The caller holds the lock. The only change is that the
    /// record of a finished rebuild is removed.
    ///
    /// # Errors
    /// If a marker can't be read that may keep the member from serving.
    pub(crate) fn markers(&self) -> Result<Markers, FileError> {
        let rebuilding = match self.unfinished_rebuild()? {
            Some(identity) => Rebuilding::Added(identity),
            None if self.has(Marker::Rebuilding) => Rebuilding::Requested,
            None => Rebuilding::No,
        };
        let corruption = self.read(Marker::Corrupt)?;
        let (force_flag, has_notified_in_place) = self.force_flag_and_notification()?;

        let mut markers = Markers {
            has_agreed: self.has(Marker::Agreement),
            is_restoring: self.has(Marker::Restoring),
            rebuilding,
            forcing: Forcing::No,
            corruption: corruption
                .map(|text| format!("{}: {}", self.marker_path(Marker::Corrupt).display(), text.trim())),
            second_cluster: self.second_cluster_finding()?,
            conflict: self.conflict()?,
            dropped: self.dropped()?,
            force_flag,
            has_notified_in_place,
            high_water: self.high_water(),
            was_standby: self.has(Marker::Standby),
            failed_over_from: self.failed_over_from(),
            last_history: known_peers::last_history(self),
        };
        markers.set_forcing(self.forcing()?);
        Ok(markers)
    }

    /// Reads the markers that matter to a member whose directory is corrupt or unreadable. One that can't be read counts
    /// as missing.
    pub(crate) fn markers_despite_errors(&self) -> Markers {
        Markers { high_water: self.high_water(), last_history: known_peers::last_history(self), ..Markers::default() }
    }

    /// Returns the finding of an earlier process that this directory holds a second cluster, or `None` if there is no such
    /// finding.
    fn second_cluster_finding(&self) -> Result<Option<String>, FileError> {
        let Some(text) = self.read(Marker::SecondCluster)? else { return Ok(None) };
        let finding = match text.trim_end().split_once('\n') {
            Some((_peer_urls, finding)) => finding,
            // A corrupt marker still counts.
            None => "this member has lost its data",
        };
        Ok(Some(finding.to_owned()))
    }

    /// Returns the members that this one dropped when it was a standby. They are needed only for advice, so an unreadable
    /// record is logged and counts as empty.
    pub(crate) fn failed_over_from(&self) -> Vec<Member> {
        match self.read_json(Marker::FailedOver) {
            Ok(members) => members.unwrap_or_default(),
            Err(error) => {
                warn!(
                    "the record of the failover can't be read, so `kuorum status` can't print the steps back to the \
                     first site; see \"Come back\" in the manual",
                    file = self.marker_path(Marker::FailedOver),
                    error = error.to_string()
                );
                Vec::new()
            }
        }
    }
}
