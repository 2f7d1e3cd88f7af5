//! Decides which objects a restore reads: its route.
//!
//! A route begins with a full backup. It goes on through any increments and pieces of the same branch that continue it,
//! whichever chain they belong to. So it passes over an object that is lost or can't be read, if others have the same
//! entries. A later full backup never reaches less far than an earlier one, so the latest that can be read is taken.
//!
//! A restore never gives less than was asked for. If writes are known that no route reaches, it is refused, and the
//! refusal names the newest state that can be read. Nor does it choose between two branches that may both be alive.
//! The newest state of a branch that has [moved](super::moving) is in another target, so it is refused too.

mod seam;
mod time;

use kuorum_base::failpoint::{self, Failpoint};
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_state::policy::backup::ExistingBackup;

pub use self::seam::Seam;
pub use self::time::TimeCut;
use crate::gap::describe_end;
use crate::history::segments::SegmentId;
use crate::history::{Branch, Doubt};
use crate::inventory::{Inventory, InventoryItem, Link, Start};
pub use crate::restore_point::RestorePoint;

const NO_FULL_BACKUP: &str = "there is no full backup";

/// A restore point, and the cluster that it belongs to.
#[derive(Clone, Copy, Debug)]
pub struct RestoreRequest {
    pub point: RestorePoint,
    /// A cluster id or a branch id. With `None`, the backups must leave no doubt.
    pub cluster: Option<u64>,
    pub flag_style: FlagStyle,
}

/// How the user's command spells its flags. Advice does the same.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlagStyle {
    /// `--restore-revision`, as on a member.
    Restore,
    /// `--revision`, as beside `--from`.
    Short,
}

/// A listed object that a restore has tried in vain.
#[derive(Clone, Debug)]
pub struct Unreadable {
    pub backup: ExistingBackup,
    pub reason: Fault,
}

#[derive(Clone, Debug)]
pub struct Route {
    /// A full backup, and the increments and pieces to replay.
    pub chain: Vec<ExistingBackup>,
    /// Says of each object that the route avoids what is wrong with it.
    pub passed_over: Vec<String>,
    /// True if it ends at the wanted revision, although the branch went on.
    pub is_partial: bool,
    /// For a time that lies within the route's last objects.
    pub time_cut: Option<TimeCut>,
    pub seam: Option<Seam>,
}

#[derive(Clone, Debug)]
pub struct NoRoute {
    /// Says why, and what can be restored.
    pub text: String,
    /// The route to the state that the text offers instead. Empty if it offers none.
    pub fallback: Vec<ExistingBackup>,
    /// The finding about the objects that the newest state needs.
    pub kind: FaultKind,
}

/// The facts that the decision needs.
pub struct Reading<'a> {
    pub inventory: &'a Inventory,
    pub request: RestoreRequest,
    pub unreadable: &'a [Unreadable],
    pub unix_ms: u64,
}

impl FlagStyle {
    pub fn flag(self, name: &str) -> String {
        match self {
            Self::Restore => format!("--restore-{name}"),
            Self::Short => format!("--{name}"),
        }
    }
}

impl Route {
    /// The route through all of a chain, without a decision.
    pub fn whole<'a>(chain: impl IntoIterator<Item = &'a ExistingBackup>) -> Self {
        let chain = chain.into_iter().cloned().collect();
        Self { chain, passed_over: Vec::new(), is_partial: false, time_cut: None, seam: None }
    }
}

impl Unreadable {
    fn text(&self) -> String {
        let noun = if SegmentId::parse(&self.backup.id).is_some() { "piece" } else { "backup" };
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
    pub fn route(&self) -> Result<Route, NoRoute> {
        if let Some(cluster) = self.request.cluster.filter(|_| self.inventory.items.is_empty()) {
            return Err(format!("no backup is of cluster {cluster:x}: `kuorum backup list` shows the clusters").into());
        }
        match self.request.point {
            RestorePoint::Newest => self.to_newest(),
            RestorePoint::Revision(revision) => self.to_revision(revision.0),
            RestorePoint::Time(at_ms) => self.to_time(at_ms),
            RestorePoint::Span { after, through } => self.through_span(after.0, through.0),
        }
    }

    fn to_newest(&self) -> Result<Route, NoRoute> {
        let Some(branch) = self.inventory.latest_branch(self.unix_ms) else {
            let fault = self.inventory.items.iter().rev().find_map(|item| item.fault.as_ref());
            let Some(fault) = fault else { return Err(NO_FULL_BACKUP.to_owned().into()) };
            let text = format!("the newest backup can't be restored, since {fault}; nor can any other");
            return Err(Fault::corrupt(text).into());
        };
        self.check_doubt(self.inventory.branches.doubt_of_newest(branch, self.unix_ms))?;
        let route = self.furthest(branch, |_| true);
        let shortfall = self.beyond(branch, &route);
        if let Some(moved) = self.inventory.move_of(branch) {
            let advice = format!(
                "{moved}: restore from there; a plugin's place may need that plugin and its settings. Only if those \
                 are lost"
            );
            let Some(Fault { kind, text }) = shortfall else {
                let text = format!("{advice}, give up all writes since that change");
                return Err(self.offer(&Fault::could_not_check(text), route));
            };
            return Err(self.offer(&Fault { kind, text: format!("{advice}: {text}") }, route));
        }
        match shortfall {
            None if !route.is_empty() => Ok(self.finish(&route)),
            None => Err(NO_FULL_BACKUP.to_owned().into()),
            Some(shortfall) => Err(self.offer(&shortfall, route)),
        }
    }

    /// Users, leases and alarms change without a new revision. So the route ends with the first object that has a later
    /// revision, or else with the most advanced one at this revision.
    fn to_revision(&self, revision: i64) -> Result<Route, NoRoute> {
        let position = |backup: &ExistingBackup| backup.revision;
        let branch = match self.inventory.branches_reaching(revision)[..] {
            [] => return Err(self.name_nearest(position, revision)),
            [branch] => branch,
            [one, other, ..] => {
                let choice = self.choice(one, other);
                return Err(
                    format!("there are backups of several clusters that had a revision {revision}: {choice}").into()
                );
            }
        };
        let mut route = self.furthest(branch, |full| full.revision <= revision);
        if let Some(later) = route.iter().position(|link| link.backup.revision > revision) {
            route.truncate(later + 1);
            return Ok(self.finish(&route));
        }
        if route.last().is_none_or(|last| last.backup.revision < revision) {
            return Err(self.name_nearest(position, revision));
        }
        Ok(Route { is_partial: self.beyond(branch, &route).is_some(), ..self.finish(&route) })
    }

    fn to_time(&self, at_ms: u64) -> Result<Route, NoRoute> {
        let refusal = || self.name_nearest(|backup| backup.taken_ms.cast_signed(), at_ms.cast_signed());
        let dated = self.inventory.links.iter().filter(|link| link.backup.taken_ms <= at_ms);
        let branch = dated.max_by_key(|link| link.backup.taken_ms).ok_or_else(refusal)?.backup.branch;
        self.check_doubt(self.inventory.branches.doubt_of(branch, at_ms, self.unix_ms))?;
        let anchor = time::Anchor::of(self.inventory.links_of(branch), at_ms).ok_or_else(refusal)?;
        let mut route = self.furthest(branch, |full| anchor.includes(full) && full.taken_ms <= at_ms);
        let time_cut = anchor.cut(&mut route).ok_or_else(refusal)?;
        Ok(Route { time_cut: Some(time_cut), ..self.finish(&route) })
    }

    /// Begins with the latest full backup up to `after`. If that leads no further, it begins with the next one, whose
    /// MVCC history may reach back. The route is empty if there is neither.
    fn through_span(&self, after: i64, through: i64) -> Result<Route, NoRoute> {
        let branch = self.request.cluster.ok_or_else(|| "a span of revisions needs a cluster".to_owned())?;
        let mut route = self.furthest(branch, |full| full.revision <= after);
        if route.last().is_none_or(|last| last.backup.revision <= after) {
            let fulls =
                self.inventory.links_of(branch).filter(|link| link.start == Start::Full && self.is_readable(link));
            let Some(next) = fulls.map(|full| full.backup.revision).filter(|revision| *revision > after).min() else {
                let passed_over = self.unreadable.iter().map(Unreadable::text).collect();
                return Ok(Route { passed_over, ..Route::whole([]) });
            };
            route = self.furthest(branch, |full| full.revision <= next);
        }
        route.truncate(route.partition_point(|link| link.backup.revision < through) + 1);
        Ok(self.finish(&route))
    }

    fn is_readable(&self, link: &Link) -> bool {
        self.unreadable.iter().all(|unreadable| unreadable.backup.id != link.backup.id)
    }

    /// The route that reaches furthest from the latest of some full backups. Empty if none of them can be read.
    fn furthest(&self, branch: u64, may_begin: impl Fn(&ExistingBackup) -> bool) -> Vec<&Link> {
        let (fulls, mut others): (Vec<&Link>, Vec<&Link>) =
            self.inventory.links_of(branch).partition(|link| link.start == Start::Full);
        let mut fulls = Vec::from_iter(fulls.into_iter().filter(|full| may_begin(&full.backup)));
        fulls.sort_by_key(|full| full.backup.order());
        if failpoint::is_enabled(Failpoint::RestoreByOneChain) {
            fulls.drain(..fulls.len().saturating_sub(1));
        }
        let Some(mut last) = fulls.into_iter().rfind(|full| self.is_readable(full)) else { return Vec::new() };
        others.retain(|link| link.position() >= last.position() && self.is_readable(link));
        others.sort_by_key(|link| link.start.index());
        let wants_dates = matches!(self.request.point, RestorePoint::Time(_));
        let (mut unseen, mut candidates, mut route) = (others.into_iter().peekable(), Vec::new(), vec![last]);
        loop {
            candidates.extend(std::iter::from_fn(|| unseen.next_if(|link| link.start.index() <= last.backup.index)));
            // An increment without entries still shows that no write came before its date.
            let adds_date =
                |link: &Link| link.backup.taken_ms > last.backup.taken_ms && (wants_dates || link.follows(last));
            candidates.retain(|link| {
                link.position() > last.position() || link.position() == last.position() && adds_date(link)
            });
            let usable = candidates.iter().filter(|link| link.continues(last));
            let Some(next) = usable.max_by_key(|link| link.preference(last)) else { return route };
            last = next;
            route.push(last);
        }
    }

    /// Says which writes of a branch a route does not reach. `None` if none is known.
    fn beyond(&self, branch: u64, route: &[&Link]) -> Option<Fault> {
        let end = route.last();
        let is_beyond = |link: &&Link| end.is_none_or(|end| link.has_more_than(end));
        let stranded = self.inventory.links_of(branch).filter(is_beyond).map(|link| link.backup.revision).max();
        // One that is no longer listed counts too.
        let failed = self.unreadable.iter().filter(|failed| failed.backup.branch == branch).filter(|failed| {
            let is_later = end.is_none_or(|end| failed.backup.revision > end.backup.revision);
            self.inventory.link(&failed.backup.id).map_or(is_later, |link| is_beyond(&link))
        });
        if let Some(first) = failed.clone().min_by_key(|failed| failed.backup.order()) {
            let revision = failed.map(|failed| failed.backup.revision).chain(stranded).max()?;
            let text =
                format!("the newest writes, up to revision {revision}, can't be restored, since {}", first.text());
            return Some(Fault { kind: first.reason.kind, text });
        }
        let is_missed = |item: &&InventoryItem| match item.branch {
            Some(_) => {
                self.inventory.link(&item.backup.id).filter(is_beyond).is_some_and(|link| link.backup.branch == branch)
            }
            None => self.is_lost_beyond(&item.backup, branch, route),
        };
        let faulty = self.inventory.items.iter().rev().filter(|item| item.fault.is_some());
        if let Some(fault) = faulty.filter(is_missed).find_map(|item| item.fault.as_ref()) {
            return Some(Fault::corrupt(format!("the newest backup can't be restored, since {fault}")));
        }
        let end = &end?.backup;
        let hole = self.inventory.tail_of(branch).and_then(|tail| tail.hole).filter(|hole| *hole > end.revision);
        let revision = stranded.max(hole)?;
        let end = describe_end(end);
        Some(Fault::corrupt(format!(
            "the newest writes, up to revision {revision}, can't be restored, since the piece after {end} is lost"
        )))
    }

    /// Whether a backup of which only the id is left may have had writes that a route lacks.
    fn is_lost_beyond(&self, lost: &ExistingBackup, branch: u64, route: &[&Link]) -> bool {
        let Some(end) = route.last().map(|link| &link.backup) else { return true };
        let may_be_own = self.inventory.links.iter().all(|link| link.backup.branch == branch)
            || self.inventory.links_of(branch).any(|link| link.backup.id < lost.id);
        let is_in_segments = lost.revision == end.revision && SegmentId::parse(&end.id).is_some();
        may_be_own && (lost.revision > end.revision || lost.id > end.id && !is_in_segments)
    }

    fn finish(&self, route: &[&Link]) -> Route {
        let (first, last) = (&route[0].backup, &route[route.len() - 1].backup);
        let is_listed = |failed: &&Unreadable| self.inventory.link(&failed.backup.id).is_some();
        let failed = self.unreadable.iter().filter(is_listed).map(Unreadable::text);
        let is_on_way = |item: &&InventoryItem| {
            item.branch.is_none() && item.backup.id > first.id && item.backup.revision <= last.revision
        };
        let lost = self.inventory.items.iter().filter(is_on_way).filter_map(|item| item.fault.as_ref());
        let passed_over = failed.chain(lost.map(|fault| format!("backup {fault}"))).collect();
        Route { passed_over, seam: Seam::of(route), ..Route::whole(route.iter().map(|link| &link.backup)) }
    }

    /// Refuses the newest state, and offers the end of a route. Without one, it offers the latest other branch.
    fn offer<'a>(&'a self, shortfall: &Fault, mut route: Vec<&'a Link>) -> NoRoute {
        if route.is_empty() {
            let mut fulls = self.inventory.links.iter().filter(|link| link.start == Start::Full);
            let other = fulls.rfind(|full| self.is_readable(full));
            route = other.map(|full| self.furthest(full.backup.branch, |_| true)).unwrap_or_default();
        }
        let Some(end) = route.last().map(|link| &link.backup) else {
            return NoRoute { kind: shortfall.kind, ..format!("{shortfall}; nor can any other").into() };
        };
        let (flag_style, names) = (self.request.flag_style, self.inventory.cluster_names());
        let cluster = names.get(&end.branch).filter(|_| names.len() > 1);
        let cluster = cluster.map(|name| format!(" {} {name:x}", flag_style.flag("cluster"))).unwrap_or_default();
        let flag = flag_style.flag("revision");
        let remedy = self.unless_key_is_found(end);
        let text = format!("{shortfall}; {remedy}for the newest state before it, add {flag} {}{cluster}", end.revision);
        NoRoute { text, fallback: route.into_iter().map(|link| link.backup.clone()).collect(), kind: shortfall.kind }
    }

    /// Begins the offer of the state at `end`, if later writes may lack only their key. The offer would drop them.
    fn unless_key_is_found(&self, end: &ExistingBackup) -> &'static str {
        let is_locked =
            |failed: &Unreadable| failed.backup.order() > end.order() && failed.reason.kind == FaultKind::KeyMissing;
        match self.unreadable.iter().any(is_locked) {
            true => "give the key that opens it, and nothing is lost. Only if that key is gone for good: ",
            false => "",
        }
    }

    /// Refuses a revision or a time, and names the restore points on both sides of it.
    fn name_nearest(&self, position: fn(&ExistingBackup) -> i64, wanted: i64) -> NoRoute {
        let is_early = |backup: &ExistingBackup| position(backup) <= wanted;
        let routes = self.inventory.branches.iter().map(|branch| self.furthest(branch.id, is_early));
        let early = routes.map(|route| Vec::from_iter(route.into_iter().take_while(|link| is_early(&link.backup))));
        let fallback = early.max_by_key(|route| route.last().map(|link| position(&link.backup))).unwrap_or_default();
        let before = fallback.last().map(|link| &link.backup);
        let fulls = self.inventory.links.iter().filter(|link| link.start == Start::Full && self.is_readable(link));
        let after = fulls.map(|link| &link.backup).filter(|full| !is_early(full)).min_by_key(|full| position(full));
        let failed =
            self.unreadable.iter().filter(|failed| before.is_none_or(|end| failed.backup.order() > end.order()));
        let failed = failed.min_by_key(|failed| failed.backup.order()).map(Unreadable::text);
        let reaching = self.inventory.items.iter().find(|item| position(&item.backup) >= wanted);
        let lost = reaching.and_then(|item| Some(item.fault.as_ref()?.to_string()));
        let hole =
            before.and_then(|end| self.inventory.tail_of(end.branch).filter(|tail| tail.end().id == end.id)?.hole);
        let reason = failed.or(lost).or(hole.map(|_| "a piece of the tail is lost".to_owned()));
        let nearest = Vec::from_iter(before.into_iter().chain(after).map(describe_end)).join(", or ");
        let mut text = match (reason, nearest.is_empty()) {
            (None, true) => NO_FULL_BACKUP.to_owned(),
            (Some(reason), true) => {
                format!("no backup reaches that moment, since {reason}; no backup has an earlier state")
            }
            (reason, false) => {
                let reason = reason.map(|reason| format!(", since {reason}")).unwrap_or_default();
                let remedy = before.map(|end| self.unless_key_is_found(end)).unwrap_or_default();
                format!("no backup reaches that moment{reason}: {remedy}the nearest that can be restored is {nearest}")
            }
        };
        if let Some(moved) = before.and_then(|end| self.inventory.move_of(end.branch)) {
            text = format!("{text}; {moved}");
        }
        NoRoute { fallback: fallback.into_iter().map(|link| link.backup.clone()).collect(), ..text.into() }
    }

    fn check_doubt(&self, doubt: Option<Doubt<'_>>) -> Result<(), String> {
        Err(match doubt {
            None => return Ok(()),
            Some(Doubt::Overlap { own, other }) => format!(
                "there are backups of several clusters, taken at the same time: {}",
                self.choice(other.id, own.id)
            ),
            Some(Doubt::Rival { own, earlier }) => format!(
                "there are backups of several clusters: one ends with {}, and a later one with {}. The later one may \
                 have lost its data and begun anew: {}",
                describe_end(&earlier.newest),
                describe_end(&own.newest),
                self.choice(earlier.id, own.id)
            ),
            Some(Doubt::Misdated(newest)) => format!(
                "the newest backup is unclear, since {} is dated in the future: check this machine's clock, or name a \
                 cluster by {}, or a revision ({} for this backup)",
                newest.id,
                self.request.flag_style.flag("cluster"),
                newest.revision
            ),
        })
    }

    fn choice(&self, one: u64, other: u64) -> String {
        let flag = self.request.flag_style.flag("cluster");
        let branches = &self.inventory.all_branches;
        format!("name one by {flag}, such as {} or {}", branches.label(one), branches.label(other))
    }

    /// Refuses the backups of other machines, if the target has those of the member that restores too. A rehearsal
    /// looks like the successor of a cluster that has written nothing since.
    pub(crate) fn check_is_own(&self, branch: u64, has_own_flags: impl Fn(&Branch) -> bool) -> Result<(), String> {
        let branches = &self.inventory.all_branches;
        let is_guessed = self.request.cluster.is_none() && self.request.point.last_revision().is_none();
        let Some(chosen) = branches.get(branch).filter(|chosen| is_guessed && !chosen.initial_members.is_empty())
        else {
            return Ok(());
        };
        let own = Vec::from_iter(branches.iter().filter(|other| has_own_flags(other) && !other.is_empty()));
        if own.iter().any(|own| own.cluster == chosen.cluster || branches.descends_from(own.id, chosen.id)) {
            return Ok(());
        }
        let Some(own) = own.into_iter().max_by_key(|own| own.newest.taken_ms) else { return Ok(()) };
        Err(format!(
            "there are backups of several clusters. The first had the peer URLs and the token of this member, and the \
             second, which may be a rehearsal, had others: {}",
            self.choice(own.id, chosen.id)
        ))
    }
}

#[cfg(test)]
mod tests;
