//! Finds a cluster's own backups in a target: those of any cluster that was bootstrapped or restored with the same
//! flags. A *branch* is the backups of one Raft log.
//!
//! A bootstrap with the same flags gives the same cluster id. A restore gives another id, so full backups also name an
//! initial member. Older builds name none, but their verification markers name a member. A restored member has the id
//! that its flags give it. A cluster that has [replaced](Branches::with_replacements) one of these is its own too.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

use kuorum_config::ClusterConfig;
use kuorum_member::history::lower_half;
use kuorum_snapshot::parent::Parent;
use kuorum_snapshot::{SourceEnd, bump};
use kuorum_state::cluster::{ClusterId, MemberId};

use crate::directory::DirectoryTarget;
use crate::history::names::MemberNames;
use crate::history::{Branch, Branches};
use crate::stream::DownloadReader;
use crate::target::{ListedObject, Target, TargetError};

/// The most branches of older builds whose markers are read.
const MARKERS_MAX: usize = 64;
/// The most of a marker that is read. It has about a hundred bytes.
const MARKER_BYTES_MAX: u64 = 4 << 10;

/// The members with which a member's flags would bootstrap a cluster.
#[derive(Clone, Debug)]
pub struct InitialMembers {
    /// Ordered by name.
    ids: Vec<MemberId>,
    /// Their names, if the flags have the default token. A restore's token may then have been removed, whereas a new
    /// token asks for a new cluster.
    names_without_token: Option<MemberNames>,
}

/// The end of a branch of this cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OwnBackups {
    pub revision: i64,
    /// Unix time in milliseconds.
    pub taken_ms: u64,
    /// The id of the branch, which `--restore-cluster` takes.
    pub branch: u64,
}

/// The backups that a target has of the cluster that some flags would bootstrap.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum BackupSurvey {
    Nothing,
    /// The target has such backups. The text is their [label](Branches::label).
    Own(OwnBackups, String),
    /// The target can't be listed. A directory that does not exist counts too, since its disk may not be mounted.
    Unreadable(String),
}

/// The backups that a survey looks for.
#[derive(Clone, Copy)]
pub enum Wanted<'a> {
    /// The backups of any cluster that was bootstrapped or restored with these initial members.
    OfInitialMembers(&'a InitialMembers),
    /// The backups that show that a planned restore was already done, so that its flags are a leftover.
    AfterRestore(&'a InitialMembers, PlannedRestore),
    /// The backups with later writes than the source of a planned restore, which is another place.
    BeyondSource(&'a InitialMembers, PlannedRestore),
}

/// The state that a restore would give, without [extra revisions](bump). The same source and the same flags give the
/// same one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PlannedRestore {
    pub cluster: ClusterId,
    /// The restored state, with the bump that the flags ask for.
    pub parent: Parent,
    pub choice: RestoreChoice,
    /// The end of the restored history in the source. `None` for a snapshot.
    pub source_end: Option<SourceEnd>,
}

/// The state that an operator has asked a restore for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreChoice {
    Snapshot,
    /// A revision or a time in backups.
    PointInTime,
    /// The newest state of the cluster that `--restore-cluster` names.
    NewestOfCluster,
    /// The newest state in backups. No object in the source is dated after `latest_ms`.
    Newest {
        latest_ms: u64,
    },
}

/// Looks for the wanted backups in the directory of `--backup-dir`. Blocks, and needs no running member.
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

/// Looks for the wanted backups in a target. If several branches match, returns the one that most likely has the real
/// data. Blocks, and needs no running member.
pub fn survey(target: &mut dyn Target, wanted: Wanted<'_>) -> BackupSurvey {
    let branches = match target.list() {
        Ok(objects) => Branches::of(&objects, None),
        Err(error) => return BackupSurvey::Unreadable(error.to_string()),
    };

    let candidates = match wanted {
        Wanted::OfInitialMembers(initial_members) => {
            Verifiers::default().own(target, initial_members, &branches, branches.iter().collect())
        }
        Wanted::AfterRestore(initial_members, planned) => {
            let mut candidates: Vec<&Branch> =
                branches.iter().filter(|branch| continues_same_restore(branch, initial_members, planned)).collect();
            if planned.choice == RestoreChoice::Snapshot {
                candidates.extend(restored_branch_past(&branches, initial_members, planned.parent.revision));
            }
            candidates
        }
        Wanted::BeyondSource(initial_members, planned) => beyond_source(&branches, initial_members, planned),
    };

    match branches.likeliest(candidates) {
        Some(branch) => BackupSurvey::Own(OwnBackups::of(branch), branches.label(branch.id)),
        None => BackupSurvey::Nothing,
    }
}

/// Returns true if a branch comes from the same restore as the planned one, and has later writes.
fn continues_same_restore(branch: &Branch, initial_members: &InitialMembers, planned: PlannedRestore) -> bool {
    // The earlier restore may have added revisions, which also changes the cluster id.
    if let Some(extra_revisions) = bump::extra_of(ClusterId(branch.cluster), planned.cluster) {
        return branch.newest.revision > planned.parent.bumped_revision().saturating_add_unsigned(extra_revisions);
    }

    // Another release may derive another cluster id from the same backups.
    let Some(parent) = branch.parent.filter(|parent| parent.branch.is_some()) else { return false };
    let has_same_state = (parent.branch, parent.revision) == (planned.parent.branch, planned.parent.revision);
    let has_same_flags = initial_members.are_named_by(branch) && (parent.bump > 0) == (planned.parent.bump > 0);
    has_same_state && has_same_flags && branch.newest.revision > parent.bumped_revision()
}

/// Returns the branches with writes that the operator would expect from a planned restore, and that its source lacks.
/// An operator who names a point in time expects no later writes.
fn beyond_source<'a>(
    branches: &'a Branches,
    initial_members: &InitialMembers,
    planned: PlannedRestore,
) -> Vec<&'a Branch> {
    let Parent { branch: restored, revision, .. } = planned.parent;
    let is_ahead = |branch: &&Branch| branch.newest.revision > revision;
    let has_later_change = |branch: &&Branch| {
        let end = planned.source_end;
        end.is_some_and(|end| branch.newest.index > end.index && branch.ends_with_other_change(end.last_change))
    };
    let same_history = restored.and_then(|id| branches.get(id)).filter(|own| is_ahead(own) || has_later_change(own));
    let with_own_flags = branches.likeliest(initial_members.branches_in(branches));

    match planned.choice {
        RestoreChoice::PointInTime => Vec::new(),
        RestoreChoice::NewestOfCluster => Vec::from_iter(same_history),
        // A snapshot has no history ID.
        RestoreChoice::Snapshot => Vec::from_iter(with_own_flags.filter(is_ahead)),
        RestoreChoice::Newest { latest_ms } => {
            // The cluster may have been restored or forced since it left the source.
            let is_child = |branch: &&Branch| branch.parent.is_some_and(|parent| parent.branch == restored);
            let mut successors: Vec<&Branch> = branches.iter().filter(is_child).chain(with_own_flags).collect();
            successors.retain(|successor| {
                Some(successor.id) != restored && successor.newest.taken_ms > latest_ms && successor.has_writes_after(0)
            });
            successors.extend(same_history);
            successors
        }
    }
}

/// Returns the newest branch of these initial members, if it began with a restore and is past `snapshot_revision`.
///
/// This finds an earlier restore with another cluster id: the snapshot may have been saved again since, or other flags
/// may have changed.
fn restored_branch_past<'a>(
    branches: &'a Branches,
    initial_members: &InitialMembers,
    snapshot_revision: i64,
) -> Option<&'a Branch> {
    let newest = initial_members.branches_in(branches).into_iter().max_by_key(|branch| branch.newest.taken_ms)?;

    // A bootstrapped cluster has had no restore, so the planned restore is not a leftover.
    let is_past_snapshot = newest.is_restored() && newest.newest.revision > snapshot_revision;
    if is_past_snapshot { Some(newest) } else { None }
}

impl From<Vec<MemberId>> for InitialMembers {
    fn from(ids: Vec<MemberId>) -> Self {
        Self { ids, names_without_token: None }
    }
}

impl InitialMembers {
    /// Computes the ids that the members of `--initial-cluster` get at bootstrap.
    pub fn of(flags: &ClusterConfig) -> Self {
        let mut ids = Vec::new();
        for peer_urls in flags.initial.values() {
            let texts: Vec<String> = peer_urls.iter().map(|url| url.text().to_owned()).collect();
            ids.push(MemberId::at_bootstrap(&texts, &flags.token));
        }

        let names: Vec<String> = flags.initial.keys().cloned().collect();
        let names_without_token = flags.has_default_token().then(|| MemberNames::new(&names));
        Self { ids, names_without_token }
    }

    /// Returns the id of the cluster that these members would bootstrap.
    pub(crate) fn cluster(&self) -> ClusterId {
        ClusterId::of(&self.ids)
    }

    /// Returns the lower half of the first member's id, which full backups record. The first member stays when a
    /// StatefulSet is scaled. Returns 0 if there is no member.
    pub(crate) fn first(&self) -> u32 {
        self.ids.first().map_or(0, |id| lower_half(id.0))
    }

    /// Returns true if a branch has the cluster id of these members, or records one of them as an initial member.
    pub(crate) fn are_named_by(&self, branch: &Branch) -> bool {
        if branch.cluster == self.cluster().0 {
            return true;
        }
        self.ids.iter().any(|id| branch.initial_members.contains(&lower_half(id.0)))
    }

    /// Returns true if a branch names these members, or is their restore into a new target under another token.
    fn have_run(&self, branch: &Branch, branches: &Branches) -> bool {
        if self.are_named_by(branch) {
            return true;
        }
        let Some(names) = &self.names_without_token else { return false };
        branches.first_if_restored_on(names).is_some_and(|first| first.id == branch.id)
    }

    /// Returns the branches that these members have run, and those that have replaced them.
    fn branches_in<'a>(&self, branches: &'a Branches) -> Vec<&'a Branch> {
        branches.with_replacements(branches.iter().filter(|branch| self.have_run(branch, branches)).collect())
    }
}

impl OwnBackups {
    /// Describes the newest backup of a branch.
    pub(crate) fn of(branch: &Branch) -> Self {
        Self { revision: branch.newest.revision, taken_ms: branch.newest.taken_ms, branch: branch.id }
    }
}

/// The member that has verified each branch of an older build. A plugin's downloads cost money, so each marker is read
/// once.
#[derive(Default)]
pub(crate) struct Verifiers(BTreeMap<u64, Option<MemberId>>);

impl Verifiers {
    /// Returns those `candidates` among the `branches` whose cluster was bootstrapped or restored with these initial
    /// members, or has replaced such a cluster. May download markers from the target.
    pub(crate) fn own<'a>(
        &mut self,
        target: &mut dyn Target,
        initial_members: &InitialMembers,
        branches: &'a Branches,
        candidates: Vec<&'a Branch>,
    ) -> Vec<&'a Branch> {
        let is_candidate = |id: u64| candidates.iter().any(|branch| branch.id == id);
        // Forget the branches that are no longer in the target.
        self.0.retain(|id, _| is_candidate(*id));

        let mut own = Vec::new();
        for branch in branches.iter() {
            if initial_members.have_run(branch, branches) {
                own.push(branch);
            } else if is_candidate(branch.id) {
                let verifier = self.verifier(target, branch);
                if verifier.is_some_and(|member| initial_members.ids.contains(&member)) {
                    own.push(branch);
                }
            }
        }

        let mut own = branches.with_replacements(own);
        own.retain(|branch| is_candidate(branch.id));
        own
    }

    /// Returns the member that verified a branch of an older build. Returns `None` if the branch names its initial
    /// members, has no readable marker, or is beyond the limit [`MARKERS_MAX`].
    fn verifier(&mut self, target: &mut dyn Target, branch: &Branch) -> Option<MemberId> {
        if !branch.initial_members.is_empty() {
            return None;
        }
        let marker = branch.marker.as_deref()?;
        if let Some(known) = self.0.get(&branch.id) {
            return *known;
        }
        if self.0.len() >= MARKERS_MAX {
            return None;
        }

        // A failed download is not remembered. The branch's cluster may just have replaced the marker, and the next
        // listing names the new one.
        let member = read_verifier(target, marker).ok()?;
        self.0.insert(branch.id, member);
        member
    }
}

/// Downloads a verification marker, and returns the member that it names. Returns `None` if the marker is corrupt.
fn read_verifier(target: &mut dyn Target, marker: &str) -> Result<Option<MemberId>, TargetError> {
    let mut content = Vec::new();
    let mut download = DownloadReader::new(target.open(marker)?).take(MARKER_BYTES_MAX);
    download.read_to_end(&mut content).map_err(crate::stream::target_error)?;
    Ok(parse_verifier(&content))
}

/// Returns the member id in a marker's JSON, or `None` if it has no valid one.
fn parse_verifier(content: &[u8]) -> Option<MemberId> {
    let json: serde_json::Value = serde_json::from_slice(content).ok()?;
    let hex_id = json["member"].as_str()?;
    u64::from_str_radix(hex_id, 16).ok().map(MemberId)
}

#[cfg(test)]
mod tests {
    use kuorum_policy::backup_id::BackupKind;

    use super::*;
    use crate::history::tests::listing;
    use crate::restore::tests::{name, object};

    fn initial_members() -> InitialMembers {
        InitialMembers::from(vec![MemberId(0xf1), MemberId(0xf2)])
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
    fn own_backups_are_those_of_a_bootstrap_or_a_restore_with_the_same_flags() {
        let bootstrapped = |rest: &str| format!("{} {rest}", initial_members().cluster());
        assert_eq!(check(&[], "{}"), None);
        assert_eq!(check(&["b 50 +h1+m1+f77+e1"], r#"{"member":"f1"}"#), None, "another cluster shares the place");
        assert_eq!(check(&[&bootstrapped("50 +h1+m1"), "b 70 +h2+m2+f77+e2"], "{}"), Some((50, 1)));
        assert_eq!(check(&[&bootstrapped("50 +h1+m1+ff1+e1"), "b 40 +h2+m2+ff2+r2"], "{}"), Some((40, 2)));
        assert_eq!(check(&["b 40 +h2+m2+ff1+r2", &bootstrapped("2 +h3+m3+ff1+e3")], "{}"), Some((40, 2)));
    }

    #[test]
    fn a_cluster_that_was_restored_with_another_token_is_found_by_the_usual_flags() {
        let fulls = ["a 50 +h1+m1+ff1+e1+nx,1", "b 60 +h2+m2+f77+r2+p-28-g0+nx,1"];
        assert_eq!(check(&fulls, "{}"), Some((60, 2)));

        // A leftover --restore-from must not restore the snapshot again.
        let branches = Branches::of(&listing(&fulls), None);
        assert_eq!(restored_branch_past(&branches, &initial_members(), 40).map(|branch| branch.id), Some(2));
    }

    #[test]
    fn a_restore_by_an_older_build_is_known_by_its_marker() {
        let with = |marker| check(&["b 400 +h1+m1"], marker);
        assert_eq!([r#"{"member":"f2"}"#, r#"{"member":"77"}"#, "{"].map(with), [Some((400, 1)), None, None]);
    }

    #[test]
    fn later_writes_than_the_source_count_unless_the_operator_has_chosen_a_point() {
        let later = |fulls: &[&str], choice| {
            let branch = if choice == RestoreChoice::Snapshot { None } else { Some(1) };
            let parent = Parent { branch, revision: 40, bump: 0 };
            let planned = PlannedRestore { cluster: ClusterId(7), parent, choice, source_end: None };
            let branches = Branches::of(&listing(fulls), None);
            Vec::from_iter(beyond_source(&branches, &initial_members(), planned).iter().map(|branch| branch.id))
        };
        let newest = RestoreChoice::Newest { latest_ms: 1 };
        let choices = [newest, RestoreChoice::NewestOfCluster, RestoreChoice::Snapshot, RestoreChoice::PointInTime];
        let all = |fulls: &[&str]| choices.map(|choice| later(fulls, choice));

        assert_eq!(all(&["a 41 +h1+ff1+e1"]), [vec![1], vec![1], vec![1], vec![]]);
        assert_eq!(all(&["a 41 +h1+f77+e1"]), [vec![1], vec![1], vec![], vec![]], "the machines are new");
        assert_eq!(all(&["b 35 +h2+ff1+e1"]), [vec![2], vec![], vec![], vec![]], "it was forced since");
        assert_eq!(all(&["b 45 +h2+f77+r2+p1-28-g0"]), [vec![2], vec![], vec![], vec![]], "it was restored since");
        for nothing_later in ["a 40 +h1+ff1+e1", "b 90 +h2+f77+e1", "b 40 +h2+f77+r2+p1-28-g0"] {
            assert!(all(&[nothing_later]).iter().all(Vec::is_empty), "{nothing_later}");
        }
    }

    #[test]
    fn a_leftover_snapshot_restore_finds_the_later_writes_of_a_restore_into_a_new_target() {
        let branches = Branches::of(&listing(&["b 60 +h2+f2+r2+p-28-g0+nx,y,2"]), None);
        let found = |names_without_token| {
            let members = InitialMembers { names_without_token, ..initial_members() };
            restored_branch_past(&branches, &members, 40).map(|branch| branch.id)
        };
        assert_eq!(found(Some(MemberNames::new(&["x".to_owned()]))), Some(2));
        assert_eq!(found(None), None, "a new token asks for a new restore");
    }

    #[test]
    fn a_missing_directory_is_unreadable() {
        let found =
            survey_dir(&tempfile::tempdir().unwrap().path().join("gone"), Wanted::OfInitialMembers(&initial_members()));
        assert!(matches!(&found, BackupSurvey::Unreadable(reason) if reason.contains("gone")), "{found:?}");
    }
}
