//! Warm takeover (--follow-etcd): keeps a copy of a running etcd member, and takes its place as soon as it stops.
//!
//! - `etcd` knows etcd's files, and detects by its locks whether it runs.
//! - `replica` is the copy: a store and a WAL, which follow etcd's WAL.
//! - `maintenance` compacts that store, and compares its hash with etcd's.
//! - `peers` checks that the other members can be dialled.
//! - `clients` decides which of etcd's clients may fail afterwards.
//! - `status` reports to the operator.
//!
//! The store is made where the member will use it, in `member/store`, so that it stays open during the takeover. The
//! WAL and a marker are in the staging directory (see `takeover`). While the marker exists the copy counts for nothing,
//! and any start removes it. One rename turns the marker into that of `move_in`, which puts etcd's files aside.
//!
//! A copy that may be wrong is never served. It is made anew, or, if etcd has stopped, etcd's files are converted as
//! they are without this flag.

mod clients;
mod etcd;
mod maintenance;
mod peers;
mod replica;
mod status;

use std::fs::{self, File};
use std::path::Path;
use std::time::Duration;
use std::{fmt, thread};

use anyhow::{Context as _, Result, bail};
use kuorum_api::rpc::{self, BoundListeners};
use kuorum_backup::restore_input::{self, InitialRaftState, RestoreInput};
use kuorum_base::clock::Stopwatch;
use kuorum_base::files::disk_reserve;
use kuorum_base::{info, logging, metrics, warn};
use kuorum_config::{Config, FollowMode, MetricsDetail, TokenConfig};
use kuorum_lifecycle::dir::{self, Marker, MemberDir, current};
use kuorum_lifecycle::open::{self, DataDir};
use kuorum_lifecycle::start::Opened;
use kuorum_lifecycle::takeover::move_in::DirMove;
use kuorum_lifecycle::takeover::{self, DataLocation};
use kuorum_member::flags::{url_texts, warn_if_unfit};
use kuorum_member::follower::{Hashes, State};
use kuorum_member::takeover_layout::LEGACY_DIR;
use kuorum_net::tls::MemberTls;
use kuorum_snapshot::{EtcdDataDir, RestoreError};
use kuorum_state::cluster::Member;
use kuorum_state::command::TXN_STACK_BYTES;
use kuorum_store::mvcc::MvccLimits;
use kuorum_wal::LiveWal;

use self::clients::RunningEtcd;
use self::etcd::EtcdFiles;
use self::maintenance::Maintenance;
use self::peers::PeerCheck;
use self::replica::Replica;
use self::status::StatusReport;
use crate::server::signals::{Signals, notify_systemd, report_ready, set_deferred};

/// How often etcd's locks are checked. This delay is part of the pause in writes.
const LOCK_POLL: Duration = Duration::from_millis(5);
/// How often etcd's WAL is read. etcd commits its database half as often.
const WAL_POLL: Duration = Duration::from_millis(50);
/// How often the store is synced, and compared with etcd's database.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The delay before a new copy. It doubles until the hashes have agreed.
const RESTART_DELAY_MIN: Duration = Duration::from_millis(200);
const RESTART_DELAY_MAX: Duration = Duration::from_secs(60);
/// How long etcd's lock is left alone after the ports were found in use. A starting etcd binds them first, and then
/// waits for it.
const PORTS_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the state `blocked` lasts after such a failure. It covers the next attempt, which waits a second for the
/// ports.
const BLOCKED_FOR: Duration = Duration::from_secs(3);
/// How often the removal of a copy is tried while the conversion still creates files.
const REMOVAL_ATTEMPTS_MAX: usize = 100;
/// The disk space that is left to etcd. Its WAL grows by 64 MB at a time.
const FREE_BYTES_MIN: u64 = 256 << 20;

/// A reason to make a new copy. Other errors end the process.
#[derive(Debug)]
struct BeginAgain(String);

impl fmt::Display for BeginAgain {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl std::error::Error for BeginAgain {}

/// Whether this start must follow an etcd. Once the data is Kuorum's, the same flags start a plain member.
///
/// # Errors
/// If the flags ask to follow, and that makes no sense here.
pub(super) fn is_needed(config: &Config) -> Result<bool> {
    let Some(mode) = config.member.follow_etcd else { return Ok(false) };
    let (etcd, data_dir) = (EtcdFiles::of(config), &config.member.data_dir);
    let (member_dir, staged) = (MemberDir::of(config), takeover::staged(config, &etcd.dirs));
    let has_own_data = MemberDir::within(&data_dir.join(LEGACY_DIR)).path().exists()
        || (!MemberDir::of(&staged).has(Marker::Following)
            && (member_dir.has_stores()? || takeover::has_data(&staged)?));
    let database = &etcd.database.0;
    // A takeover leaves a file in the place of `snap`.
    let was_taken_over = etcd.dirs.snap_dir.is_file();
    if !has_own_data && !was_taken_over && database.try_exists().with_context(|| database.display().to_string())? {
        if config.restore.is_some() || config.cluster.force_new {
            bail!("--follow-etcd continues etcd's cluster: leave out --restore-from and --force-new-cluster");
        }
        return Ok(true);
    }
    if mode == FollowMode::FollowOnly {
        bail!("{}: --follow-only finds no etcd to follow here: give the --data-dir of one", data_dir.display());
    }
    // A member that is being rebuilt has no store.
    if !has_own_data && !was_taken_over && config.restore.is_none() {
        bail!(
            "{}: --follow-etcd finds no data here: give etcd's --data-dir, or leave the flag out to start an empty \
             member",
            data_dir.display()
        );
    }
    Ok(false)
}

/// Follows etcd until it stops. Returns with its ports bound and the data directory open. Without a valid copy, `open`
/// does that.
pub(super) fn run(
    config: &Config,
    limits: MvccLimits,
    security: &MemberTls,
    signals: &mut Signals,
    open: &dyn Fn(&BoundListeners) -> Result<Opened>,
) -> Result<(BoundListeners, Opened)> {
    metrics::register(config.http.metrics == MetricsDetail::Extensive);
    warn_if_unfit(config);
    security.save_self_signed()?;
    let lock = takeover::lock_path(&config.member.data_dir, File::try_lock, "another process follows or serves")?;
    let etcd = EtcdFiles::of(config);
    let staged = takeover::staged(config, &etcd.dirs);
    let (member_dir, status) = (MemberDir::pin_data(config)?, StatusReport::new(config, &staged.member.data_dir));
    // On NFS, the lock of a directory is known only to its own host.
    member_dir.check_is_unused()?;
    let mut mirror =
        EtcdMirror { config, limits, security, signals, etcd, staged, member_dir, status, ports_refused: None };
    set_deferred(true);
    let outcome = thread::scope(|scope| {
        let builder = thread::Builder::new().name("follow".into()).stack_size(TXN_STACK_BYTES);
        builder.spawn_scoped(scope, || mirror.run())?.join().expect("a panic ends the process")
    });
    let (listeners, data) = outcome.inspect_err(|_| mirror.remove_files())?;
    set_deferred(false);
    notify_systemd("STATUS=took over from etcd");
    drop(lock);
    let opened = match data {
        Some(data) => Opened { location: DataLocation::of_flags(config), data },
        None => open(&listeners)?,
    };
    Ok((listeners, opened))
}

struct EtcdMirror<'a> {
    config: &'a Config,
    limits: MvccLimits,
    security: &'a MemberTls,
    signals: &'a mut Signals,
    etcd: EtcdFiles,
    /// The configuration with the staging directories.
    staged: Config,
    member_dir: MemberDir,
    status: StatusReport,
    /// The time since the ports were last found in use.
    ports_refused: Option<Stopwatch>,
}

impl EtcdMirror<'_> {
    /// Returns no data directory if etcd has stopped while there was no valid copy.
    fn run(&mut self) -> Result<(BoundListeners, Option<DataDir>)> {
        let mut delay = Duration::ZERO;
        loop {
            let waiting = Stopwatch::start();
            loop {
                if let Some(_lock) = self.lock_if_stopped()?
                    && let Some(listeners) = self.bind()
                {
                    warn!("etcd has stopped, and there is no valid copy of its data; its files are converted now");
                    return Ok((listeners, None));
                }
                if waiting.elapsed() >= delay {
                    break;
                }
                self.pause();
            }
            let reason = match self.copy().and_then(|replica| self.follow(replica)) {
                Ok((listeners, data)) => return Ok((listeners, Some(data))),
                Err(error) if needs_new_copy(&error) => format!("{error:#}"),
                Err(error) => return Err(error),
            };
            delay = if self.status.hashes() == Hashes::Agree { Duration::ZERO } else { 2 * delay };
            delay = delay.clamp(RESTART_DELAY_MIN, RESTART_DELAY_MAX);
            warn!(
                "following etcd restarts with a new copy of its data",
                reason = reason.clone(),
                after = delay,
                remedy = "etcd is not affected. If it still runs, stop it only once the new copy has caught up. If \
                          copies keep differing from etcd's database, report that as a bug"
            );
            self.status.begin_again(reason);
        }
    }

    /// Copies etcd's database, and converts it.
    fn copy(&mut self) -> Result<Replica> {
        self.etcd.check_ports(&self.config.listen)?;
        self.prepare_files()?;
        report_ready();
        let (config, etcd, member_dir) = (self.config, self.etcd.clone(), self.member_dir.path().to_owned());
        let (found_wal, wals) = crossbeam_channel::bounded(1);
        let mut wal: Option<LiveWal> = None;
        // etcd may purge segments during the conversion. A failure to hold them shows when they are read.
        let mut hold_segments = || {
            wal = wal.take().or_else(|| wals.try_recv().ok());
            wal.iter_mut().for_each(|wal| drop(wal.hold_segments()));
        };
        let convert = || convert(config, &etcd, &member_dir, &|wal| drop(found_wal.send(wal)));
        let initial = self.wait_for(convert, &mut hold_segments)?;
        let renamed = fs::rename(member_dir.join(dir::STORE_TEMPORARY), member_dir.join(current::FIRST));
        renamed.with_context(|| member_dir.display().to_string())?;
        let limits = self.limits;
        let (store, writer, applied) =
            self.wait_for(|| open::open_first_store(config, limits, &member_dir), &mut hold_segments)?;
        hold_segments();
        Replica::new(&self.staged, initial, store, writer, applied, wal.expect("a conversion reads the WAL"))
    }

    /// Empties the staging directory, and writes the marker.
    fn prepare_files(&self) -> Result<()> {
        let EtcdFiles { dirs, database } = &self.etcd;
        if !dir::has_wal(&dirs.wal_dir)? {
            bail!("{}: etcd's WAL is not here: give etcd's --wal-dir", dirs.wal_dir.display());
        }
        let staged_dir = MemberDir::of(&self.staged);
        self.member_dir.discard_staging(&staged_dir)?;
        // One copy is sorted, and one is the store.
        self.check_free_space(2 * fs::metadata(&database.0).with_context(|| database.0.display().to_string())?.len())?;
        staged_dir.make()?;
        if !DirMove::new(&self.staged, self.config).is_possible() {
            bail!(
                "{}: a takeover would not be able to move etcd's files, so following does not start, and they are \
                 unchanged: run Kuorum as etcd's user",
                self.member_dir.path().display()
            );
        }
        self.member_dir.clear_stores()?;
        staged_dir.write(Marker::Following, "")?;
        let synced = staged_dir.path().ancestors().skip(1).take(2).try_for_each(|dir| File::open(dir)?.sync_all());
        synced.with_context(|| staged_dir.path().display().to_string())
    }

    /// Follows etcd's WAL, and takes over when etcd stops.
    fn follow(&mut self, mut replica: Replica) -> Result<(BoundListeners, DataDir)> {
        let mut maintenance = Maintenance::new(self.config, replica.store.clone(), self.etcd.database.clone())?;
        match self.follow_until_stopped(&mut replica, &mut maintenance) {
            Ok((listeners, _lock, stopped)) => Ok((listeners, self.take_over(replica, stopped)?)),
            Err(error) => {
                // The store must be closed before the next one is made in its place.
                let stop = || {
                    maintenance.stop();
                    Ok(())
                };
                self.status.set_state(State::Copying);
                self.wait_for(stop, &mut || {})?;
                Err(error)
            }
        }
    }

    /// Returns etcd's ports, the lock of its database, and the time since it stopped.
    fn follow_until_stopped(
        &mut self,
        replica: &mut Replica,
        maintenance: &mut Maintenance,
    ) -> Result<(BoundListeners, File, Stopwatch)> {
        let (mut polled, mut checked, mut is_behind) = (Stopwatch::start(), Stopwatch::start(), true);
        let peers = PeerCheck::start(replica.members.list(), replica.identity.member_id, self.security.peers.clone())?;
        self.status.record_identity(replica.identity);
        let has_simple_tokens = matches!(self.config.auth.tokens, TokenConfig::Simple { .. });
        let mut etcd = None;
        loop {
            if let Some(lock) = self.lock_if_stopped()? {
                let stopped = Stopwatch::start();
                self.status.record_hashes(maintenance.take_hashes(), 0)?;
                replica.finish(&self.etcd.database)?;
                if let Some(listeners) = self.bind() {
                    return Ok((listeners, lock, stopped));
                }
            }
            if is_behind || polled.elapsed() >= WAL_POLL {
                let is_check_due = checked.elapsed() >= CHECK_INTERVAL;
                is_behind = replica.advance(&self.etcd.database, is_check_due)?;
                if is_check_due {
                    self.check_free_space(0)?;
                    checked = Stopwatch::start();
                }
                polled = Stopwatch::start();
                self.status.record_position(replica.position());
                let has_auth = replica.has_auth();
                if let Some(round) = peers.take() {
                    self.status.record_peers(round.unreachable);
                    etcd = Some(RunningEtcd { release: round.release, has_auth, has_simple_tokens });
                }
                match etcd {
                    Some(etcd) => self.status.record_clients(RunningEtcd { has_auth, ..etcd }.warnings()),
                    // An operator who reads `ready` must find the warnings there too.
                    None => self.status.set_state(State::CatchingUp),
                }
                if self.ports_refused.is_some_and(|since| since.elapsed() < BLOCKED_FOR) {
                    self.status.set_state(State::Blocked);
                }
                maintenance.allow_hashes(self.status.state() == State::Ready);
                // A difference is checked once more before the copy is given up.
                self.status.record_hashes(maintenance.take_hashes(), 1)?;
            }
            if is_behind { self.report() } else { self.pause() }
        }
    }

    /// Puts the copy in the place of etcd's files.
    fn take_over(&self, replica: Replica, stopped: Stopwatch) -> Result<DataDir> {
        let lock = self.member_dir.lock_beside_own_store(dir::LOCK_TIMEOUT)?;
        let database = &self.etcd.database.0;
        takeover::record_fingerprint(&MemberDir::of(&self.staged), database)?;
        let bytes = kuorum_snapshot::database_bytes(database).with_context(|| database.display().to_string())?;
        self.member_dir.write(Marker::FromEtcd, bytes.to_string())?;
        self.member_dir.record_takeover(self.config)?;
        self.status.remove();
        let moving = DirMove::new(&self.staged, self.config);
        moving.begin()?;
        moving.finish()?;
        let data = replica.into_data_dir(self.config, lock)?;
        info!(
            "took over the data of etcd",
            warm = true,
            path = self.etcd.database.0,
            "local-member-id" = data.identity.member_id.to_string(),
            "cluster-id" = data.identity.cluster_id.to_string(),
            "applied-index" = data.applied.index.get(),
            revision = data.store.revision().0,
            hashes = self.status.hashes().name(),
            took = stopped.elapsed()
        );
        Ok(data)
    }

    /// The lock of etcd's database, if etcd has stopped and is to be replaced.
    fn lock_if_stopped(&self) -> Result<Option<File>> {
        let is_refused = self.ports_refused.is_some_and(|since| since.elapsed() < PORTS_RETRY_DELAY);
        if is_refused || self.config.member.follow_etcd == Some(FollowMode::FollowOnly) {
            return Ok(None);
        }
        self.etcd.lock_if_stopped()
    }

    fn bind(&mut self) -> Option<BoundListeners> {
        let bound = rpc::bind(&self.config.listen, self.security);
        if let Err(error) = &bound {
            warn!(
                "etcd has stopped, but its ports can't be bound: unless etcd is starting again, free the port or \
                 correct the flags",
                error = error.to_string()
            );
            self.ports_refused = Some(Stopwatch::start());
            self.status.set_state(State::Blocked);
        }
        bound.ok()
    }

    /// Refuses to go on if the copy would fill the disk that etcd needs.
    fn check_free_space(&self, needed_bytes: u64) -> Result<()> {
        for (dir, needed_bytes) in [(self.member_dir.path(), needed_bytes), (&self.etcd.dirs.wal_dir, 0)] {
            let (free_mib, needed_mib) = (disk_reserve::free_bytes(dir) >> 20, (needed_bytes + FREE_BYTES_MIN) >> 20);
            if free_mib < needed_mib {
                bail!(
                    "{}: following etcd needs {needed_mib} MiB of disk space, and {free_mib} are free: enlarge the \
                     disk",
                    dir.display()
                );
            }
        }
        Ok(())
    }

    /// Runs long work on another thread. Meanwhile reports, heeds signals, and calls `idle`.
    fn wait_for<T: Send>(&mut self, work: impl FnOnce() -> Result<T> + Send, idle: &mut dyn FnMut()) -> Result<T> {
        thread::scope(|scope| {
            let builder = thread::Builder::new().name("follow-copy".into()).stack_size(TXN_STACK_BYTES);
            let worker = builder.spawn_scoped(scope, work)?;
            while !worker.is_finished() {
                idle();
                self.report();
                thread::sleep(WAL_POLL);
            }
            worker.join().expect("a panic ends the process")
        })
    }

    fn pause(&mut self) {
        self.report();
        thread::sleep(LOCK_POLL);
    }

    /// Publishes the status when that is due. Ends the process after a signal.
    fn report(&mut self) {
        if let Some(signal) = self.signals.take() {
            info!("received signal; following ends, and the copy is removed", signal = signal);
            self.remove_files();
            logging::flush();
            std::process::exit(0);
        }
        self.status.publish();
    }

    fn remove_files(&self) {
        // Without the marker, the files may be the member's already.
        let staged_dir = MemberDir::of(&self.staged);
        if !staged_dir.has(Marker::Following) {
            return;
        }
        for _ in 0..REMOVAL_ATTEMPTS_MAX {
            let is_removed = self.member_dir.discard_follower_store(&staged_dir).is_ok();
            thread::sleep(LOCK_POLL);
            if is_removed && !self.member_dir.path().join(dir::STORE_TEMPORARY).exists() {
                break;
            }
        }
        if let Err(error) = self.member_dir.discard_staging(&staged_dir) {
            warn!("the copy of etcd's data can't be removed; the next start does that", error = format!("{error:#}"));
        }
    }
}

/// Builds a store from etcd's database. Passes the rest of etcd's WAL to `found_wal` before the long part.
fn convert(
    config: &Config,
    etcd: &EtcdFiles,
    member_dir: &Path,
    found_wal: &dyn Fn(LiveWal),
) -> Result<InitialRaftState> {
    let EtcdFiles { dirs, database } = etcd;
    let read = || {
        let copy = database.copy(member_dir)?;
        let (dir, wal) = EtcdDataDir::open_live(copy, &dirs.snap_dir, &dirs.wal_dir, replica::OLD_ENTRIES_BYTES_MAX)?;
        found_wal(wal);
        takeover::initial_state(dir)
    };
    let (incoming, initial) = read().with_context(|| database.0.display().to_string())?;
    check_flags(config, &initial)?;
    restore_input::make_store(
        config,
        RestoreInput { incoming, name: &database.0, bump_revision: 0 },
        &initial,
        member_dir,
    )?;
    Ok(initial)
}

/// Refuses flags that are not those of this etcd. The mistake would otherwise show only once etcd has stopped.
fn check_flags(config: &Config, initial: &InitialRaftState) -> Result<()> {
    open::check_own_urls(config, initial.identity, &initial.members)?;
    // etcd publishes its name and its client URLs at each start.
    let Some(etcd) = initial.members.get(initial.identity.member_id).filter(Member::has_started) else { return Ok(()) };
    if etcd.name != config.member.name {
        let (dir, name) = (config.member.data_dir.display(), &config.member.name);
        bail!("{dir}: the etcd here is named {:?}, and --name is {name:?}: give all of that etcd's flags", etcd.name);
    }
    let client_urls = url_texts(&config.cluster.advertise_client_urls);
    if !etcd.client_urls.iter().all(|url| client_urls.contains(url)) {
        warn!(
            "--advertise-client-urls differs from etcd's; check that its clients will reach this member",
            etcd = etcd.client_urls.join(","),
            "advertise-client-urls" = client_urls.join(",")
        );
    }
    Ok(())
}

/// Whether an error comes from a change in etcd's files, so that another attempt may succeed.
fn needs_new_copy(error: &anyhow::Error) -> bool {
    let is_transient = |error: &RestoreError| {
        matches!(error, RestoreError::Outpaced(_) | RestoreError::Wal(_) | RestoreError::UnsupportedTxn { .. })
    };
    error.chain().any(|cause| cause.is::<BeginAgain>() || cause.downcast_ref().is_some_and(is_transient))
}
