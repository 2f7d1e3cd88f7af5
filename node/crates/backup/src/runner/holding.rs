//! Holds back the deletions that the catalog or the [hold](kuorum_state::policy::deletion_hold) does not allow yet, and
//! reports them.
//!
//! The hold is kept in a file. A restart begins the day anew if that file is missing, unreadable, or more than an hour
//! old, as it is after a long downtime or when saves have failed.

use std::io;

use kuorum_base::clock::date;
use kuorum_base::{error, info, warn};
use kuorum_state::policy::backup::deletable;
use kuorum_state::policy::deletion_hold::{DeletionHold, MassDeletion, Request, SavedHold};
use serde::{Deserialize, Serialize};

use super::BackupRunner;
use crate::catalog::{self, Deletions, Rule};
use crate::local_files::LocalPath;
use crate::status::HeldDeletion;

const FILE_NAME: &str = "held";

/// The content of the file.
#[derive(Serialize, Deserialize)]
struct HoldFile {
    saved_unix_ms: u64,
    hold: SavedHold,
}

pub(super) struct Holding {
    pub(super) hold: DeletionHold,
    path: LocalPath,
    /// The number of backups that the last review has held, and the mass deletion among them.
    count: usize,
    mass: Option<MassDeletion>,
}

impl Holding {
    /// Loads the hold from `dir`.
    pub(super) fn open(dir: &LocalPath, unix_ms: u64) -> Self {
        let path = dir.join(FILE_NAME);
        let hold = match path.read().and_then(|content| Ok(serde_json::from_slice(&content)?)) {
            // A file that is dated far ahead has an unknown age, so it counts as old too.
            Ok(HoldFile { saved_unix_ms, hold }) => DeletionHold::resume(hold, unix_ms.abs_diff(saved_unix_ms)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => DeletionHold::default(),
            Err(error) => {
                error!(
                    "the record of held backups can't be read, so their deletion waits for another day",
                    path = path.path.display().to_string(),
                    error = error.to_string()
                );
                DeletionHold::default()
            }
        };
        Self { hold, path, count: 0, mass: None }
    }

    fn save(&mut self, unix_ms: u64) {
        let Some(saved) = self.hold.take_unsaved() else { return };
        let file = HoldFile { saved_unix_ms: unix_ms, hold: saved.clone() };
        let content = serde_json::to_vec(&file).expect("the keys of its map are strings");
        if let Err(error) = self.path.replace(&content) {
            error!("the record of held backups can't be saved", error = error.to_string());
        }
    }
}

impl BackupRunner {
    /// Returns those of the deletions requested under `rule` that are allowed now, in the order of deletion, and
    /// publishes what is held. Allows nothing unless the catalog is up to date with that rule.
    pub(super) fn allowed_deletions(&mut self, rule: Option<Rule>, requested: &[String]) -> Vec<String> {
        let is_catalog_current = rule == self.record.rule && rule == self.schedule.rule() && self.record.failures == 0;
        let has_plan = is_catalog_current && self.schedule.failing_plugin().is_none();
        // Without a leader, no operator can correct the schedule, and this member would not see a correction.
        let has_leader = self.deps.env.raft().leader.is_some();
        let Some(rule) = rule.filter(|_| has_plan && has_leader) else {
            self.pause_hold();
            return Vec::new();
        };

        let now_ms = self.now_ms();
        let backups = &self.listing.backups;
        let Deletions { mut due, to_review, promised } =
            catalog::deletions(&self.record.target.chains, backups, requested, rule, self.clocks.retention.time_ms);
        // The flags go by the retention clock, and not by the wall clock.
        let is_clock_distrusted = matches!(rule, Rule::Plugin(_)) && self.clocks.retention.is_distrusted();
        let request = Request { backups, ids: &to_review, schedule: rule.schedule_id(), is_clock_distrusted };
        let verdict = self.holding.hold.review(now_ms, request);
        self.holding.save(self.deps.unix_ms());

        due.extend(verdict.allowed);
        let allowed = deletable(backups, &due);

        if verdict.mass.is_some() {
            self.schedule.confirm_soon(now_ms);
        }
        self.holding.count = promised.len() + verdict.held;
        self.holding.mass = verdict.mass;
        self.publish_held();
        allowed
    }

    /// Puts off the deletions that wait, until the next plan is reviewed.
    pub(super) fn pause_hold(&mut self) {
        self.holding.hold.pause();
        self.publish_held();
    }

    /// Publishes the held backups, and logs when a hold begins or ends.
    fn publish_held(&self) {
        let Holding { count, mass, .. } = self.holding;
        let as_u32 = |count| u32::try_from(count).unwrap_or(u32::MAX);
        let mass = mass.map(|mass| HeldDeletion {
            backups: as_u32(mass.backups),
            full_backups: as_u32(mass.full_backups),
            at_ms: self.deps.unix_ms().saturating_add(mass.left_ms),
        });
        let (count_before, mass_before) = self.deps.handle.set_held(as_u32(count), mass);

        match (mass_before, mass) {
            (None, Some(HeldDeletion { backups, at_ms, .. })) => {
                let at = date::text(at_ms);
                warn!(
                    "a mass deletion of backups waits for a day: correct the backup schedule to stop it, or run \
                     `kuorum backup now --accept-retention` to delete them now",
                    count = u64::from(backups),
                    at = at.as_str()
                );
                self.schedule.remark(&format!("the mass deletion of {backups} backups waits until {at}"));
            }
            (Some(_), None) => info!("the mass deletion of backups is no longer held"),
            (None, None) if count_before == 0 && count > 0 => {
                info!("backups that an earlier schedule has kept are not deleted yet", count = count);
                self.schedule.remark(&format!("{count} backups that an earlier schedule has kept are not deleted yet"));
            }
            (None, None) | (Some(_), Some(_)) => {}
        }
    }
}
