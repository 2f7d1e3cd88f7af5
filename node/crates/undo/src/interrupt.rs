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

#[derive(Clone, Default)]
pub(super) struct Interrupt(Arc<Flags>);

#[derive(Default)]
struct Flags {
    is_deferred: AtomicBool,
    is_requested: AtomicBool,
}

impl Interrupt {
    /// From now on, the first signal only makes [`Self::check`] fail.
    pub(super) fn defer(&self) {
        self.0.is_deferred.store(true, Ordering::SeqCst);
    }

    pub(super) fn check(&self) -> Result<()> {
        if self.0.is_requested.load(Ordering::SeqCst) {
            bail!("interrupted");
        }
        Ok(())
    }
}

/// Runs a command on a thread of its own, while this thread drives the runtime.
pub(super) fn run_on_worker(
    command: impl FnOnce(Handle, Interrupt) -> Result<ExitCode> + Send + 'static,
) -> Result<ExitCode> {
    block_on(async {
        let mut sigint = signal(SignalKind::interrupt())?;
        let mut sigterm = signal(SignalKind::terminate())?;
        let mut sighup = (!is_hangup_ignored()).then(|| signal(SignalKind::hangup())).transpose()?;
        let interrupt = Interrupt::default();
        let (running, mut ended) = oneshot::channel::<()>();
        let runtime = Handle::current();
        let shared = interrupt.clone();
        let work = move || {
            let _running = running;
            command(runtime, shared)
        };
        let worker = thread::Builder::new().name("keys".to_owned()).spawn(work).context("a thread can't be started")?;
        loop {
            tokio::select! {
                _ = &mut ended => return worker.join().unwrap_or_else(|payload| panic::resume_unwind(payload)),
                _ = sigint.recv() => {}
                _ = sigterm.recv() => {}
                Some(()) = async { sighup.as_mut()?.recv().await } => {}
            }
            let is_repeated = interrupt.0.is_requested.swap(true, Ordering::SeqCst);
            if is_repeated || !interrupt.0.is_deferred.load(Ordering::SeqCst) {
                // The worker may be minutes from its next check, and would panic without the runtime.
                output::say("kuorum keys: interrupted");
                scratch_dir::remove_all_and_exit(1);
            }
        }
    })
}

/// Whether the command runs under `nohup`. A handler would undo that.
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| u64::from_str_radix(line.strip_prefix("SigIgn:")?.trim(), 16).ok());
    mask.is_none_or(|mask| mask & 1 != 0)
}
