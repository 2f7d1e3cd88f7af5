//! SIGINT, SIGTERM and SIGHUP. They end a command at once and remove its scratch data, unless it is writing: then it
//! stops by itself.

use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{panic, thread};

use anyhow::{Context as _, Result, bail};
use kuorum_client::{block_on, output, scratch_dir};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::oneshot;

/// The signal state that the main thread shares with the threads of a command.
#[derive(Clone, Default)]
pub(super) struct Interrupt(Arc<Flags>);

#[derive(Default)]
struct Flags {
    is_deferred: AtomicBool,
    is_requested: AtomicBool,
}

impl Interrupt {
    /// Lets the command stop by itself: from now on, the first signal only makes [`Self::check`] fail.
    pub(super) fn defer(&self) {
        self.0.is_deferred.store(true, Ordering::SeqCst);
    }

    /// Fails if a signal has asked the command to stop.
    pub(super) fn check(&self) -> Result<()> {
        if self.0.is_requested.load(Ordering::SeqCst) {
            bail!("interrupted");
        }
        Ok(())
    }
}

/// Runs a command on a thread of its own, while this thread drives the runtime and handles signals.
///
/// A signal ends the process at once, unless it is the first one and the command has called [`Interrupt::defer`].
pub(super) fn run_on_worker(
    command: impl FnOnce(Handle, Interrupt) -> Result<ExitCode> + Send + 'static,
) -> Result<ExitCode> {
    block_on(async {
        let mut sigint = signal(SignalKind::interrupt())?;
        let mut sigterm = signal(SignalKind::terminate())?;
        let mut sighup = if is_hangup_ignored() { None } else { Some(signal(SignalKind::hangup())?) };

        let interrupt = Interrupt::default();
        let worker_interrupt = interrupt.clone();
        let runtime = Handle::current();
        let (running, mut ended) = oneshot::channel::<()>();
        let spawned = thread::Builder::new().name("keys".to_owned()).spawn(move || {
            // The drop of this sender wakes the main thread, also after a panic.
            let _running = running;
            command(runtime, worker_interrupt)
        });
        let worker = spawned.context("the worker thread can't be started")?;

        loop {
            tokio::select! {
                _ = &mut ended => return worker.join().unwrap_or_else(|payload| panic::resume_unwind(payload)),
                _ = sigint.recv() => {}
                _ = sigterm.recv() => {}
                Some(()) = async { sighup.as_mut()?.recv().await } => {}
            }

            let is_repeated = interrupt.0.is_requested.swap(true, Ordering::SeqCst);
            let is_deferred = interrupt.0.is_deferred.load(Ordering::SeqCst);
            if is_repeated || !is_deferred {
                // The worker may be minutes from its next check, and would panic without the runtime.
                output::say("kuorum keys: interrupted");
                scratch_dir::remove_all_and_exit(1);
            }
        }
    })
}

/// Returns true if the process ignores SIGHUP, as under `nohup`, or if that is unknown. A handler would undo `nohup`.
fn is_hangup_ignored() -> bool {
    const SIGHUP_BIT: u64 = 1;

    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    for line in status.lines() {
        if let Some(hex_mask) = line.strip_prefix("SigIgn:")
            && let Ok(ignored_signals) = u64::from_str_radix(hex_mask.trim(), 16)
        {
            return ignored_signals & SIGHUP_BIT != 0;
        }
    }
    true
}
