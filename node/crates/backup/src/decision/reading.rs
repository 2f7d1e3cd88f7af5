//! Decides which objects a restore reads: its *route*.
//!
//! A route begins with a full backup. It goes on through any increments and tail segments of the same branch that
//! continue it, whichever chain they belong to. So it skips an object that is lost or can't be read, if others have the
//! same entries. A later full backup always reaches at least as far as an earlier one, so the latest readable one is
//! taken.
//!
//! A restore never gives less than was asked for. If writes are known that no route reaches, the restore is refused,
//! and the [`refusal`] names the newest state that can be read. A restore does not choose between two branches that
//! may both be alive. The newest state of a branch that has [moved](super::moving) is in another target, so that
//! restore is refused too.

mod refusal;
mod seam;
mod time;

use kuorum_base::failpoint::{self, Failpoint};
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_state::policy::backup::ExistingBackup;

use self::refusal::Axis;
pub use self::seam::Seam;
pub use self::time::TimeCut;
use crate::gap::describe_end;
use crate::history::segments::SegmentId;
use crate::inventory::{BackupFault, Inventory, Link, Start};
use crate::restore_point::RestorePoint;

/// A restore point, and the cluster that it belongs to.
#[derive(Clone, Copy, Debug)]
pub struct RestoreRequest {
    pub point: RestorePoint,
    /// A cluster id or a branch id. With `None`, the backups must leave no doubt.
    pub cluster: Option<u64>,
    pub flag_style: FlagStyle,
}

/// The way in which the user's command spells its flags. Advice spells them in the same way.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlagStyle {
    /// `--restore-revision`, as on a member.
    Restore,
    /// `--revision`, as beside `--from`.
    Short,
}

/// A listed object that a restore failed to read.
#[derive(Clone, Debug)]
pub struct Unreadable {
    pub backup: ExistingBackup,
    pub reason: Fault,
}

/// The objects that a restore reads.
#[derive(Clone, Debug)]
pub struct Route {
    /// A full backup, and the increments and tail segments to replay.
    pub chain: Vec<ExistingBackup>,
    /// One message for each object that the route skips. It says what is wrong with the object.
    pub passed_over: Vec<String>,
    /// True if the route ends at the wanted revision, and the branch has later writes that no route reaches.
    pub is_partial: bool,
    /// Finds the last entry to replay, in a restore to a time.
    pub time_cut: Option<TimeCut>,
    /// Checks that the objects after the full backup come from the same Raft log.
    pub seam: Option<Seam>,
}

/// The refusal of a restore.
#[derive(Clone, Debug)]
pub struct NoRoute {
    /// The message for the user. It gives the reason, and says what can be restored.
    pub text: String,
    /// The route to the state that the message offers instead. Empty if it offers none.
    pub fallback: Vec<ExistingBackup>,
    /// The finding about the objects that the newest state needs.
    pub kind: FaultKind,
}

/// The facts from which a route is chosen.
pub struct Reading<'a> {
    pub inventory: &'a Inventory,
    pub request: RestoreRequest,
    /// The objects that earlier attempts of this restore failed to read.
    pub unreadable: &'a [Unreadable],
    pub unix_ms: u64,
}

impl FlagStyle {
    /// Returns the whole flag for a short name, such as `revision`.
    pub fn flag(self, name: &str) -> String {
        match self {
            Self::Restore => format!("--restore-{name}"),
            Self::Short => format!("--{name}"),
        }
    }
}

impl Route {
    /// Returns the route through all backups of a chain. Nothing is decided or checked.
    pub fn whole<'a>(chain: impl IntoIterator<Item = &'a ExistingBackup>) -> Self {
        let chain = chain.into_iter().cloned().collect();
        Self { chain, passed_over: Vec::new(), is_partial: false, time_cut: None, seam: None }
    }
}

impl Unreadable {
    /// Returns a message that names the object, and says why it can't be read.
    fn describe(&self) -> String {
        let noun = if SegmentId::parse(&self.backup.id).is_some() { "tail segment" } else { "backup" };
        format!("{noun} {} can't be read: {}", self.backup.id, self.reason)
    }
}

impl From<String> for NoRoute {
    fn from(text: String) -> Self {
        Fault::could_not_check(text).into()
    }
}

impl From<Fault> for NoRoute {
    fn from(Fault { kind, text }: Fault) -> Self {
        Self { text, fallback: Vec::new(), kind }
    }
}

impl Reading<'_> {
    /// Chooses the route to the requested restore point. The error says why there is none, and what can be restored.
    pub fn route(&self) -> Result<Route, NoRoute> {
        if let Some(cluster) = self.request.cluster
            && self.inventory.items.is_empty()
        {
            return Err(refusal::unknown_cluster(cluster));
        }

        match self.request.point {
            RestorePoint::Newest => self.route_to_newest(),
            RestorePoint::Revision(revision) => self.route_to_revision(revision.0),
            RestorePoint::Time(at_ms) => self.route_to_time(at_ms),
            RestorePoint::Span { after, through } => self.route_through_span(after.0, through.0),
        }
    }

    /// Chooses the route to the newest state of the branch that wrote last. Fails if any known write is out of reach.
    fn route_to_newest(&self) -> Result<Route, NoRoute> {
        let Some(branch) = self.inventory.latest_branch(self.unix_ms) else {
            return Err(self.refuse_without_complete_backup());
        };
        if let Some(doubt) = self.inventory.branches.doubt_of_newest(branch, self.unix_ms) {
            return Err(self.refuse_for_doubt(&doubt));
        }

        let links = self.furthest_route(branch, |_| true);
        let shortfall = self.shortfall(branch, &links);
        if let Some(moved) = self.inventory.move_of(branch) {
            return Err(self.refuse_moved(moved, shortfall, links));
        }
        if let Some(shortfall) = shortfall {
            return Err(self.refuse_with_offer(&shortfall, links));
        }
        if links.is_empty() {
            return Err(refusal::no_full_backup());
        }
        Ok(self.route_from(&links))
    }

    /// Chooses the route to a revision. Fails unless exactly one branch had the revision, and a route reaches it.
    ///
    /// Users, leases and alarms change without a new revision. So the route ends with the first object that has a later
    /// revision, or else with the most advanced one at this revision.
    fn route_to_revision(&self, revision: i64) -> Result<Route, NoRoute> {
        let branches = self.inventory.branches_reaching(revision);
        let branch = match branches[..] {
            [] => return Err(self.refuse_with_nearest(Axis::Revision, revision)),
            [branch] => branch,
            _ => return Err(self.refuse_ambiguous_revision(revision, &branches)),
        };

        let mut links = self.furthest_route(branch, |full| full.revision <= revision);
        if let Some(first_later) = links.iter().position(|link| link.backup.revision > revision) {
            links.truncate(first_later + 1);
            return Ok(self.route_from(&links));
        }

        let reaches_revision = links.last().is_some_and(|last| last.backup.revision >= revision);
        if !reaches_revision {
            return Err(self.refuse_with_nearest(Axis::Revision, revision));
        }
        let is_partial = self.shortfall(branch, &links).is_some();
        Ok(Route { is_partial, ..self.route_from(&links) })
    }

    /// Chooses the route to a Unix time, in the branch that wrote last before that time.
    fn route_to_time(&self, at_ms: u64) -> Result<Route, NoRoute> {
        let out_of_reach = || self.refuse_with_nearest(Axis::Time, at_ms.cast_signed());

        let earlier = self.inventory.links.iter().filter(|link| link.backup.taken_ms <= at_ms);
        let last_earlier = earlier.max_by_key(|link| link.backup.taken_ms).ok_or_else(out_of_reach)?;
        let branch = last_earlier.backup.branch;
        if let Some(doubt) = self.inventory.branches.doubt_of(branch, at_ms, self.unix_ms) {
            return Err(self.refuse_for_doubt(&doubt));
        }

        let anchor = time::Anchor::of(self.inventory.links_of(branch), at_ms).ok_or_else(out_of_reach)?;
        let mut links = self.furthest_route(branch, |full| anchor.includes(full) && full.taken_ms <= at_ms);
        let time_cut = anchor.cut(&mut links).ok_or_else(out_of_reach)?;
        Ok(Route { time_cut: Some(time_cut), ..self.route_from(&links) })
    }

    /// Chooses a route for reading the revisions after `after`, up to `through`.
    ///
    /// The route begins with the latest full backup up to `after`. If that leads no further, it begins with the next
    /// full backup, whose MVCC history may reach back. The route is empty if there is neither.
    fn route_through_span(&self, after: i64, through: i64) -> Result<Route, NoRoute> {
        let Some(branch) = self.request.cluster else {
            return Err("a cluster must be named to read a range of revisions from backups".to_owned().into());
        };

        let mut links = self.furthest_route(branch, |full| full.revision <= after);
        let enters_span = links.last().is_some_and(|last| last.backup.revision > after);
        if !enters_span {
            let fulls = self.readable_fulls().filter(|full| full.branch == branch);
            let next_full_revision = fulls.map(|full| full.revision).filter(|revision| *revision > after).min();
            let Some(next_full_revision) = next_full_revision else {
                let passed_over = self.unreadable.iter().map(Unreadable::describe).collect();
                return Ok(Route { passed_over, ..Route::whole([]) });
            };
            links = self.furthest_route(branch, |full| full.revision <= next_full_revision);
        }

        let last_needed = links.partition_point(|link| link.backup.revision < through);
        links.truncate(last_needed + 1);
        Ok(self.route_from(&links))
    }

    /// Returns false for an object that this restore has failed to read.
    fn is_readable(&self, link: &Link) -> bool {
        self.unreadable.iter().all(|unreadable| unreadable.backup.id != link.backup.id)
    }

    /// Returns the full backups of all branches that are not known to be unreadable, sorted by id.
    fn readable_fulls(&self) -> impl DoubleEndedIterator<Item = &ExistingBackup> {
        let fulls = self.inventory.links.iter().filter(|link| link.start == Start::Full);
        fulls.filter(|full| self.is_readable(full)).map(|full| &full.backup)
    }

    /// Returns the most advanced readable full backup of a branch, among those that `may_begin` accepts.
    fn latest_readable_full(&self, branch: u64, may_begin: impl Fn(&ExistingBackup) -> bool) -> Option<&Link> {
        let mut fulls: Vec<&Link> = self.inventory.links_of(branch).collect();
        fulls.retain(|link| link.start == Start::Full && may_begin(&link.backup));
        fulls.sort_by_key(|full| full.backup.order());

        if failpoint::is_enabled(Failpoint::RestoreByOneChain) {
            fulls.drain(..fulls.len().saturating_sub(1));
        }
        fulls.into_iter().rfind(|full| self.is_readable(full))
    }

    /// Returns the objects that lead furthest in a branch, from the latest readable full backup that `may_begin`
    /// accepts. The result is empty if there is no such full backup.
    fn furthest_route(&self, branch: u64, may_begin: impl Fn(&ExistingBackup) -> bool) -> Vec<&Link> {
        let Some(full) = self.latest_readable_full(branch, may_begin) else {
            return Vec::new();
        };

        let mut later: Vec<&Link> = self.inventory.links_of(branch).collect();
        later.retain(|link| link.start != Start::Full && link.position() >= full.position() && self.is_readable(link));
        later.sort_by_key(|link| link.start.index());
        let mut unseen = later.into_iter().peekable();

        let mut route = vec![full];
        let mut last = full;
        // The objects that begin at or before the end of the route, and that add to it.
        let mut candidates = Vec::new();
        loop {
            while let Some(link) = unseen.next_if(|link| link.start.index() <= last.backup.index) {
                candidates.push(link);
            }
            candidates.retain(|link| self.adds_to(link, last));

            let usable = candidates.iter().filter(|link| link.continues(last));
            let Some(next) = usable.max_by_key(|link| link.preference(last)) else {
                return route;
            };
            last = next;
            route.push(last);
        }
    }

    /// Returns true if `link` adds entries or a later date to a route that ends with `last`.
    fn adds_to(&self, link: &Link, last: &Link) -> bool {
        if link.position() != last.position() {
            return link.position() > last.position();
        }

        // An increment without entries still shows that no write came before its date.
        let has_later_date = link.backup.taken_ms > last.backup.taken_ms;
        let is_restore_to_time = matches!(self.request.point, RestorePoint::Time(_));
        has_later_date && (is_restore_to_time || link.follows(last))
    }

    /// Says which known writes of a branch a route does not reach, and why. Returns `None` if it reaches them all.
    fn shortfall(&self, branch: u64, route: &[&Link]) -> Option<Fault> {
        let end = route.last().copied();
        let unreached = self.inventory.links_of(branch).filter(|link| is_beyond(link, end));
        let unreached_revision = unreached.map(|link| link.backup.revision).max();

        // The writes may be in an object that can't be read.
        let unreadable = self.unreadable_beyond(branch, end);
        if let Some(first) = unreadable.iter().min_by_key(|failed| failed.backup.order()) {
            let unreadable_revision = unreadable.iter().map(|failed| failed.backup.revision).max();
            let revision = unreadable_revision.max(unreached_revision)?;
            let cause = first.describe();
            let text = format!("the newest writes, up to revision {revision}, can't be restored, since {cause}");
            return Some(Fault { kind: first.reason.kind, text });
        }

        // They may be in a backup that is lost, or that builds on a lost one.
        if let Some(fault) = self.newest_fault_beyond(branch, end) {
            return Some(Fault::corrupt(format!("the newest backup can't be restored, since {fault}")));
        }

        // They may follow a hole in the tail.
        let end = &end?.backup;
        let hole_revision = self.inventory.tail_of(branch).and_then(|tail| tail.hole);
        let hole_revision = hole_revision.filter(|revision| *revision > end.revision);
        let revision = unreached_revision.max(hole_revision)?;
        Some(Fault::corrupt(format!(
            "the newest writes, up to revision {revision}, can't be restored, since the tail segment after {} is lost",
            describe_end(end)
        )))
    }

    /// Returns the unreadable objects of a branch that have writes after `end`, the last object of a route.
    fn unreadable_beyond(&self, branch: u64, end: Option<&Link>) -> Vec<&Unreadable> {
        let mut beyond = Vec::new();
        for failed in self.unreadable.iter().filter(|failed| failed.backup.branch == branch) {
            let has_later_writes = match self.inventory.link(&failed.backup.id) {
                Some(link) => is_beyond(link, end),
                // An object that is no longer listed counts too.
                None => end.is_none_or(|end| failed.backup.revision > end.backup.revision),
            };
            if has_later_writes {
                beyond.push(failed);
            }
        }
        beyond
    }

    /// Returns the fault of the newest backup that can't be restored, and that may have writes of this branch after
    /// `end`, the last object of a route.
    fn newest_fault_beyond(&self, branch: u64, end: Option<&Link>) -> Option<&BackupFault> {
        for item in self.inventory.items.iter().rev() {
            let Some(fault) = &item.fault else { continue };

            let is_lost_itself = item.branch.is_none();
            let has_later_writes = if is_lost_itself {
                self.is_lost_beyond(&item.backup, branch, end)
            } else {
                let link = self.inventory.link(&item.backup.id);
                link.is_some_and(|link| link.backup.branch == branch && is_beyond(link, end))
            };
            if has_later_writes {
                return Some(fault);
            }
        }
        None
    }

    /// Returns true if a lost backup may have had writes of this branch after `end`, the last object of a route. Only
    /// the id of a lost backup is known, and that does not name its branch.
    fn is_lost_beyond(&self, lost: &ExistingBackup, branch: u64, end: Option<&Link>) -> bool {
        let Some(Link { backup: end, .. }) = end else { return true };

        let is_only_branch = self.inventory.links.iter().all(|link| link.backup.branch == branch);
        let branch_began_earlier = self.inventory.links_of(branch).any(|link| link.backup.id < lost.id);
        if !is_only_branch && !branch_began_earlier {
            return false;
        }
        if lost.revision > end.revision {
            return true;
        }

        let is_covered_by_tail = lost.revision == end.revision && SegmentId::parse(&end.id).is_some();
        lost.id > end.id && !is_covered_by_tail
    }

    /// Makes a route of `links`, which must not be empty. Adds a message for each unreadable or lost object that the
    /// route skips.
    fn route_from(&self, links: &[&Link]) -> Route {
        let first = &links[0].backup;
        let last = &links[links.len() - 1].backup;

        let mut passed_over = Vec::new();
        for failed in self.unreadable {
            let is_still_listed = self.inventory.link(&failed.backup.id).is_some();
            if is_still_listed {
                passed_over.push(failed.describe());
            }
        }
        for item in &self.inventory.items {
            let is_lost_itself = item.branch.is_none();
            let is_within_route = item.backup.id > first.id && item.backup.revision <= last.revision;
            if is_lost_itself
                && is_within_route
                && let Some(fault) = &item.fault
            {
                passed_over.push(format!("backup {fault}"));
            }
        }

        let backups = links.iter().map(|link| &link.backup);
        Route { passed_over, seam: Seam::of(links), ..Route::whole(backups) }
    }
}

/// Returns true if `link` has a change after `end`, the last object of a route. An empty route has no `end`, and every
/// object is beyond it.
fn is_beyond(link: &Link, end: Option<&Link>) -> bool {
    end.is_none_or(|end| link.has_more_than(end))
}

#[cfg(test)]
mod tests;
