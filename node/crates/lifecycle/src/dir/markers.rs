//! Reads the markers of a data directory into [`Markers`].

use super::{Marker, MemberDir, known_peers};
use crate::error::FileError;
use crate::plan::{Forcing, Markers, Rebuilding};
use crate::{force, second_cluster};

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
            second_cluster: second_cluster::finding(self)?,
            conflict: self.conflict()?,
            dropped: self.dropped()?,
            force_flag,
            has_notified_in_place,
            high_water: self.high_water(),
            was_standby: self.has(Marker::Standby),
            failed_over_from: force::failed_over_from(self),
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
}
