//! The backups that a target lists, and the refusals and warnings about them.
//!
//! A *branch* is one unbroken history of a cluster. A restore begins a new branch, which inherits the revisions of its
//! parent. A *line* is a branch followed by its ancestors, each as a [`Segment`] of revisions.

use std::rc::Rc;

use anyhow::{Result, bail};
use kuorum_backup::{FlagStyle, Inventory, RestorePoint, RestoreRequest, Route, Segment};
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::revision::Revision;

use super::Origin;
use crate::arguments::PointInTime;

/// The result of listing the target once.
pub(super) struct Listing {
    /// The backups to read. If `cluster` is set, they are its own, or those of the ancestor with the point in time.
    pub(super) inventory: Rc<Inventory>,
    pub(super) cluster: Option<u64>,
    /// The line of `cluster`, the newest branch first. Empty if `cluster` is not set.
    pub(super) line: Vec<Segment>,
    /// The backups of all clusters.
    pub(super) all: Rc<Inventory>,
}

impl Listing {
    /// Returns the backups to replay for a point in time. Fails if there are none, also if all backups are older.
    pub(super) fn route_to(&self, point_in_time: PointInTime) -> Result<Route> {
        let point = restore_point(point_in_time);
        let request = RestoreRequest { point, cluster: None, flag_style: FlagStyle::Short };
        let mut message = match kuorum_backup::route_in(&self.inventory, request) {
            Ok(route) => return Ok(route),
            Err(refusal) => self.explain_refusal(refusal.text, point_in_time),
        };

        let listed = self.inventory.history_ids();
        let others = self.cluster_choices(|branch| !listed.contains(&branch));
        if !others.is_empty() {
            message = format!("{message}; for the backups of another cluster, give --cluster {others}");
        }
        bail!(message)
    }

    /// Adds the next step to the refusal of a point in time, where one is known.
    fn explain_refusal(&self, refusal: String, point_in_time: PointInTime) -> String {
        if let Some(cluster) = self.cluster
            && self.inventory.items.is_empty()
        {
            return format!("there are no backups of cluster {cluster:x}");
        }
        if !self.inventory.moves.is_empty() || !self.ends_before(point_in_time) {
            return refusal;
        }

        if matches!(point_in_time, PointInTime::Time(_)) {
            // A store without writes has no backup of later times.
            return format!(
                "{refusal}; if nothing was written since, leave out --time to read that state; if there are newer \
                 writes and the cluster still runs, `kuorum backup now` adds them"
            );
        }
        format!(
            "{refusal}; later writes are not backed up yet. If the cluster still runs, `kuorum backup now` adds them, \
             also after a compaction. Then run this command again"
        )
    }

    /// Returns whether the newest backup has no fault, and all backups are older than the point in time.
    fn ends_before(&self, point_in_time: PointInTime) -> bool {
        let is_newest_usable = self.inventory.items.last().is_some_and(|item| item.fault.is_none());
        let are_all_earlier = backups_and_segments(&self.inventory).all(|backup| match point_in_time {
            PointInTime::Newest => false,
            PointInTime::Revision(revision) => backup.revision < revision,
            PointInTime::Time(at_ms) => backup.taken_ms < at_ms,
        });
        is_newest_usable && are_all_earlier
    }

    /// Returns the line that contains a revision of a branch. That is the wanted cluster's line if the cluster has
    /// inherited the revision, and the branch's own line otherwise.
    pub(super) fn line_with(&self, branch: u64, revision: i64) -> Vec<Segment> {
        if self.line.iter().any(|segment| segment.branch == branch && revision <= segment.through) {
            return self.line.clone();
        }
        self.all.all_branches.line(branch)
    }

    /// Returns the cluster that a revision of a branch belongs to.
    pub(super) fn origin_of(&self, branch: u64, revision: i64) -> Origin {
        let newest_branch = self.line_with(branch, revision).first().map_or(branch, |segment| segment.branch);
        let item = self.all.items.iter().find(|item| item.branch == Some(newest_branch));
        item.and_then(|item| item.cluster).map_or(Origin::Unknown, Origin::Cluster)
    }

    /// Lists the values of `--cluster` for the wanted branches, each with its members and times, joined by "or".
    pub(super) fn cluster_choices(&self, is_wanted: impl Fn(u64) -> bool) -> String {
        let wanted = self.all.history_ids().into_iter().filter(|branch| is_wanted(*branch));
        let labels: Vec<String> = wanted.map(|branch| self.all.all_branches.label(branch)).collect();
        labels.join(" or ")
    }

    /// Returns the warnings for a read that starts from `full`: which backups are lost, and which of several clusters
    /// is read. `named_cluster` is the value of `--cluster`.
    pub(super) fn warnings(&self, full: &ExistingBackup, named_cluster: Option<u64>) -> Vec<String> {
        let mut warnings = Vec::new();
        if let Some(moved) = self.inventory.move_of(full.branch) {
            warnings.push(moved.to_string());
        }

        let line = self.line_with(full.branch, full.revision);
        let others = self.cluster_choices(|branch| line.iter().all(|segment| segment.branch != branch));
        if named_cluster.is_none() && !others.is_empty() {
            let chosen = self.cluster_choices(|branch| branch == full.branch);
            warnings.push(format!(
                "there are backups of several clusters, and those of {chosen} are read; for another, give --cluster \
                 {others}"
            ));
        }

        if let Some(fault) = self.inventory.items.iter().rev().find_map(|item| item.fault.as_ref()) {
            warnings.push(format!(
                "backup {fault}, so some points in time can't be read; `kuorum backup list` shows which"
            ));
        }
        if let Some(tail) = self.inventory.tails.iter().find(|tail| tail.hole.is_some()) {
            warnings.push(format!(
                "the backed-up writes right after revision {} are lost: a tail segment is missing",
                tail.end().revision
            ));
        }
        warnings
    }
}

pub(super) fn restore_point(point_in_time: PointInTime) -> RestorePoint {
    match point_in_time {
        PointInTime::Newest => RestorePoint::Newest,
        PointInTime::Revision(revision) => RestorePoint::Revision(Revision(revision)),
        PointInTime::Time(at_ms) => RestorePoint::Time(at_ms),
    }
}

/// Returns all full and incremental backups, followed by all tail segments.
pub(super) fn backups_and_segments(inventory: &Inventory) -> impl Iterator<Item = &ExistingBackup> {
    let Inventory { items, tails, .. } = inventory;
    items.iter().map(|item| &item.backup).chain(tails.iter().flat_map(|tail| &tail.segments))
}
