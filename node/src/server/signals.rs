//! What the member and whoever started it tell each other: signals that come before it serves, and that it serves.
//!
//! A start may take minutes, as when it restores. The kernel drops signals for process 1 of a container if nobody catches them,
//! and the container would be killed later.

use std::io;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::OptionFuture;
use tokio::runtime::Builder;
use tokio::signal::unix::{SignalKind, signal};

use crate::audit::Audit;

/// Ends the process at a signal that asks for it.
///
/// # Errors
/// When the system lets no signal be caught.
pub(super) fn watch(audit: Option<Audit>) -> io::Result<Starting> {
    let starting = Starting(Arc::new(AtomicBool::new(true)));
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let context = runtime.enter();
    let [mut terminate, mut interrupt] = [signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?];
    // Without an audit log this one ends the process anyway.
    let mut hangup = audit.as_ref().map(|_| signal(SignalKind::hangup())).transpose()?;
    // They end no program in Go, and so no etcd. A signal that was caught once never ends the process again.
    for harmless in [SignalKind::user_defined1(), SignalKind::user_defined2(), SignalKind::alarm()] {
        drop(signal(harmless)?);
    }
    drop(context);
    let seen = starting.clone();
    std::thread::Builder::new().name("signals".into()).spawn(move || {
        runtime.block_on(async {
            let mut time_passes = tokio::time::interval(MORE_TIME_INTERVAL);
            while seen.goes_on() {
                tokio::select! {
                    _ = time_passes.tick() => tell_systemd(MORE_TIME),
                    _ = terminate.recv() => end_if(&seen),
                    _ = interrupt.recv() => end_if(&seen),
                    Some(_) = OptionFuture::from(hangup.as_mut().map(|hangup| hangup.recv())) => {
                        audit.iter().filter(|_| seen.goes_on()).for_each(Audit::reopen);
                    }
                }
            }
        });
    })?;
    Ok(starting)
}

/// Whether the member is still starting. Cheap to clone.
#[derive(Clone)]
pub(super) struct Starting(Arc<AtomicBool>);

impl Starting {
    fn goes_on(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }

    /// Somebody else catches signals from now on.
    pub(super) fn end(&self) {
        self.0.store(false, Ordering::Release);
    }
}

/// Asks systemd for half a minute more than it would wait. What a start does may take longer than the unit allows.
pub(super) const MORE_TIME: &str = "EXTEND_TIMEOUT_USEC=30000000";
const MORE_TIME_INTERVAL: Duration = Duration::from_secs(10);

/// Tells systemd how the start goes. A unit of `Type=notify`, as etcd's is, waits for `READY=1`.
pub(super) fn tell_systemd(state: &str) {
    let Some(place) = std::env::var_os("NOTIFY_SOCKET") else { return };
    let address = match place.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name),
        None => SocketAddr::from_pathname(&place),
    };
    let said = address.and_then(|address| UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address));
    if let Err(error) = said {
        crate::warn!("systemd can't be told how the start goes", error = error.to_string());
    }
}

fn end_if(starting: &Starting) {
    if starting.goes_on() {
        crate::info!("received a signal while starting; the process ends, and the next start goes on from here");
        std::process::exit(0);
    }
}
