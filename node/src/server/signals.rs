//! OS signals, and notifications to systemd.
//!
//! A start may take minutes, as with a restore. The kernel drops uncaught signals for PID 1 of a container, which would
//! then be killed later. So one thread listens for the whole life of the process: a signal could be lost if one
//! listener replaced another.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::OptionFuture;
use kuorum_api::audit::AuditLog;
use kuorum_base::{info, warn};
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{Notify, mpsc};

/// Installs the signal handlers. Until [`set_deferred`] is called, SIGTERM and SIGINT end the process at once.
///
/// # Errors
/// If the OS refuses a signal handler.
pub(super) fn watch(audit: Option<AuditLog>) -> io::Result<Signals> {
    let runtime = super::new_runtime()?;
    let context = runtime.enter();
    let [mut terminate, mut interrupt] = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    // Without an audit log, SIGHUP keeps its default action and ends the process.
    let mut hangup = audit.as_ref().map(|_| signal(SignalKind::hangup())).transpose()?;
    // Go programs, and so etcd, ignore these. Tokio's handler stays installed after the stream is dropped.
    for ignored in [SignalKind::user_defined1(), SignalKind::user_defined2(), SignalKind::alarm()] {
        drop(signal(ignored)?);
    }
    // SIGXFSZ would end the process without a word. Ignored, it makes the write fail with EFBIG, which is reported.
    drop(signal(SignalKind::from_raw(Signal::XFSZ.as_raw()))?);
    drop(context);
    let (stop, stops) = mpsc::channel(1);
    let listen = async move {
        let ask_to_stop = |name| {
            if !IS_DEFERRED.load(Ordering::Acquire) {
                info!("received a signal while starting; the process ends, and the next start goes on from here");
                kuorum_base::logging::flush();
                std::process::exit(0);
            }
            IS_STOP_REQUESTED.store(true, Ordering::Release);
            // The member may be stopping already.
            stop.try_send(name).ok();
        };
        let mut ticks = tokio::time::interval(EXTEND_TIMEOUT_INTERVAL);
        loop {
            tokio::select! {
                _ = ticks.tick() => if !IS_READY.load(Ordering::Acquire) { notify_systemd(EXTEND_TIMEOUT) },
                _ = terminate.recv() => ask_to_stop("terminated"),
                _ = interrupt.recv() => ask_to_stop("interrupt"),
                Some(_) = OptionFuture::from(hangup.as_mut().map(|hangup| hangup.recv())) => {
                    audit.iter().for_each(AuditLog::reopen);
                }
            }
        }
    };
    std::thread::Builder::new().name("signals".into()).spawn(move || runtime.block_on(listen))?;
    Ok(Signals { stops })
}

static IS_DEFERRED: AtomicBool = AtomicBool::new(false);

/// Chooses whether a signal ends the process at once, as during a start, or waits for [`Signals::take`].
pub(super) fn set_deferred(is_deferred: bool) {
    IS_DEFERRED.store(is_deferred, Ordering::Release);
}

static IS_STOP_REQUESTED: AtomicBool = AtomicBool::new(false);

pub(super) fn is_stop_requested() -> bool {
    IS_STOP_REQUESTED.load(Ordering::Acquire)
}

/// The signals that ask the member to stop.
pub(super) struct Signals {
    stops: mpsc::Receiver<&'static str>,
}

impl Signals {
    /// Go's name for a deferred signal, if one has come.
    pub(super) fn take(&mut self) -> Option<&'static str> {
        self.stops.try_recv().ok()
    }

    /// Waits for a signal, and returns Go's name for it. Returns `None` if the member is removed from the cluster.
    pub(super) fn wait(&mut self, removed: &Notify) -> Option<&'static str> {
        set_deferred(true);
        futures::executor::block_on(async {
            tokio::select! {
                Some(name) = self.stops.recv() => Some(name),
                () = removed.notified() => None,
            }
        })
    }
}

/// Extends systemd's start timeout by half a minute. A start may take longer than the unit allows.
const EXTEND_TIMEOUT: &str = "EXTEND_TIMEOUT_USEC=30000000";
const EXTEND_TIMEOUT_INTERVAL: Duration = Duration::from_secs(10);

/// Whether systemd has been notified that the start is complete.
static IS_READY: AtomicBool = AtomicBool::new(false);

/// Ends the start for systemd. Until then its timeout is extended, since a restart brings no quorum.
pub(super) fn report_ready() {
    IS_READY.store(true, Ordering::Release);
    notify_systemd("READY=1");
}

/// Reports startup progress to systemd. A unit of `Type=notify`, like etcd's, waits for `READY=1`.
pub(super) fn notify_systemd(state: &str) {
    let Some(socket) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&socket),
    };
    let sent = address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address));
    if let Err(error) = sent {
        warn!("systemd can't be notified of the startup progress", error = error.to_string());
    }
}
