//! Serves operators' requests, and publishes the outcome of each step.

use kuorum_base::clock::{date, unix_ms};
use kuorum_base::{error, info, metrics};
use kuorum_state::policy::backup::Existing;

use super::{Host, RETRY_MS, RETRY_MS_MAX};
use crate::backup::{Request, Taken, name::Kind, place::Place, taking::Failure};

/// A backup younger than this satisfies an operator's request, if nothing has changed since.
const FRESH_MS: u64 = 10_000;
/// How long a backup may be due before it is reported as overdue.
const OVERDUE_MS: u64 = 1_800_000;

impl Host {
    /// Takes a backup for an operator, whoever's turn it is.
    pub(super) fn serve(&mut self, request: Request) {
        let Some(mut place) = self.parts.places.choose() else {
            let reason = match self.parts.places.are_there() {
                true => "the backup-target plugin is not ready on this member: see kuorum plugin list",
                false => "this member takes no backups: start it with --backup-dir",
            };
            return (request.done)(Err(reason.to_owned()));
        };
        let outcome = self.take_now(&mut place, &request).and_then(|taken| self.check_listed(&mut place, taken));
        let told = outcome.clone().map_err(|failure| failure.to_string());
        self.settle(outcome.map(drop));
        (request.done)(told);
    }

    fn take_now(&mut self, place: &mut Place, request: &Request) -> Result<Taken, Failure> {
        self.list(place)?;
        if request.accepts_loss {
            self.notes.set_loss(None)?;
            self.show_loss();
        }
        // An entry that was just acknowledged may not be in the spool yet.
        self.collector.collect();
        let Some(newest) = self.newest.clone().filter(|_| !request.is_full) else {
            return self.take(&mut *place.target, None);
        };
        let is_fresh = unix_ms().checked_sub(newest.taken_ms).is_some_and(|age_ms| age_ms < FRESH_MS);
        if is_fresh && self.owns_newest() && self.base().is_some() && !self.has_changes() {
            // The newest backup is recent and lacks nothing.
            let Existing { id, revision, bytes, .. } = newest;
            let kind = if newest.base.is_none() { Kind::Full } else { Kind::Increment };
            return Ok(Taken { location: id.clone(), id, kind, revision, bytes });
        }
        self.take(&mut *place.target, Some(&newest.id))
    }

    /// Refreshes the listing, since another member may have taken backups.
    pub(super) fn list_for_operator(&mut self) {
        let Some(mut place) = self.parts.places.choose().filter(|_| self.now_ms() >= self.asked_list_at_ms) else {
            return;
        };
        let outcome = self.list(&mut place);
        // A successful listing says nothing about writes, so it clears no error. A known error is not counted again.
        if outcome.is_err() && self.parts.handle.trouble().is_none() {
            self.settle(outcome);
        }
    }

    /// Checks that the target lists a backup that it has accepted. An operator may rely on the backup before it is verified.
    fn check_listed(&mut self, place: &mut Place, taken: Taken) -> Result<Taken, Failure> {
        let unsure =
            |failure| Failure::new(format!("the target accepted {}, but listing it failed: {failure}", taken.location));
        self.list(place).map_err(unsure)?;
        if self.object(&taken.id).is_some_and(|listed| listed.is_complete) {
            return Ok(taken);
        }
        Err(Failure::new(format!("the target accepted {}, but does not list it: check the target", taken.location)))
    }

    /// Publishes the outcome of a step, and backs off after a failure.
    pub(super) fn settle(&mut self, outcome: Result<(), Failure>) {
        let now_ms = self.now_ms();
        let trouble = match &outcome {
            Ok(()) => {
                let distrust = || self.distrusted.as_ref().map(|(reason, _)| reason.clone());
                let silence = || {
                    let plugin = self.planner.silent()?;
                    Some(format!("the plugin {plugin} returned no backup plan, so old backups are not deleted"))
                };
                let trouble = self.parts.places.trouble().or_else(|| self.overdue(now_ms));
                trouble.or_else(distrust).or_else(silence)
            }
            Err(failure) => Some(failure.to_string()),
        };
        match outcome {
            Ok(()) => self.retry_ms = RETRY_MS,
            Err(failure) => {
                metrics::get().backups().failures.increment(1);
                self.next_ms = now_ms + pause_ms(self.retry_ms, failure.retry_ms);
                // The failed step may have changed the target, so list it again.
                self.list_at_ms = 0;
                self.retry_ms = (2 * self.retry_ms).min(RETRY_MS_MAX);
            }
        }
        if trouble != self.parts.handle.trouble() {
            match &trouble {
                Some(reason) => error!("there is no new backup", reason = reason.as_str()),
                None => info!("backups have resumed"),
            }
            self.parts.handle.set_trouble(trouble);
        }
    }

    fn overdue(&self, now_ms: u64) -> Option<String> {
        let due_ms = self.due_since_ms?;
        let last = self.newest.as_ref().map_or("there is none".to_owned(), |last| date::exact(last.taken_ms));
        (now_ms - due_ms > OVERDUE_MS).then(|| format!("a backup is overdue, the last one: {last}"))
    }
}

/// The backoff after a failure. The hint comes from a plugin or a server, so it is capped.
fn pause_ms(retry_ms: u64, hint_ms: u32) -> u64 {
    retry_ms.max(hint_ms.into()).min(RETRY_MS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_server_puts_backups_off_for_long() {
        assert_eq!([0, 30_000, u32::MAX].map(|hint_ms| pause_ms(RETRY_MS, hint_ms)), [RETRY_MS, 30_000, RETRY_MS_MAX]);
    }
}
