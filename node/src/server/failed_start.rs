//! Keeps a pod up while its member can't start, so that `kuorum status` and the chart's job can name the cause.
//!
//! A container that exits answers nobody, and the kubelet waits for up to five minutes before it starts the container
//! again. So after a failed start the process replaces itself, which ends all that the start has left running. The new
//! process reports the failure for a while, touches no data meanwhile, and then starts as usual.
//!
//! A member still exits outside pods, and if it can't load its TLS files or bind its URLs.

use std::ffi::OsString;
use std::thread;
use std::time::Duration;

use anyhow::Result;
use kuorum_base::backoff::doubled;
use kuorum_base::{environment, error, logging};
use kuorum_config::{Command, Config, ConfigError, Options};
use kuorum_lifecycle::error::public_text;
use kuorum_lifecycle::start::StartupResponder;
use kuorum_member::member_state::{SharedMemberState, StartFailure};
use kuorum_member::pod::Pod;
use kuorum_net::tls::MemberTls;

use super::{api, restart, signals};

/// The pause before the second attempt. It doubles with each failure.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
/// A chart job that begins later must wait this long to see an attempt fail.
const PAUSE_MAX: Duration = Duration::from_secs(30);
/// How long refused flags are reported. A new container may then get corrected variables.
const REFUSAL_PAUSE: Duration = Duration::from_secs(600);
/// The failure must fit into an environment variable.
const REASON_CHARS_MAX: usize = 2_000;

/// The flags that say who a member is, and where and to whom it answers. Each may also begin with `peer-`.
const LISTENER_FLAGS: [&str; 17] = [
    "name",
    "data-dir",
    "auto-join",
    "initial-cluster",
    "initial-advertise-peer-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "listen-client-urls",
    "listen-metrics-urls",
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "client-cert-auth",
    "client-crl-file",
    "crl-file",
    "cert-allowed-hostname",
    "skip-client-san-verification",
];

/// Replaces the process with one that reports `error`. Returns if the member runs in no pod, or can't restart.
pub(super) fn retry_in_pod(config: &Config, options: &Options, error: &anyhow::Error, earlier: Option<&StartFailure>) {
    if Pod::of(config, options).is_none() {
        return;
    }

    let attempts = earlier.map_or(0, |earlier| earlier.attempts).saturating_add(1);
    error!("the member can't start; it reports why, and then tries again", error = format!("{error:#}"));
    let mut reason = public_text(error);
    let backup_dir = config.backup.dir.as_ref().map(|dir| dir.display().to_string());
    for place in options.backup_to.iter().chain(&backup_dir) {
        reason = without_place(&reason, place);
    }
    let failure = StartFailure { reason: shortened(&reason), attempts, is_final: false };
    restart::after_failure(config, &serde_json::to_string(&failure).expect("numbers and texts are always JSON"));
}

/// If this process has replaced one whose start failed, reports that failure until the next attempt is due, and
/// returns it.
pub(super) fn report_earlier(config: &Config, options: &Options) -> Result<Option<StartFailure>> {
    let Some(json) = environment::variable(restart::FAILURE_VARIABLE) else { return Ok(None) };
    let failure: StartFailure = serde_json::from_str(&json)?;

    let pause = doubled(FIRST_PAUSE, failure.attempts.saturating_sub(1), PAUSE_MAX);
    report(config, options, failure.clone(), pause)?;
    Ok(Some(failure))
}

/// In a pod of the Helm chart, reports for ten minutes that the member's flags are refused. Anywhere else it returns
/// at once. The caller then exits.
pub fn report_refused_flags(arguments: Vec<OsString>, refusal: &ConfigError) {
    let members = environment::variable("ETCD_INITIAL_CLUSTER").map(|list| ("ETCD_INITIAL_CLUSTER".to_owned(), list));
    let parsed = kuorum_config::parse_with_options(listener_flags(arguments).into_iter(), members.into_iter());
    let Ok((Command::Serve(config, _), options)) = parsed else { return };
    if Pod::of(&config, &options).is_none() || logging::init(&config.log).is_err() {
        return;
    }

    let failure = StartFailure { reason: shortened(&refusal.to_string()), attempts: 1, is_final: true };
    if let Err(error) = report(&config, &options, failure, REFUSAL_PAUSE) {
        error!("the member can't report that its flags are refused", error = format!("{error:#}"));
    }
}

/// Answers on the member's URLs with this failure, and closes them after `pause`.
fn report(config: &Config, options: &Options, failure: StartFailure, pause: Duration) -> Result<()> {
    // The handlers stay for the life of the process. So SIGTERM also ends the next attempt before that has its own.
    signals::watch(None)?;

    let state = SharedMemberState::new(config, options);
    state.update(|state| state.start_failure = Some(failure));
    let listeners = api::bind(&config.listen, &MemberTls::load(&config.tls)?)?.telling(&state)?;
    listeners.while_unavailable(&state, &StartupResponder::after_failure(config), || thread::sleep(pause))?;
    Ok(())
}

/// Returns the arguments that are [`LISTENER_FLAGS`], or their values.
fn listener_flags(arguments: Vec<OsString>) -> Vec<OsString> {
    let mut kept = Vec::new();
    let mut keeps_flag = false;
    for argument in arguments {
        // Any other argument is the value of the flag before it.
        if let Some(flag) = argument.to_string_lossy().strip_prefix('-') {
            let name = flag.split_once('=').map_or(flag, |(name, _)| name).trim_start_matches('-');
            keeps_flag = LISTENER_FLAGS.contains(&name.strip_prefix("peer-").unwrap_or(name));
        }
        if keeps_flag {
            kept.push(argument);
        }
    }
    kept
}

/// Leaves the place of the backups out of a text for callers that have not logged in, as a waiting member does. A
/// longer name that only begins like it stays, since that may be the typo.
fn without_place(text: &str, place: &str) -> String {
    let mut parts = text.split(place);
    let mut public = parts.next().unwrap_or_default().to_owned();
    for after in parts {
        let is_longer_name = after.starts_with(|next: char| next.is_alphanumeric() || matches!(next, '-' | '_'));
        public += if is_longer_name { place } else { "the backup target" };
        public += after;
    }
    public
}

fn shortened(reason: &str) -> String {
    reason.chars().take(REASON_CHARS_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_hides_the_place_of_the_backups_but_not_a_typo() {
        let public = |text| without_place(text, "s3://b/prod");
        assert_eq!(public("--backup-to: s3://b/prod: no key"), "--backup-to: the backup target: no key");
        assert_eq!(public("s3://b/prod2 is empty"), "s3://b/prod2 is empty");
    }
}
