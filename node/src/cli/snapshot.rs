//! `kuorum snapshot`: saves a store to a file, and restores data directories from such files.
//!
//! It takes the flags of `etcdctl snapshot` and `etcdutl snapshot`, and prints what they print. Only `save` calls a
//! member.

mod output;
mod salvage;
mod save;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand, ValueEnum};
use kuorum_backup::FlagStyle;
use kuorum_backup::restore_input::{self, RestoreInput};
use kuorum_client::access::ClusterFlags;
use kuorum_client::scratch_dir::ScratchDir;
use kuorum_client::usage::UsageError;
use kuorum_config::{Command, Config, Options, RestoreConfig, RestoreMoment};
use kuorum_lifecycle::restore;
use kuorum_plugin_tools::arguments::PluginSetup;
use kuorum_plugin_tools::local_target::{self, LocalTarget};
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_snapshot::{PolicyReport, RestoreSummary, SnapshotStatus};

#[derive(Subcommand, Debug)]
pub(super) enum SnapshotCommand {
    /// Save one member's store to a file. With authentication on, this needs root.
    Save {
        /// The file to write, or - for standard output.
        file: PathBuf,
        /// Has no effect. Scripts pass it to all snapshot commands.
        #[arg(short, long, hide = true)]
        write_out: Option<SnapshotFormat>,
        /// Has no effect.
        #[arg(long, hide = true)]
        initial_memory_map_size: Option<OsString>,
        #[command(flatten)]
        member: ClusterFlags,
    },
    /// Show the hash, revision and size of a snapshot of Kuorum or of etcd 3.4 to 3.7.
    Status {
        /// The snapshot.
        file: PathBuf,
        #[command(flatten)]
        common: EtcdutlFlags,
    },
    /// Restore a snapshot into a temporary directory, and compare all of it with the file.
    Verify {
        /// The snapshot.
        file: PathBuf,
        /// Accept a file without a hash at its end.
        #[arg(long)]
        skip_hash_check: bool,
        #[command(flatten)]
        verify: VerifyFlags,
        #[command(flatten)]
        common: EtcdutlFlags,
    },
    /// Create the data directory of a new cluster's member. Restore the same file on every member.
    Restore(Box<RestoreArgs>),
    /// Save what is intact in the data directory of a stopped member, and list what is left out.
    Salvage(salvage::SalvageArgs),
}

#[derive(Args, Debug)]
pub(super) struct EtcdutlFlags {
    /// The output format.
    #[arg(short, long, value_name = "FORMAT", default_value = "simple")]
    write_out: SnapshotFormat,
    /// Has no effect. etcdutl waits this long for a file lock.
    #[arg(long, hide = true)]
    timeout: Option<OsString>,
    /// Has no effect. etcdutl maps this much of the file.
    #[arg(long, hide = true)]
    initial_memory_map_size: Option<OsString>,
}

#[derive(ValueEnum, Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SnapshotFormat {
    Simple,
    Table,
    Json,
    Fields,
}

#[derive(Args, Debug)]
pub(super) struct VerifyFlags {
    /// A directory with free space for the restore (default: the system's temporary directory).
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
    /// The age secret key, for encrypted files.
    #[arg(long, alias = "restore-identity", value_name = "FILE")]
    pub(super) identity: Option<PathBuf>,
}

impl VerifyFlags {
    pub(super) fn keys(&self) -> Result<DecryptionKeys> {
        Ok(DecryptionKeys::read(self.identity.as_deref())?)
    }

    pub(super) fn work_dir(&self) -> PathBuf {
        self.work_dir.clone().unwrap_or_else(std::env::temp_dir)
    }
}

/// Most values stay unparsed here, because the server's configuration checks them.
#[derive(Args, Debug)]
pub(super) struct RestoreArgs {
    /// The same as --restore-from, as etcdutl takes it.
    file: Option<PathBuf>,
    /// The backups, named as in --backup-to. It also takes a snapshot, the data directory of a stopped etcd, or a
    /// backup-target plugin.
    #[arg(long, value_name = "URL")]
    restore_from: Vec<PathBuf>,
    /// An older name of --restore-from. The other flags also work without their `restore-` prefix.
    #[arg(long, value_name = "URL")]
    from: Vec<PathBuf>,
    /// Point-in-time restore from backups: the store at revision N. Changes that create no revision, such as new users
    /// or leases, are included if they were made before revision N+1.
    #[arg(long = "restore-revision", alias = "revision", value_name = "N")]
    revision: Option<OsString>,
    /// Point-in-time restore from backups: the store at a time, such as 2026-12-19T18:20:00Z or '10m ago'.
    #[arg(long = "restore-time", alias = "time")]
    time: Option<OsString>,
    /// The history ID of the cluster to restore, if several share the target. See `kuorum backup list`.
    #[arg(long = "restore-cluster", alias = "cluster", value_name = "ID")]
    cluster: Option<OsString>,
    /// The age secret key, for encrypted backups.
    #[arg(long = "restore-identity", alias = "identity", value_name = "FILE")]
    identity: Option<PathBuf>,
    /// Restore only the data, without the plugins and the quota.
    #[arg(long = "restore-without-policy", aliases = ["without-policy", "no-policy", "skip-policy"])]
    without_policy: bool,
    /// Make clients notice the restore: their watches end, and they list again. The revision rises above those of all
    /// earlier recoveries in the same backups.
    #[arg(long)]
    notify_clients: bool,
    /// The new data directory, which must be missing or empty (default: NAME.etcd).
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// A separate directory for the WAL.
    #[arg(long, value_name = "DIR")]
    wal_dir: Option<PathBuf>,
    /// This member's name (default: default).
    #[arg(long)]
    name: Option<OsString>,
    /// The name and peer URLs of every member (default: default=http://localhost:2380).
    #[arg(long, value_name = "LIST")]
    initial_cluster: Option<OsString>,
    /// Distinguishes clusters with the same members (default: etcd-cluster).
    #[arg(long, value_name = "TOKEN")]
    initial_cluster_token: Option<OsString>,
    /// This member's peer URLs (default: http://localhost:2380).
    #[arg(long, value_name = "LIST")]
    initial_advertise_peer_urls: Option<OsString>,
    /// Skip N revisions, so that no revision is used a second time. Needs --mark-compacted.
    #[arg(long, value_name = "N")]
    bump_revision: Option<OsString>,
    /// Mark all revisions before the bump as compacted. Needs --bump-revision.
    #[arg(long)]
    mark_compacted: bool,
    /// Accept a file without a hash at its end, such as a copy of member/snap/db.
    #[arg(long)]
    skip_hash_check: bool,
    /// The directory that a plugin's backups are copied to first (default: in the new data directory).
    #[arg(long, value_name = "DIR")]
    work_dir: Option<PathBuf>,
    #[command(flatten)]
    common: EtcdutlFlags,
    #[command(flatten, next_help_heading = local_target::HEADING)]
    plugin: PluginSetup,
}

impl RestoreArgs {
    /// Returns the flag names for advice. The older, short names are used only if the user has used them.
    fn flag_style(&self) -> FlagStyle {
        if self.restore_from.is_empty() { FlagStyle::Short } else { FlagStyle::Restore }
    }

    /// The flags with which a server would restore at its first start.
    pub(super) fn server_flags(&self) -> Result<Vec<OsString>, UsageError> {
        let [source] = self.file.iter().chain(&self.restore_from).chain(&self.from).collect::<Vec<_>>()[..] else {
            return Err(UsageError("name exactly one source: FILE or --restore-from URL".to_owned()));
        };
        let path = |path: &Option<PathBuf>| path.clone().map(OsString::from);
        let values = [
            ("--restore-from", Some(source.into())),
            ("--restore-revision", self.revision.clone()),
            ("--restore-time", self.time.clone()),
            ("--restore-cluster", self.cluster.clone()),
            ("--restore-identity", path(&self.identity)),
            ("--data-dir", path(&self.data_dir)),
            ("--wal-dir", path(&self.wal_dir)),
            ("--name", self.name.clone()),
            ("--initial-cluster", self.initial_cluster.clone()),
            ("--initial-cluster-token", self.initial_cluster_token.clone()),
            ("--initial-advertise-peer-urls", self.initial_advertise_peer_urls.clone()),
            ("--bump-revision", self.bump_revision.clone()),
        ];
        let values = values.into_iter().filter_map(|(flag, value)| Some([OsString::from(flag), value?])).flatten();
        let switches = [
            ("--notify-clients", self.notify_clients),
            ("--mark-compacted", self.mark_compacted),
            ("--skip-hash-check", self.skip_hash_check),
            ("--restore-without-policy", self.without_policy),
        ];
        Ok(values.chain(switches.into_iter().filter(|(_, is_on)| *is_on).map(|(flag, _)| flag.into())).collect())
    }
}

/// Runs `kuorum snapshot` with these arguments.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    super::run_command("snapshot", arguments, std::iter::empty())
}

pub(super) fn execute(command: SnapshotCommand) -> Result<()> {
    super::print(&match command {
        SnapshotCommand::Save { file, member, .. } => save::save(&member.resolve()?, &file)?,
        SnapshotCommand::Status { file, common } => {
            let contents = SnapshotStatus::read(&file).with_context(|| file.display().to_string())?;
            say_policy(&contents.policy, common.write_out);
            output::contents(&contents, common.write_out)
        }
        SnapshotCommand::Restore(arguments) => output::restored(&restore(&arguments)?, arguments.common.write_out),
        SnapshotCommand::Salvage(arguments) => salvage::execute(arguments)?,
        SnapshotCommand::Verify { file, skip_hash_check, verify, common } => {
            let moment = RestoreMoment::Newest;
            let cluster = None;
            let identity = verify.identity.clone();
            let from = RestoreConfig {
                file,
                moment,
                cluster,
                skip_hash_check,
                identity,
                bump_revision: 0,
                without_policy: false,
            };
            let restored =
                restore_and_remove(|| restore_input::open_snapshot(&from, None, FlagStyle::Short), &verify.work_dir())?;
            say_policy(&restored.policy, common.write_out);
            output::restored(&restored, common.write_out)
        }
    })
}

/// Says which policy a file holds. That goes to standard error, so that standard output stays as etcdutl's.
fn say_policy(policy: &PolicyReport, format: SnapshotFormat) {
    if format != SnapshotFormat::Json
        && let Some(summary) = policy.summary()
    {
        super::say(&summary);
    }
}

fn restore(arguments: &RestoreArgs) -> Result<RestoreSummary> {
    let RestoreArgs { plugin, work_dir, .. } = arguments;
    let (config, options) = parse_server_flags(arguments.server_flags()?)?;
    let from = config.restore.as_ref().context("no snapshot was given: name a FILE, or give --restore-from URL")?;
    // The restore is a server's code, and would print lines of its log.
    kuorum_base::logging::set_level(kuorum_base::logging::Level::Warn);
    let restored = if restore_input::is_plugin(&from.file) {
        restore_from_plugin(&config, &options, from, arguments)?
    } else if work_dir.is_some() {
        bail!("--work-dir is for a backup-target plugin, and {} is not one", from.file.display())
    } else {
        local_target::refuse_flags(&from.file, plugin)?;
        restore::into_new_dir(&config, &options, from, arguments.flag_style())?
    };

    for line in &restored.report() {
        super::say(line);
    }
    if restored.parent.leaves_watchers_stale() {
        super::say(
            "Clients that used the cluster before will not notice this restore, so their watches will miss events. \
             Restart those clients, or restore again with --notify-clients",
        );
    }
    if options.has_automatic_bump && from.file.is_file() && !restore_input::is_plugin(&from.file) {
        super::say(
            "If the cluster was restored or forced after this snapshot was saved, this restore may reuse its \
             revisions. In that case, give a higher --bump-revision, or start the members with --restore-from and \
             their --backup-to",
        );
    }
    Ok(restored)
}

/// Restores from a backup-target plugin. The backups are first copied to `work_dir`, or into the new data directory.
fn restore_from_plugin(
    config: &Config,
    options: &Options,
    from: &RestoreConfig,
    arguments: &RestoreArgs,
) -> Result<RestoreSummary> {
    let data_dir = std::path::absolute(&config.member.data_dir)?;
    let work_dir = arguments.work_dir.as_ref().map(std::path::absolute).transpose()?;
    if let Some(inside) = work_dir.as_ref().filter(|dir| dir.starts_with(&data_dir)) {
        bail!("--work-dir {} is in the new data directory: name another directory", inside.display());
    }
    let copies = work_dir.as_deref().map(ScratchDir::within).transpose()?;
    restore::download_into_new_dir(config, options, from, &|from, in_data_dir| {
        let dir = copies.as_ref().map_or(in_data_dir, |copies| &copies.0);
        restore::download(
            LocalTarget::open(&from.file, &arguments.plugin)?.target(),
            config,
            from,
            dir,
            arguments.flag_style(),
        )
    })
}

fn parse_server_flags(flags: Vec<OsString>) -> Result<(Config, Options)> {
    /// This variable decides whether the store may have value files. As with etcdutl, no other variable counts.
    const LEVEL_VARIABLE: &str = "ETCD_MAX_FEATURE_LEVEL";
    let level_max = std::env::var(LEVEL_VARIABLE).into_iter().map(|level| (LEVEL_VARIABLE.to_owned(), level));
    match kuorum_config::parse_with_options(flags.into_iter(), level_max) {
        Ok((Command::Serve(config, _), options)) => Ok((*config, options)),
        Ok((Command::PrintVersion | Command::PrintHelp(_), _)) => {
            bail!("no snapshot was given: name a FILE, or give --restore-from URL")
        }
        Err(error) => bail!("{error}"),
    }
}

/// Restores a snapshot into a temporary directory.
pub(super) fn restore_and_remove<'a>(
    open: impl FnOnce() -> Result<RestoreInput<'a>>,
    work_dir: &Path,
) -> Result<RestoreSummary> {
    let scratch = ScratchDir::within(work_dir)?;
    restore_input::store_alone(&parse_server_flags(Vec::new())?.0, open()?, &scratch.0)
}
