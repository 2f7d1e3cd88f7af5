//! The files and ports of the etcd that is followed, and the locks that show whether it runs.
//!
//! etcd locks its database, but lets go of it during a defragmentation. It locks the newest WAL segments for as long as
//! it runs, with a kind of lock that can be tested without taking it. So the database's lock is tried only once those
//! are gone.

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind;
use std::net::{TcpStream, UdpSocket};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kuorum_base::warn;
use kuorum_config::{Config, ListenConfig, Predecessor, socket_addresses};
use kuorum_snapshot::{DATABASE_FILE, LiveDatabase};
use rustix::process::{Flock, FlockType, fcntl_getlk};

const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Clone)]
pub(super) struct EtcdFiles {
    pub(super) dirs: Predecessor,
    pub(super) database: LiveDatabase,
}

impl EtcdFiles {
    pub(super) fn of(config: &Config) -> Self {
        let snap_dir = config.member.data_dir.join("member").join("snap");
        let database = LiveDatabase(snap_dir.join(DATABASE_FILE));
        Self { dirs: Predecessor { snap_dir, wal_dir: config.member.wal_dir() }, database }
    }

    /// Locks the database if etcd has stopped. The lock keeps it from starting again.
    pub(super) fn lock_if_stopped(&self) -> Result<Option<File>> {
        if self.is_wal_locked() {
            return Ok(None);
        }
        let path = &self.database.0;
        let file = File::open(path).with_context(|| path.display().to_string())?;
        match file.try_lock_shared() {
            Ok(()) => Ok(Some(file)),
            Err(TryLockError::WouldBlock) => Ok(None),
            Err(TryLockError::Error(error)) => bail!(
                "{}: the file locks do not show whether etcd runs ({error}): stop etcd, and start without \
                 --follow-etcd",
                path.display()
            ),
        }
    }

    /// Checks that the flags name the addresses on which this etcd listens. A mistake would otherwise show only once it
    /// has stopped.
    pub(super) fn check_ports(&self, listen: &ListenConfig) -> Result<()> {
        let all = [&listen.peer, &listen.client, &listen.client_http, &listen.metrics];
        for address in all.into_iter().flat_map(|urls| socket_addresses(urls)) {
            if let Err(error) = UdpSocket::bind((address.ip(), 0)) {
                bail!("{address}: this member could not listen there ({error}): give the listen URLs of this etcd");
            }
            let probe = TcpStream::connect_timeout(&address, PROBE_TIMEOUT);
            if probe.is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused) && self.is_wal_locked() {
                warn!(
                    "etcd does not listen where this member will; check the listen URLs",
                    address = address.to_string()
                );
            }
        }
        Ok(())
    }

    fn is_wal_locked(&self) -> bool {
        let entries = fs::read_dir(&self.dirs.wal_dir).into_iter().flatten().flatten();
        let mut segments: Vec<_> = entries.map(|entry| entry.path()).collect();
        segments.retain(|path| path.extension().is_some_and(|extension| extension == "wal"));
        segments.sort();
        let is_locked = |file: File| matches!(fcntl_getlk(&file, &Flock::from(FlockType::WriteLock)), Ok(Some(_)));
        segments.iter().rev().any(|path| File::open(path).is_ok_and(is_locked))
    }
}
