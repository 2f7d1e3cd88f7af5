//! The messages with which a restore is refused. Each gives the reason, and a next step if there is one.

use kuorum_base::clock::date;
use kuorum_snapshot::fault::{Fault, FaultKind};
use kuorum_state::policy::backup::ExistingBackup;

use super::{NoRoute, Reading};
use crate::gap::describe_end;
use crate::history::moves::Move;
use crate::history::{Branch, Doubt};
use crate::inventory::Link;

const NO_FULL_BACKUP: &str =
    "there is no full backup in this location: check the path of the directory, or the bucket and prefix in the URL";
const NO_OTHER_BACKUP: &str = "no other backup can be restored either";

/// The scale on which a restore point is given.
#[derive(Clone, Copy)]
pub(super) enum Axis {
    Revision,
    /// Unix time in milliseconds.
    Time,
}

impl Axis {
    /// Returns the end of a backup on this scale.
    fn end_of(self, backup: &ExistingBackup) -> i64 {
        match self {
            Self::Revision => backup.revision,
            Self::Time => backup.taken_ms.cast_signed(),
        }
    }
}

/// Refuses a restore from a target that has no full backup.
pub(super) fn no_full_backup() -> NoRoute {
    NO_FULL_BACKUP.to_owned().into()
}

/// Refuses a restore of a cluster that has no backup in the target.
pub(super) fn unknown_cluster(cluster: u64) -> NoRoute {
    format!("there is no backup of cluster {cluster:x}: `kuorum backup list` shows the clusters").into()
}

impl Reading<'_> {
    /// Refuses a restore from a target that has no complete backup. Names the newest lost backup, if there is one.
    pub(super) fn refuse_without_complete_backup(&self) -> NoRoute {
        let newest_fault = self.inventory.items.iter().rev().find_map(|item| item.fault.as_ref());
        let Some(fault) = newest_fault else {
            return no_full_backup();
        };
        Fault::corrupt(format!("the newest backup can't be restored, since {fault}; {NO_OTHER_BACKUP}")).into()
    }

    /// Refuses to restore the newest state of a branch whose newer backups are in another target. Offers the end of
    /// `route` instead. `shortfall` names the writes in this target that the route does not reach.
    pub(super) fn refuse_moved<'a>(&'a self, moved: &Move, shortfall: Option<Fault>, route: Vec<&'a Link>) -> NoRoute {
        let advice = format!(
            "{moved}: restore from there. If a plugin wrote them, you may need that plugin and its settings. Only if \
             the newer backups are lost"
        );
        let reason = match shortfall {
            Some(Fault { kind, text }) => Fault { kind, text: format!("{advice}, use this target: {text}") },
            None => Fault::could_not_check(format!("{advice}, give up all writes since that change")),
        };
        self.refuse_with_offer(&reason, route)
    }

    /// Refuses to restore the newest state, and names the flags that restore the end of `route` instead. If `route` is
    /// empty, offers the branch with the latest readable full backup.
    pub(super) fn refuse_with_offer<'a>(&'a self, reason: &Fault, mut route: Vec<&'a Link>) -> NoRoute {
        if route.is_empty()
            && let Some(full) = self.readable_fulls().next_back()
        {
            route = self.furthest_route(full.branch, |_| true);
        }
        let Some(Link { backup: end, .. }) = route.last() else {
            return self.refuse_without_offer(reason);
        };

        let flags = self.flags_for(end);
        let key_advice = self.key_advice(end);
        let text = format!("{reason}; {key_advice}to restore the newest state before that, add {flags}");
        NoRoute { text, fallback: backups_of(&route), kind: reason.kind }
    }

    /// Returns the flags that choose the state at the end of a backup.
    fn flags_for(&self, end: &ExistingBackup) -> String {
        let flag_style = self.request.flag_style;
        let mut flags = format!("{} {}", flag_style.flag("revision"), end.revision);
        let history_ids = self.inventory.history_ids();
        if history_ids.len() > 1 && history_ids.contains(&end.branch) {
            flags = format!("{flags} {} {:x}", flag_style.flag("cluster"), end.branch);
        }
        flags
    }

    /// Refuses a restore when no backup at all can be read.
    fn refuse_without_offer(&self, reason: &Fault) -> NoRoute {
        // With a wrong key every object fails in the same way, so no single one is named.
        let is_wrong_key = reason.kind == FaultKind::KeyMissing
            && self.unreadable.iter().all(|failed| failed.reason.kind == FaultKind::KeyMissing);
        let text = match self.unreadable.first() {
            Some(first) if is_wrong_key && self.inventory.moves.is_empty() => {
                format!("these backups can't be decrypted: {}", first.reason)
            }
            Some(_) | None => format!("{reason}; {NO_OTHER_BACKUP}"),
        };
        NoRoute { text, fallback: Vec::new(), kind: reason.kind }
    }

    /// Returns the advice that comes before an offer to restore the state at `end`. It is empty unless a later object
    /// is unreadable only because its key is missing. The offer would drop the writes in that object without need.
    fn key_advice(&self, end: &ExistingBackup) -> &'static str {
        let mut later = self.unreadable.iter().filter(|failed| failed.backup.order() > end.order());
        if later.any(|failed| failed.reason.kind == FaultKind::KeyMissing) {
            "add the secret key of that backup to the key file, and nothing is lost. Only if that key is gone for \
             good: "
        } else {
            ""
        }
    }

    /// Refuses a revision or a time that no route reaches, and names the nearest restore points on both sides of it.
    pub(super) fn refuse_with_nearest(&self, axis: Axis, wanted: i64) -> NoRoute {
        let fallback = self.nearest_route_before(axis, wanted);
        let before = fallback.last().map(|link| &link.backup);
        let later_fulls = self.readable_fulls().filter(|full| axis.end_of(full) > wanted);
        let after = later_fulls.min_by_key(|full| axis.end_of(full));

        let nearest = match (before, after) {
            (Some(before), Some(after)) => Some(format!("{}, or {}", describe_end(before), describe_end(after))),
            (Some(only), None) | (None, Some(only)) => Some(describe_end(only)),
            (None, None) => None,
        };
        let mut problem = match axis {
            Axis::Revision => format!("no backup reaches revision {wanted}"),
            Axis::Time => {
                let at_ms = wanted.cast_unsigned();
                let remark = if at_ms > self.unix_ms { " (in the future)" } else { "" };
                format!("no backup reaches the time {}{remark}", date::exact(at_ms))
            }
        };
        let cause = self.why_out_of_reach(axis, wanted, before);
        if let Some(cause) = &cause {
            problem = format!("{problem}, since {cause}");
        }

        let mut text = match nearest {
            Some(nearest) => {
                let key_advice = before.map_or("", |end| self.key_advice(end));
                format!("{problem}: {key_advice}the nearest that can be restored is {nearest}")
            }
            None if cause.is_some() => format!("{problem}; no backup has an earlier state"),
            None => NO_FULL_BACKUP.to_owned(),
        };
        if let Some(moved) = before.and_then(|end| self.inventory.move_of(end.branch)) {
            // The other target may have the wanted point, so no earlier state is advised.
            text = format!("{text}; {moved}");
        } else if before.is_some() || after.is_some() {
            let mut choices: Vec<String> = before.into_iter().chain(after).map(|end| self.flags_for(end)).collect();
            choices.dedup();
            text = format!("{text}; to accept that, give {} instead", choices.join(" or "));
        }
        NoRoute { fallback: backups_of(&fallback), ..text.into() }
    }

    /// Returns the route, in any branch, that ends closest before the wanted point or at it. It may be empty.
    fn nearest_route_before(&self, axis: Axis, wanted: i64) -> Vec<&Link> {
        let is_early = |backup: &ExistingBackup| axis.end_of(backup) <= wanted;

        let mut routes: Vec<Vec<&Link>> = Vec::new();
        for branch in self.inventory.branches.iter() {
            let route = self.furthest_route(branch.id, is_early);
            routes.push(route.into_iter().take_while(|link| is_early(&link.backup)).collect());
        }

        let nearest = routes.into_iter().max_by_key(|route| route.last().map(|link| axis.end_of(&link.backup)));
        nearest.unwrap_or_default()
    }

    /// Names the first unreadable or lost object after `before`, the nearest restore point before the wanted one.
    /// Returns `None` if no such object is known.
    fn why_out_of_reach(&self, axis: Axis, wanted: i64, before: Option<&ExistingBackup>) -> Option<String> {
        let later =
            self.unreadable.iter().filter(|failed| before.is_none_or(|end| failed.backup.order() > end.order()));
        if let Some(first) = later.min_by_key(|failed| failed.backup.order()) {
            return Some(first.describe());
        }

        let reaching = self.inventory.items.iter().find(|item| axis.end_of(&item.backup) >= wanted);
        if let Some(fault) = reaching.and_then(|item| item.fault.as_ref()) {
            return Some(fault.to_string());
        }

        let before = before?;
        let tail = self.inventory.tail_of(before.branch)?;
        if tail.end().id == before.id && tail.hole.is_some() {
            return Some("a segment of the backup tail is lost".to_owned());
        }
        None
    }

    /// Refuses a revision that each of these branches had, with different content.
    pub(super) fn refuse_ambiguous_revision(&self, revision: i64, branches: &[u64]) -> NoRoute {
        let choice = self.choice_among(branches);
        format!("there are backups of several clusters that had a revision {revision}. {choice}").into()
    }

    /// Refuses to guess which branch the user means.
    pub(super) fn refuse_for_doubt(&self, doubt: &Doubt<'_>) -> NoRoute {
        let text = match doubt {
            Doubt::Overlap { own, other } => {
                let choice = self.choice_among(&[other.id, own.id]);
                format!("there are backups of several clusters, taken at the same time. {choice}")
            }
            Doubt::Rival { own, earlier } => format!(
                "there are backups of several clusters: one ends with {}, and a later one with {}. The later one may \
                 have lost its data and started empty. {}",
                describe_end(&earlier.newest),
                describe_end(&own.newest),
                self.choice_among(&[earlier.id, own.id])
            ),
            Doubt::Misdated(newest) => format!(
                "the newest backup is unclear, since {} is dated in the future: check this machine's clock. If the \
                 clock is right, choose a cluster with {}, or restore that backup with {} {}",
                newest.id,
                self.request.flag_style.flag("cluster"),
                self.request.flag_style.flag("revision"),
                newest.revision
            ),
        };
        text.into()
    }

    /// Refuses the chosen branch if it ran on other machines, and the target also has backups of the member that
    /// restores. A rehearsal looks like the successor of a cluster that has written nothing since.
    ///
    /// `has_own_flags` returns true for a branch that ran with the peer URLs and the token of that member.
    pub(crate) fn check_is_own(&self, branch: u64, has_own_flags: impl Fn(&Branch) -> bool) -> Result<(), NoRoute> {
        let is_chosen_by_user = self.request.cluster.is_some() || self.request.point.last_revision().is_some();
        if is_chosen_by_user {
            return Ok(());
        }

        let branches = &self.inventory.all_branches;
        let Some(chosen) = branches.get(branch) else { return Ok(()) };
        // Older builds do not record with which flags a cluster ran.
        if chosen.initial_members.is_empty() {
            return Ok(());
        }

        let own_branches: Vec<&Branch> = branches.iter().filter(|own| has_own_flags(own) && !own.is_empty()).collect();
        for own in &own_branches {
            if own.cluster == chosen.cluster || branches.descends_from(own.id, chosen.id) {
                return Ok(());
            }
        }
        let Some(latest_own) = own_branches.iter().max_by_key(|own| own.newest.taken_ms) else { return Ok(()) };

        let text = format!(
            "there are backups of several clusters. The first had the peer URLs and the token of this member. The \
             second had others, and may be a rehearsal. {}",
            self.choice_among(&[latest_own.id, chosen.id])
        );
        Err(text.into())
    }

    /// Returns a sentence that asks the user to choose a branch. It gives the flag for each, and describes each.
    fn choice_among(&self, candidates: &[u64]) -> String {
        let flag = self.request.flag_style.flag("cluster");
        let branches = &self.inventory.all_branches;
        let choices: Vec<String> = candidates.iter().map(|id| format!("{flag} {}", branches.label(*id))).collect();
        let sentence = format!("Choose one: {}", choices.join(", or "));

        if branches.iter().count() > candidates.len() {
            return format!("{sentence}. `kuorum backup list` shows the other clusters");
        }
        sentence
    }
}

fn backups_of(route: &[&Link]) -> Vec<ExistingBackup> {
    route.iter().map(|link| link.backup.clone()).collect()
}
