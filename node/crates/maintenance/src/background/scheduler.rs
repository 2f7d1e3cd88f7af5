//! The scheduler: one low-priority thread that runs periodic jobs as futures.
//!
//! A job may await other members for minutes without delaying another job. It must never block the thread, so plugin calls
//! and disk reads go through [`blocking`].

use std::time::Instant;

use kuorum_base::clock::{now_ms, throttle};
use kuorum_raft::consensus::RaftHandle;
use kuorum_state::admission::Admitter;
use kuorum_state::alarm::Alarms;
use kuorum_state::cluster::{MemberId, Members};
use kuorum_state::policy::plugins::PluginRegistry;
use kuorum_store::mvcc::CurrentStore;
use tokio::runtime::Builder;
use tokio::sync::oneshot;

use super::DiskHandle;
use crate::loaded_plugins::LoadedPlugins;

/// The handles that all scheduled jobs share.
pub struct JobContext {
    pub store: CurrentStore,
    pub consensus: RaftHandle,
    pub admitter: Admitter,
    pub member: MemberId,
    pub members: Members,
    pub alarms: Alarms,
    pub registry: PluginRegistry,
    pub loaded_plugins: LoadedPlugins,
    pub disk: DiskHandle,
    /// The origin of monotonic time in this process.
    pub started: Instant,
}

impl JobContext {
    pub(super) fn now_ms(&self) -> u64 {
        now_ms(self.started)
    }
}

/// Dropping this cancels all jobs at their next await. It does not wait for them.
pub struct Scheduler {
    _stop: oneshot::Sender<()>,
}

/// Starts the thread, which runs `jobs`: usually a `join!` of endless loops.
pub fn start(jobs: impl AsyncFnOnce() + Send + 'static) -> std::io::Result<Scheduler> {
    let runtime = Builder::new_current_thread().enable_all().thread_name("scheduler-call").build()?;
    let (stop, stopped) = oneshot::channel();
    std::thread::Builder::new().name("scheduler".into()).spawn(move || {
        // The runtime's blocking threads inherit this priority.
        throttle::lower_priority(throttle::NICENESS);
        runtime.block_on(async {
            tokio::select! {
                _ = stopped => {}
                () = jobs() => {}
            }
        });
        runtime.shutdown_background();
    })?;
    Ok(Scheduler { _stop: stop })
}

/// Runs `work` on a temporary thread. A job awaits the result, so it occupies one such thread at most.
pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    tokio::task::spawn_blocking(work).await.expect("a panic ends the process")
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crossbeam_channel::{RecvTimeoutError, bounded};

    use super::*;

    #[test]
    fn a_waiting_or_blocked_job_delays_neither_another_job_nor_shutdown() {
        const TIMEOUT: Duration = Duration::from_secs(60);
        let ((_release, released), (tick, ticks)) = (bounded::<()>(0), bounded(1));
        let scheduler = start(async move || {
            let periodic = async {
                loop {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                    tick.try_send(()).ok();
                }
            };
            // One job waits for a member that never answers, another for a disk that hangs.
            tokio::join!(std::future::pending::<()>(), blocking(move || released.recv().is_ok()), periodic);
        });
        let scheduler = scheduler.unwrap();
        for _ in 0..3 {
            ticks.recv_timeout(TIMEOUT).unwrap();
        }
        drop(scheduler);
        let end = (0..1_000).find_map(|_| ticks.recv_timeout(TIMEOUT).err());
        assert_eq!(end, Some(RecvTimeoutError::Disconnected));
    }
}
