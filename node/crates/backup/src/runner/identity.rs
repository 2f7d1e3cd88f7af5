//! Keeps the cluster's [history record](crate::history::record) up to date. Every member does so, even one without a
//! backup target.

use std::io;

use kuorum_base::failpoint::{self, Failpoint};
use kuorum_base::{debug, info, warn};
use kuorum_proto::kuorum::v1::{BackupCatalogCommand, HistoryRecord};
use kuorum_state::refusal::Refusal;

use super::BackupRunner;
use crate::history::record::{self, Knowledge, Renewal};

impl BackupRunner {
    /// Adds what this member knows to the history record. After a failure, the next poll tries again. Until then this
    /// member finds its branch as it does without a record.
    pub(super) fn record_history(&mut self) {
        let env = &self.deps.env;
        if !env.may_record_history() || env.raft().leader.is_none() {
            return;
        }
        if self.state.must_fork()
            && let Err(error) = self.draw_renewal()
        {
            // The ID stays in memory, and the next write of the backup state saves it.
            warn!("the new history ID can't be saved: check this member's disk", error = error.to_string());
        }

        if let Err(refusal) = self.propose_history() {
            debug!("recording the history ID failed; retrying", error = refusal.to_string());
        }
    }

    /// Returns the ID for the fork that this member must begin. The first call draws and saves it.
    pub(super) fn draw_renewal(&mut self) -> io::Result<u64> {
        if let Some(renewal) = self.state.renewal() {
            return Ok(renewal.id);
        }
        let id = self.deps.env.random();
        self.state.set_renewal(Renewal { id, replaces: None })?;
        Ok(id)
    }

    /// Returns the history record, unless this member has forked from that history and has yet to renew its ID.
    pub(super) fn settled_history(&self) -> Option<HistoryRecord> {
        let record = self.deps.history()?;
        let is_outdated = self.state.renewal().is_some_and(|renewal| renewal.is_pending(&record));
        if is_outdated { None } else { Some(record) }
    }

    /// Returns true if the cluster has got another history ID since the cached listing chose this member's branch.
    pub(super) fn has_history_changed(&self) -> bool {
        self.settled_history().is_some_and(|record| Some(record.id) != self.listing.history_id)
    }

    /// Returns true if this member may begin a branch with the id that its last listing has chosen.
    ///
    /// Without a history record that id is the member's own choice. But the member may only lag, and the other members
    /// may be writing under the recorded ID. The two branches would then look like two clusters. So the member catches
    /// up first, and must list again if that brings it a record.
    pub(super) fn confirm_first_branch(&mut self) -> bool {
        if self.listing.history_id.is_some() || failpoint::is_enabled(Failpoint::LaggingMemberBeginsBranch) {
            return true;
        }
        if self.deps.env.raft().leader.is_none() || self.deps.env.read_index().is_err() {
            return false;
        }

        self.record_history();
        !self.has_history_changed()
    }

    /// Proposes the completed record, if it differs from the cluster's.
    fn propose_history(&self) -> Result<(), Refusal> {
        // Nearly every call ends here, without a message to another member.
        if self.history_change(&|| 0).is_none() {
            return Ok(());
        }

        // A member that lags would judge by an older record.
        let env = &self.deps.env;
        env.read_index()?;
        let Some(command) = self.history_change(&|| env.random()) else { return Ok(()) };
        let id = command.history.as_ref().map_or(0, |record| record.id);
        env.change_catalog(command)?;
        info!("recorded the history ID", "history-id" = format!("{id:x}"));
        Ok(())
    }

    /// Returns the command that adds this member's knowledge to the record. `None` if it has nothing to add.
    fn history_change(&self, random: &dyn Fn() -> u64) -> Option<BackupCatalogCommand> {
        let catalog = self.deps.env.catalog()?;
        let branch = self.state.branch();
        let is_listing_current = self.listing.history_id == catalog.history.as_ref().map(|record| record.id);
        let known = Knowledge {
            founding: self.deps.settings.founding,
            branch,
            has_backups: is_listing_current && branch == Some(self.listing.branch) && self.listing.newest.is_some(),
            began_ms: self.own_bootstrap.bootstrap.map(|bootstrap| bootstrap.began_ms),
            renewal: self.state.renewal(),
            unix_ms: self.deps.unix_ms(),
        };

        let history = Some(record::completed(catalog.history.as_ref(), known, random));
        if history == catalog.history {
            return None;
        }
        Some(BackupCatalogCommand { expected_version: catalog.version, target: None, history })
    }
}
