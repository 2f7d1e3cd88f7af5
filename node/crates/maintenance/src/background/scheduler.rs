//! The scheduler: one low-priority thread that runs periodic jobs as futures.
//!
//! A job may await other members for minutes without delaying another job. It must never block the thread, so plugin
//! calls and disk reads go through [`kuorum_policy::jobs::blocking`].

use kuorum_base::clock::throttle;
use tokio::runtime::Builder;
use tokio::sync::oneshot;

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

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use crossbeam_channel::{RecvTimeoutError, bounded};

    use kuorum_policy::jobs::blocking;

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
