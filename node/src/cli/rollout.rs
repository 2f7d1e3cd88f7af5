//! The job of the Helm chart that waits until an install or an upgrade is complete.
//!
//! The chart asks for it by a variable, and not by a command. A release may pin an older image, which would refuse an
//! unknown command. That image ignores the variable, and runs the job's arguments.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kuorum_base::clock::Stopwatch;
use kuorum_client::access::TlsFlags;
use kuorum_client::connection::ClusterEndpoints;
use kuorum_client::login::Login;
use kuorum_client::output;
use kuorum_client::probe::{self, Answer};
use kuorum_diagnosis::{FailureWatch, PodAnswer, Rollout, RolloutState};

/// Holds a [`Rollout`] as JSON.
pub(super) const VARIABLE: &str = "KUORUM_CHART_ROLLOUT";
/// The exit code at which Kubernetes fails the job without another attempt.
pub(super) const FINAL_FAILURE: u8 = 3;
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// How long the release must stay complete. The kubelet needs two probes to mark a pod as ready.
const STABLE_MIN: Duration = Duration::from_secs(6);
/// How long a line must hold before it is printed. Helm shows the whole log, and a start has many short waits.
const PRINT_DELAY: Duration = Duration::from_secs(10);
/// A restore may take an hour. Helm's `--timeout` is usually shorter.
const WAIT_MAX: Duration = Duration::from_secs(80 * 60);

/// Waits until the release that `json` describes is complete. Any failure ends the job for good.
pub(super) fn run(json: &str) -> ExitCode {
    match kuorum_client::block_on(wait(json)) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::say(&format!("kuorum: {error:#}"));
            ExitCode::from(FINAL_FAILURE)
        }
    }
}

/// Polls the pods until all have been ready for [`STABLE_MIN`], and prints what it waits for. Fails after [`WAIT_MAX`],
/// if a pod can't start, or if the release asks for a restore that did not happen.
async fn wait(json: &str) -> Result<()> {
    let rollout: Rollout = serde_json::from_str(json).context(VARIABLE)?;
    let endpoints = rollout.pods.iter().map(|pod| pod.client_url.clone()).collect();
    let access = TlsFlags::default().resolve()?;
    let members = ClusterEndpoints { endpoints, access, login: Login::Anonymous, timeout: POLL_INTERVAL };

    let waiting = Stopwatch::start();
    let mut since_pending = Stopwatch::start();
    let mut log = PendingLog::default();
    let mut failures = FailureWatch::default();
    while waiting.elapsed() < WAIT_MAX {
        let probes = probe::ask_all(&members, &members.endpoints).await;
        let answers: Vec<_> = probes.into_iter().map(|probe| pod_answer(probe.answer)).collect();
        if let Some(failure) = failures.observe(&rollout, &answers, waiting.elapsed()) {
            bail!(failure);
        }

        match rollout.assess(&answers) {
            RolloutState::Complete if since_pending.elapsed() >= STABLE_MIN => {
                output::line("all pods serve with the values of this release");
                return Ok(());
            }
            RolloutState::Complete => {}
            RolloutState::Pending(missing) => {
                log.update(&missing, waiting.elapsed());
                since_pending = Stopwatch::start();
            }
            RolloutState::RestoreIgnored => bail!(
                "restore had no effect: the volumes had data already, and the cluster serves that. To keep this data, \
                 upgrade with --set restore=null. Otherwise see \"Restore the chart's backups\" in \"Run with Helm\""
            ),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }

    bail!(
        "the release is not complete after {} minutes; see with `kubectl get pods` which pod is not ready",
        WAIT_MAX.as_secs() / 60
    )
}

/// The lines that say what is missing now. Each has the time at which it is to be printed, or `None` once it is.
#[derive(Default)]
struct PendingLog(BTreeMap<String, Option<Duration>>);

impl PendingLog {
    /// Takes the present list of what is missing. Prints each line once, after it has been listed for [`PRINT_DELAY`].
    fn update(&mut self, missing: &[String], now: Duration) {
        self.0.retain(|line, _| missing.contains(line));

        for line in missing {
            let print_at = self.0.entry(line.clone()).or_insert(Some(now + PRINT_DELAY));
            if print_at.is_some_and(|time| time <= now) {
                *print_at = None;
                output::line(&format!("after {} s: {line}", now.as_secs()));
            }
        }
    }
}

fn pod_answer(answer: Answer) -> PodAnswer {
    match answer {
        Answer::Serves(state) => PodAnswer::Serves(state),
        Answer::Waits(state) => PodAnswer::Waits(state),
        Answer::TlsFailed(reason) => PodAnswer::TlsFailed(reason),
        Answer::Silent | Answer::Failed => PodAnswer::Silent,
    }
}
