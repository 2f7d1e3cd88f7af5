//! Finds a cluster's own backups in a target: those of any cluster that was founded or restored with the same flags.
//!
//! A founding with the same flags has the same cluster id. A restore has another, so its full backups name a founder.
//! Older builds name none, but their verification markers name a member. A restored member has the id that its flags
//! give it.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use kuorum_config::{ClusterConfig, Url};
use kuorum_snapshot::bump;
use kuorum_state::cluster::{ClusterId, MemberId};

use crate::directory::DirectoryTarget;
pub(crate) use crate::history::origin::lower_half;
use crate::history::{Branch, Branches};
use crate::stream::DownloadReader;
use crate::target::{ListedObject, Target, TargetError};

/// The most branches of older builds whose markers are read.
const MARKERS_MAX: usize = 64;
/// The most of a marker that is read. It has about a hundred bytes.
const MARKER_BYTES_MAX: u64 = 4 << 10;

/// The members that a member's flags would found a cluster with, ordered by name.
#[derive(Clone, Debug)]
pub struct InitialMembers(Vec<MemberId>);

/// The end of a branch of this cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OwnBackups {
    pub revision: i64,
    /// Unix time in milliseconds.
    pub taken_ms: u64,
    /// The id of the branch, which `--restore-cluster` takes.
    pub branch: u64,
}

/// The backups that a target has of the cluster that some flags would found.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupSurvey {
    Nothing,
    /// With their [label](Branches::label).
    Own(OwnBackups, String),
    /// The target can't be listed. A directory that does not exist counts too, since its disk may not be mounted.
    Unreadable(String),
}

/// The backups that a survey looks for.
#[derive(Clone, Copy)]
pub enum Wanted<'a> {
    /// Those of any cluster that was founded or restored with these founders.
    OfInitialMembers(&'a InitialMembers),
    /// Those that show that a restore with this result is a leftover of an earlier one. `snapshot_revision` is that of
    /// its source, unless it restores backups. The id and the revision are those without [extra revisions](bump).
    AfterRestore {
        initial_members: &'a InitialMembers,
        cluster: ClusterId,
        revision: i64,
        snapshot_revision: Option<i64>,
    },
}

/// Surveys the directory of `--backup-dir`. Blocks, and needs no running member.
pub fn survey_dir(dir: &Path, wanted: Wanted<'_>) -> BackupSurvey {
    match DirectoryTarget::for_reading(dir) {
        Ok(mut target) => survey(&mut target, wanted),
        Err(error) => BackupSurvey::Unreadable(error.to_string()),
    }
}

/// Lists a directory of backups. Blocks.
pub fn list_dir(dir: &Path) -> Result<Vec<ListedObject>, TargetError> {
    DirectoryTarget::for_reading(dir)?.list()
}

/// Surveys any target. Blocks, and needs no running member.
pub fn survey(target: &mut dyn Target, wanted: Wanted<'_>) -> BackupSurvey {
    let branches = match target.list() {
        Ok(objects) => Branches::of(&objects, None),
        Err(error) => return BackupSurvey::Unreadable(error.to_string()),
    };
    let own = match wanted {
        Wanted::OfInitialMembers(initial_members) => {
            Verifiers::default().own(target, initial_members, branches.iter().collect())
        }
        Wanted::AfterRestore { initial_members, cluster, revision, snapshot_revision } => {
            // The snapshot may have been saved again since, or other flags have changed. A cluster that was founded has
            // had no restore, so this one is what the operator asks for.
            let last = branches
                .iter()
                .filter(|branch| initial_members.are_named_by(branch))
                .max_by_key(|branch| branch.newest.taken_ms);
            let is_past_snapshot = |branch: &&Branch| {
                branch.is_restored() && snapshot_revision.is_some_and(|revision| branch.newest.revision > revision)
            };
            let is_past_twin = |branch: &&Branch| {
                let extra = bump::extra_of(ClusterId(branch.cluster), cluster);
                extra.is_some_and(|extra| branch.newest.revision > revision.saturating_add_unsigned(extra))
            };
            branches.iter().filter(is_past_twin).chain(last.filter(is_past_snapshot)).collect()
        }
    };
    branches
        .likeliest(own)
        .map_or(BackupSurvey::Nothing, |branch| BackupSurvey::Own(OwnBackups::of(branch), branches.label(branch.id)))
}

impl From<Vec<MemberId>> for InitialMembers {
    fn from(ids: Vec<MemberId>) -> Self {
        Self(ids)
    }
}

impl InitialMembers {
    pub fn of(flags: &ClusterConfig) -> Self {
        let id = |urls: &Vec<Url>| {
            let texts: Vec<String> = urls.iter().map(|url| url.text().to_owned()).collect();
            MemberId::at_bootstrap(&texts, &flags.token)
        };
        Self(flags.initial.values().map(id).collect())
    }

    pub(crate) fn cluster(&self) -> ClusterId {
        ClusterId::of(&self.0)
    }

    /// The founder that full backups name. The first one stays when a StatefulSet is scaled.
    pub(crate) fn first(&self) -> u32 {
        self.0.first().map_or(0, |id| lower_half(id.0))
    }

    pub(crate) fn are_named_by(&self, branch: &Branch) -> bool {
        branch.cluster == self.cluster().0 || self.0.iter().any(|id| branch.initial_members.contains(&lower_half(id.0)))
    }
}

impl OwnBackups {
    pub(crate) fn of(branch: &Branch) -> Self {
        Self { revision: branch.newest.revision, taken_ms: branch.newest.taken_ms, branch: branch.id }
    }
}

/// The member that has verified each branch of an older build. A plugin's downloads cost money, so each marker is read
/// once.
#[derive(Default)]
pub(crate) struct Verifiers(BTreeMap<u64, Option<MemberId>>);

impl Verifiers {
    /// Keeps the branches of clusters that were founded or restored with these founders.
    pub(crate) fn own<'a>(
        &mut self,
        target: &mut dyn Target,
        initial_members: &InitialMembers,
        mut branches: Vec<&'a Branch>,
    ) -> Vec<&'a Branch> {
        self.0.retain(|id, _| branches.iter().any(|branch| branch.id == *id));
        branches.retain(|branch| {
            initial_members.are_named_by(branch)
                || self.verifier(target, branch).is_some_and(|member| initial_members.0.contains(&member))
        });
        branches
    }

    fn verifier(&mut self, target: &mut dyn Target, branch: &Branch) -> Option<MemberId> {
        let marker = branch.marker.as_deref().filter(|_| branch.initial_members.is_empty())?;
        if !self.0.contains_key(&branch.id) && self.0.len() < MARKERS_MAX {
            // Its cluster may just have replaced the marker. The next listing names the new one.
            self.0.insert(branch.id, read_verifier(target, marker).ok()?);
        }
        *self.0.get(&branch.id)?
    }
}

/// The member that a marker names. `None` if the marker is corrupt.
fn read_verifier(target: &mut dyn Target, marker: &str) -> Result<Option<MemberId>, TargetError> {
    let mut text = Vec::new();
    let mut download = DownloadReader::new(target.open(marker)?).take(MARKER_BYTES_MAX);
    download.read_to_end(&mut text).map_err(crate::stream::target_error)?;
    let content: Option<serde_json::Value> = serde_json::from_slice(&text).ok();
    Ok(content.and_then(|content| u64::from_str_radix(content["member"].as_str()?, 16).ok()).map(MemberId))
}

#[cfg(test)]
mod tests {
    use kuorum_policy::backup_id::BackupKind;

    use super::*;
    use crate::history::tests::listing;
    use crate::restore::tests::{name, object};

    fn initial_members() -> InitialMembers {
        InitialMembers(vec![MemberId(0xf1), MemberId(0xf2)])
    }

    /// Surveys a directory with these full backups. A marker of the first one has this text.
    fn check(fulls: &[&str], marker: &str) -> Option<(i64, u64)> {
        let dir = tempfile::tempdir().unwrap();
        let (mut target, mut objects) = (DirectoryTarget::new(dir.path()), listing(fulls));
        let first = objects.first().map(|first| first.meta.id.clone());
        objects.push(object(&name(99, 1, BackupKind::Marker), first.as_deref()));
        for object in objects {
            let mut upload = target.begin(&object.meta).unwrap();
            upload.write(marker.as_bytes()).unwrap();
            upload.finish([0; 32]).unwrap();
        }
        match survey_dir(dir.path(), Wanted::OfInitialMembers(&initial_members())) {
            BackupSurvey::Nothing => None,
            BackupSurvey::Own(own, _) => Some((own.revision, own.branch)),
            BackupSurvey::Unreadable(reason) => panic!("{reason}"),
        }
    }

    #[test]
    fn own_backups_are_those_of_a_founding_or_a_restore_with_the_same_flags() {
        let bootstrapped = |rest: &str| format!("{} {rest}", initial_members().cluster());
        assert_eq!(check(&[], "{}"), None);
        assert_eq!(check(&["b 50 +h1+m1+f77+e1"], r#"{"member":"f1"}"#), None, "another cluster shares the place");
        assert_eq!(check(&[&bootstrapped("50 +h1+m1"), "b 70 +h2+m2+f77+e2"], "{}"), Some((50, 1)));
        assert_eq!(check(&[&bootstrapped("50 +h1+m1+ff1+e1"), "b 40 +h2+m2+ff2+r2"], "{}"), Some((40, 2)));
        assert_eq!(check(&["b 40 +h2+m2+ff1+r2", &bootstrapped("2 +h3+m3+ff1+e3")], "{}"), Some((40, 2)));
    }

    #[test]
    fn a_restore_by_an_older_build_is_known_by_its_marker() {
        let with = |marker| check(&["b 400 +h1+m1"], marker);
        assert_eq!([r#"{"member":"f2"}"#, r#"{"member":"77"}"#, "{"].map(with), [Some((400, 1)), None, None]);
    }

    #[test]
    fn a_missing_directory_is_unreadable() {
        let found =
            survey_dir(&tempfile::tempdir().unwrap().path().join("gone"), Wanted::OfInitialMembers(&initial_members()));
        assert!(matches!(&found, BackupSurvey::Unreadable(reason) if reason.contains("gone")), "{found:?}");
    }
}
