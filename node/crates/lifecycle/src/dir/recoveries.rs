//! The markers by which a start knows of earlier recoveries.
//!
//! ```text
//! member/force-flag      "used", "used INODE", "spent", "spent void" or "refused"
//! member/forcing         {"intent", "crc32c"}, or empty from an older build
//! member/dropped         "serving" or "excluded"
//! member/high-water      {"revision", "generation"}
//! member/restored-from   [CLUSTER, {"branch", "revision", "bump"}]
//! ```
//!
//! The *force flag* is `--force-new-cluster`. Its marker keeps a flag that was left behind from acting again. The *high
//! water* is the highest revision and generation that any recovery is known to have reached.

use std::fs;
use std::os::unix::fs::MetadataExt as _;

use kuorum_base::files::pinned;
use kuorum_base::warn;
use kuorum_member::high_water::HighWater;
use serde::{Deserialize, Serialize};

use super::{Marker, MemberDir};
use crate::dropped::Dropped;
use crate::error::{FileError, at};
use crate::plan::{ForceFlag, ForceIntent, Forcing};

const USED: &str = "used";
const SPENT: &str = "spent";
/// Older builds read only the first word, and ignore any spent flag.
const VOID: &str = "spent void";
const REFUSED: &str = "refused";

/// The content of [`Marker::Forcing`]. Older builds only check that the file exists.
#[derive(Serialize, Deserialize)]
struct SavedIntent {
    intent: ForceIntent,
    /// A flipped digit could lower the revision.
    crc32c: u32,
}

fn checksum(intent: &ForceIntent) -> u32 {
    crc32c::crc32c(&serde_json::to_vec(intent).expect("ids and texts are always JSON"))
}

impl MemberDir {
    /// Records the decision of a forced start durably. While the record exists, only a forced start serves the data.
    pub(crate) fn record_force(&self, intent: &ForceIntent) -> Result<(), FileError> {
        let saved = SavedIntent { intent: intent.clone(), crc32c: checksum(intent) };
        self.write(Marker::Forcing, serde_json::to_vec(&saved).expect("ids and texts are always JSON"))
    }

    /// Returns what [`Self::record_force`] has recorded.
    pub(super) fn forcing(&self) -> Result<Forcing, FileError> {
        let Some(json) = self.read(Marker::Forcing)? else { return Ok(Forcing::No) };
        // Older builds write an empty file.
        if json.is_empty() {
            return Ok(Forcing::Undecided);
        }

        Ok(match serde_json::from_str::<SavedIntent>(&json) {
            Ok(saved) if saved.crc32c == checksum(&saved.intent) => Forcing::Decided(saved.intent),
            Ok(_) | Err(_) => Forcing::Corrupt,
        })
    }

    /// Returns what earlier starts have done with `--force-new-cluster`. A corrupt marker counts as a refusal.
    pub(crate) fn force_flag(&self) -> Result<ForceFlag, FileError> {
        Ok(self.force_flag_and_notification()?.0)
    }

    /// Returns [`Self::force_flag`], and whether [`Self::record_notification`] ran in this very directory. That is false
    /// in a copy of the directory, since the original may have served since.
    pub(super) fn force_flag_and_notification(&self) -> Result<(ForceFlag, bool), FileError> {
        let Some(text) = self.read(Marker::ForceFlag)? else { return Ok((ForceFlag::New, false)) };
        let flag = match text.split_whitespace().next() {
            Some(USED) => ForceFlag::Used,
            Some(SPENT) if text.trim() == VOID => ForceFlag::Void,
            Some(SPENT) => ForceFlag::Spent,
            Some(_) | None => ForceFlag::Refused,
        };
        Ok((flag, text == self.used_with_inode()?))
    }

    /// Records durably what this start has done with `--force-new-cluster`.
    pub(crate) fn set_force_flag(&self, flag: ForceFlag) -> Result<(), FileError> {
        match flag {
            ForceFlag::New => self.remove(Marker::ForceFlag),
            ForceFlag::Used => self.write(Marker::ForceFlag, USED),
            ForceFlag::Spent => self.write(Marker::ForceFlag, SPENT),
            ForceFlag::Void => self.write(Marker::ForceFlag, VOID),
            ForceFlag::Refused => self.write(Marker::ForceFlag, REFUSED),
        }
    }

    /// Marks a `--force-new-cluster` that was used before as spent. Call it when another forced start would drop a
    /// member: one has joined, or this one is dropped.
    pub(crate) fn spend_force_flag(&self) -> Result<(), FileError> {
        self.change_force_flag(ForceFlag::spent)
    }

    /// Records the result of `change` for the state of `--force-new-cluster`, unless the state stays the same.
    pub(super) fn change_force_flag(&self, change: fn(ForceFlag) -> ForceFlag) -> Result<(), FileError> {
        let flag = self.force_flag()?;
        let changed = change(flag);
        if changed == flag {
            return Ok(());
        }
        self.set_force_flag(changed)
    }

    /// Records that `--force-new-cluster` was used together with `--notify-clients` in this directory.
    pub(crate) fn record_notification(&self) -> Result<(), FileError> {
        self.write(Marker::ForceFlag, self.used_with_inode()?)
    }

    /// Returns the marker text `used INODE`. The inode of `member` distinguishes this directory from a copy of it.
    fn used_with_inode(&self) -> Result<String, FileError> {
        let inode = fs::metadata(&self.path).map_err(at(&self.path))?.ino();
        Ok(format!("{USED} {inode}"))
    }

    /// Returns the absolute path of the file that an operator deletes to force this member again.
    pub(crate) fn force_flag_file(&self) -> String {
        let path = pinned::name_of(&self.marker_path(Marker::ForceFlag));
        std::path::absolute(&path).unwrap_or(path).display().to_string()
    }

    /// Returns what [`Self::record_drop`] has recorded, or `None` if this member was not dropped.
    pub(crate) fn dropped(&self) -> Result<Option<Dropped>, FileError> {
        Ok(self.read(Marker::Dropped)?.as_deref().map(Dropped::from_record))
    }

    /// Records that another member's forced start has dropped this one, and whether this one still serves.
    pub(crate) fn record_drop(&self, dropped: Dropped) -> Result<(), FileError> {
        // First, since a flag that was left behind would undo the drop.
        self.spend_force_flag()?;
        self.write(Marker::Dropped, dropped.to_record())
    }

    /// Returns the saved high water of earlier recoveries. It is zero if none is saved, or the marker can't be read.
    pub(crate) fn high_water(&self) -> HighWater {
        match self.read_json(Marker::HighWater) {
            Ok(saved) => saved.unwrap_or_default(),
            Err(error) => {
                warn!(
                    "the highest revision of earlier recoveries can't be read; at the next recovery, set \
                     --bump-revision high enough to pass every revision that clients have seen",
                    file = self.marker_path(Marker::HighWater),
                    error = error.to_string()
                );
                HighWater::default()
            }
        }
    }

    /// Merges `reported` into the saved high water. A failure is only logged: it must not delay the exclusion of a
    /// dropped member, and the next poll reports the same value again.
    pub(crate) fn raise_high_water(&self, reported: HighWater) {
        if reported == HighWater::default() {
            return;
        }
        let saved = self.high_water();
        if !reported.is_worth_saving_over(saved) {
            return;
        }

        let json = serde_json::to_vec(&saved.merge(reported)).expect("numbers are always JSON");
        if let Err(error) = self.write(Marker::HighWater, json) {
            warn!(
                "the highest revision of a recovery can't be saved in the data directory; check the disk",
                revision = reported.revision,
                error = error.to_string()
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A voter beside a standby, as this release records it.
    const INTENT: &str = r#"{"role":"member","standbys":[],"is_flag_spent":false,"is_repetition":false,
        "may_have_rival":true,"revision":51,"bump":2000000000,"revision_before_bump":51,"notifies_clients":true,
        "keeps_history":false}"#;

    #[test]
    fn the_decision_of_a_forced_start_counts_only_if_its_record_is_intact() {
        let home = tempfile::tempdir().unwrap();
        let dir = MemberDir::within(home.path());
        dir.make().unwrap();
        assert!(!dir.forcing().unwrap().has_begun());

        let intent: ForceIntent = serde_json::from_str(INTENT).unwrap();
        dir.record_force(&intent).unwrap();
        assert_eq!(dir.forcing().unwrap().intent(), Some(&intent));

        let flipped = dir.read(Marker::Forcing).unwrap().unwrap().replace("2000000000", "1000000000");
        for text in [flipped.as_bytes(), &flipped.as_bytes()[..40], &[0; 40], &[0xff; 40]] {
            dir.write(Marker::Forcing, text).unwrap();
            assert!(matches!(dir.forcing().unwrap(), Forcing::Corrupt), "{text:?}");
        }

        dir.write(Marker::Forcing, "").unwrap();
        assert!(matches!(dir.forcing().unwrap(), Forcing::Undecided));
    }
}
