//! The markers by which a start knows of earlier recoveries.
//!
//! ```text
//! member/force-flag      "used", "used INODE", "spent" or "refused"
//! member/dropped         "serving" or "excluded"
//! member/high-water      {"revision", "generation"}
//! member/restored-from   [CLUSTER, {"branch", "revision", "bump"}]
//! ```

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use kuorum_base::files::pinned;
use kuorum_base::warn;
use kuorum_member::high_water::HighWater;
use kuorum_snapshot::parent::Parent;
use kuorum_state::cluster::ClusterId;

use super::{Marker, MemberDir};
use crate::dropped::Dropped;
use crate::error::{FileError, at};
use crate::plan::ForceFlag;

const USED: &str = "used";
const SPENT: &str = "spent";
const REFUSED: &str = "refused";

impl MemberDir {
    /// A corrupt marker counts as a refusal.
    pub(crate) fn force_flag(&self) -> Result<ForceFlag, FileError> {
        let Some(text) = self.read(Marker::ForceFlag)? else { return Ok(ForceFlag::New) };
        Ok(match text.split_whitespace().next() {
            Some(USED) => ForceFlag::Used,
            Some(SPENT) => ForceFlag::Spent,
            Some(_) | None => ForceFlag::Refused,
        })
    }

    pub(crate) fn set_force_flag(&self, flag: ForceFlag) -> Result<(), FileError> {
        match flag {
            ForceFlag::New => self.remove(Marker::ForceFlag),
            ForceFlag::Used => self.write(Marker::ForceFlag, USED),
            ForceFlag::Spent => self.write(Marker::ForceFlag, SPENT),
            ForceFlag::Refused => self.write(Marker::ForceFlag, REFUSED),
        }
    }

    /// Call it when another forced start would drop somebody: a member has joined, or this one is dropped or rebuilt.
    pub(crate) fn spend_force_flag(&self) -> Result<(), FileError> {
        let flag = self.force_flag()?;
        if flag.spent() == flag { Ok(()) } else { self.set_force_flag(flag.spent()) }
    }

    /// Records that the flag was used together with `--notify-clients`.
    pub(crate) fn record_notification(&self) -> Result<(), FileError> {
        self.write(Marker::ForceFlag, self.used_here()?)
    }

    /// Whether that was in this very directory. The original of a copy may have served since.
    pub(crate) fn has_notified_in_place(&self) -> Result<bool, FileError> {
        Ok(self.read(Marker::ForceFlag)? == Some(self.used_here()?))
    }

    fn used_here(&self) -> Result<String, FileError> {
        Ok(format!("{USED} {}", fs::metadata(&self.path).map_err(at(&self.path))?.ino()))
    }

    /// The file that an operator deletes to force this member again.
    pub(crate) fn force_flag_file(&self) -> String {
        let path = pinned::name_of(&self.marker_path(Marker::ForceFlag));
        std::path::absolute(&path).unwrap_or(path).display().to_string()
    }

    pub(crate) fn dropped(&self) -> Result<Option<Dropped>, FileError> {
        Ok(self.read(Marker::Dropped)?.as_deref().map(Dropped::from_record))
    }

    pub(crate) fn record_drop(&self, dropped: Dropped) -> Result<(), FileError> {
        // First, since a flag that was left behind would undo the drop.
        self.spend_force_flag()?;
        self.write(Marker::Dropped, dropped.to_record())
    }

    pub(crate) fn record_restore(&self, cluster: ClusterId, parent: Parent) -> Result<(), FileError> {
        self.write(Marker::RestoredFrom, serde_json::to_vec(&(cluster, parent)).expect("numbers are always JSON"))
    }

    /// `None` also if the marker can't be read, or is one that an older build has left of other data. The backups of
    /// the other members name the parent too.
    pub fn restored_from(&self, cluster: ClusterId) -> Option<Parent> {
        let json = self.read(Marker::RestoredFrom).ok()??;
        let (restored, parent): (ClusterId, Parent) = serde_json::from_str(&json).ok()?;
        (restored == cluster).then_some(parent)
    }

    pub(crate) fn high_water(&self) -> HighWater {
        let read = || match self.read(Marker::HighWater)? {
            Some(json) => anyhow::Ok(serde_json::from_str(&json)?),
            None => Ok(HighWater::default()),
        };
        read().unwrap_or_else(|error| {
            warn!(
                "the revisions of earlier recoveries are unknown; give the next one a --bump-revision that passes them",
                file = self.marker_path(Marker::HighWater),
                error = error.to_string()
            );
            HighWater::default()
        })
    }

    /// A failure is only logged: it must delay no exclusion, and the next poll tells the same again.
    pub(crate) fn raise_high_water(&self, heard: HighWater) {
        if heard == HighWater::default() {
            return;
        }
        let saved = self.high_water();
        let json = serde_json::to_vec(&saved.merge(heard)).expect("numbers are always JSON");
        if heard.is_worth_saving_over(saved)
            && let Err(error) = self.write(Marker::HighWater, json)
        {
            warn!("the revision of a recovery can't be saved", revision = heard.revision, error = error.to_string());
        }
    }
}
