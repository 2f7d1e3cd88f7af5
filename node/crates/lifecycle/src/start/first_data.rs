//! Gives an empty data directory its first data: by a bootstrap, a join or a restore.

use std::time::Duration;

use anyhow::{Result, bail};
use kuorum_backup::restore_input;
use kuorum_base::warn;
use kuorum_config::{Config, RestoreConfig};
use kuorum_member::flags;
use kuorum_member::history::{Ancestry, History};
use kuorum_member::member_state::Phase;
use kuorum_state::cluster::{ClusterId, MemberIdentity};

use super::inspection::Inspection;
use super::{Start, StartParts};
use crate::dir::known_peers::{history_to_inherit, save_inherited};
use crate::dir::{self, LOCK_TIMEOUT, Marker, MemberDir};
use crate::peers::{QUICK_TIMEOUT, joining, poll};
use crate::plan::{Backups, Peer, Plan};
use crate::restore::{self, AutomaticBump, FirstRestore, Undone};

/// How long an initial member still answers polls before it bootstraps. The others would otherwise wait for the end of
/// its restore.
const BOOTSTRAP_LINGER: Duration = Duration::from_millis(750);

impl Start<'_> {
    /// Executes a plan for an empty directory. A restore writes a store and a WAL. Any other plan writes only an empty
    /// WAL with the member's ids. Does nothing if the directory has a WAL by now.
    pub(super) fn make_first_data(&mut self, inspection: &Inspection, plan: &Plan, peers: &[Peer]) -> Result<()> {
        let config = &inspection.config;
        let dir = MemberDir::of(config);
        if inspection.markers.has_agreed {
            warn!(
                "auto-join: bootstrapping a new cluster, since no initial member had data",
                restores = config.restore.is_some()
            );
            std::thread::sleep(BOOTSTRAP_LINGER);
        }

        let _lock = dir.lock(LOCK_TIMEOUT)?;
        if dir.has_wal()? {
            // A volume was mounted, or another process was faster.
            return Ok(());
        }

        self.set_has_made_data(true);
        self.parts.state.update(|state| {
            state.phase = Phase::Starting;
            state.wait_report = None;
        });

        if let Plan::Restore { running } = plan
            && let Some(from) = &config.restore
        {
            return self.restore(config, from, *running);
        }
        let identity = choose_identity(config, plan)?;

        // A member that joins takes over the history of its peers.
        let inherited = match plan {
            Plan::JoinAsAdded => history_to_inherit(identity.cluster_id, &poll::poll(config, QUICK_TIMEOUT)?),
            Plan::JoinRestored(_) => history_to_inherit(identity.cluster_id, peers),
            _ => None,
        };
        write_empty_wal(config, plan, identity, inherited)
    }

    /// Restores the data of `--restore-from`. `running` is the cluster that the peers already run, if any.
    ///
    /// A restore that would create a cluster which is behind its own backups is undone. That is not an error: the next
    /// plan waits, and says why.
    fn restore(&mut self, config: &Config, from: &RestoreConfig, running: Option<ClusterId>) -> Result<()> {
        if self.parts.options.restore_settings.is_some() && !restore_input::is_plugin(&from.file) {
            bail!(
                "--restore-settings is for a backup-target plugin, and {} is not one: remove --restore-settings",
                from.file.display()
            );
        }

        let recorded = MemberDir::of(config).high_water();
        let mut bump = None;
        if self.parts.options.has_automatic_bump {
            let highest_known = (self.parts.highest_backed_up)().max(recorded.revision);
            bump = Some(AutomaticBump { highest_known, running });
        }

        // Only later backups stop a restore. A target that can't be read does not, since it may be lost too.
        let survey = self.parts.survey_backups;
        let is_stale = |restored| {
            running.is_none()
                && matches!(survey(Some(restored)), Backups::AheadOfRestore(_) | Backups::AheadOfSource { .. })
        };
        let StartParts { options, state, download, .. } = *self.parts;
        let guards = FirstRestore { options, state, running, bump, is_stale: &is_stale };
        let undone = restore::at_first_start(config, from, guards, download)?;

        // The next plan must compare the backups with this restore, and not use an earlier listing.
        self.backups = None;
        self.stale_restore = None;
        match undone {
            None => {}
            Some(Undone::Stale(restored)) => {
                self.stale_restore = Some(restored);
                self.set_has_made_data(false);
            }
            Some(Undone::Superseded { cluster, ancestry }) => join_first_restore(config, cluster, ancestry)?,
        }
        Ok(())
    }

    /// Records whether the data in the directory was made by this start. Only such data is removed if the start fails.
    fn set_has_made_data(&mut self, has_made_data: bool) {
        self.has_made_data = has_made_data;
        if let Some(first_start) = &mut self.first_start {
            first_start.has_made_data = has_made_data;
        }
    }
}

/// Makes this member an initial member without data of `cluster`, which another initial member has restored. It votes
/// for that member, and gets a Raft snapshot from it.
fn join_first_restore(config: &Config, cluster: ClusterId, ancestry: Option<Ancestry>) -> Result<()> {
    let identity = MemberIdentity { cluster_id: cluster, ..flags::identity_from_flags(config) };
    // The other member may not answer polls for its history yet.
    let history = History { ancestry, ..History::new(cluster) };
    write_empty_wal(config, &Plan::JoinRestored(cluster), identity, Some(history))
}

/// Returns the cluster id and the member id with which a member without data starts under this plan. A member that was
/// added with `member add` gets them from its peers. Any other takes its member id from the flags.
fn choose_identity(config: &Config, plan: &Plan) -> Result<MemberIdentity> {
    if *plan == Plan::JoinAsAdded {
        return joining::fetch_identity(config);
    }

    let initial_member = flags::identity_from_flags(config);
    if let Plan::JoinRestored(cluster_id) = plan
        && let Some(from) = &config.restore
    {
        warn!(
            "the other members have restored the cluster already; this member gets their data, and reads no backup",
            "restore-from" = from.file,
            "cluster-id" = cluster_id.to_string()
        );
        return Ok(MemberIdentity { cluster_id: *cluster_id, ..initial_member });
    }
    Ok(initial_member)
}

/// Sets any leftover store aside, writes the markers that the plan needs, and then creates an empty WAL with these ids.
/// The caller holds the lock of the directory, and has checked that it has no WAL.
fn write_empty_wal(config: &Config, plan: &Plan, identity: MemberIdentity, inherited: Option<History>) -> Result<()> {
    let dir = MemberDir::of(config);
    dir.clear_stores()?;
    dir.remove(Marker::ForcedOut)?;

    match plan {
        Plan::JoinRestored(_) => dir.record_initial_member(config)?,
        Plan::Bootstrap if config.plugins.initial_policies.is_some() => dir.write(Marker::InitialPolicies, "")?,
        _ => {}
    }
    if config.cluster.force_new {
        warn!(
            "--force-new-cluster finds no data, and bootstraps an empty cluster; check --data-dir",
            path = dir.wal_dir().to_owned()
        );
    }

    let metadata = dir::new_wal_metadata(identity);
    if let Some(history) = inherited {
        save_inherited(&dir, metadata.data_dir, &history)?;
    }

    let wal = restore::make_empty_wal(dir.wal_dir(), metadata, flags::log_options(config))?;
    // The next inspection opens the WAL again.
    drop(wal);
    Ok(())
}
