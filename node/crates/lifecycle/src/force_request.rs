//! `kuorum member force-new-cluster`: asks a running member for one forced start.
//!
//! The pods of a StatefulSet all have the same flags, and a flag stays until somebody removes it. So the command leaves
//! a request in the data directory. The member sees it, and starts anew in the same process. That start is one with
//! `--force-new-cluster --notify-clients`, with all its checks. It writes its outcome into the request. After a refusal
//! the member starts as usual.
//!
//! ```text
//! member/force-request    {"made_ms", "progress"}
//! ```

use std::thread;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kuorum_base::clock::{Stopwatch, unix_ms};
use kuorum_base::warn;
use kuorum_config::{Config, Options};
use kuorum_member::member_state::MemberState;
use serde::{Deserialize, Serialize};

use crate::advice::{Advice, Survivor, advise};
use crate::dir::{Marker, MemberDir};
use crate::error::FileError;
use crate::peers::poll;

/// How often the member and the command read the request.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the command waits for the member to begin. Then it takes the request back.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a request is valid. A liveness probe may end a slow start, and the next one must go on. But no request may
/// act when its operator has long left.
const AGE_MS_MAX: u64 = 10 * 60_000;

/// The content of the file `force-request`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct ForceRequest {
    /// The Unix time of the command.
    made_ms: u64,
    pub(crate) progress: Progress,
}

#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Progress {
    Requested,
    Begun,
    Done,
    /// Holds the error of the start.
    Refused(String),
}

impl ForceRequest {
    /// Reads the request in a data directory. Returns `None` if there is none. A corrupt request counts as none.
    pub(crate) fn read(dir: &MemberDir) -> Result<Option<Self>, FileError> {
        let Some(json) = dir.read(Marker::ForceRequest)? else { return Ok(None) };
        Ok(serde_json::from_str(&json).ok())
    }

    /// Writes this request with a new `progress` into the data directory, durably.
    pub(crate) fn save(&self, dir: &MemberDir, progress: Progress) -> Result<(), FileError> {
        let request = Self { made_ms: self.made_ms, progress };
        dir.write(Marker::ForceRequest, serde_json::to_vec(&request).expect("numbers and texts are always JSON"))
    }

    /// Returns whether the request is young enough to act. A clock that was set far back makes it expire too.
    fn is_fresh(&self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.made_ms) < AGE_MS_MAX
    }

    /// Returns whether this request asks for a forced start now.
    ///
    /// `is_interrupted` says that a forced start has begun to change the data. No other start can open the data then,
    /// so the age of the request does not count.
    pub(crate) fn is_due(&self, now_ms: u64, is_interrupted: bool) -> bool {
        match self.progress {
            Progress::Requested => self.is_fresh(now_ms),
            Progress::Begun => self.is_fresh(now_ms) || is_interrupted,
            Progress::Done | Progress::Refused(_) => false,
        }
    }
}

/// Starts the thread that calls `restart` when a request arrives. Call it after [`crate::start::run_if_requested`].
pub fn watch(config: &Config, restart: impl FnOnce() + Send + 'static) -> std::io::Result<()> {
    let config = config.clone();
    thread::Builder::new().name("force-request".into()).spawn(move || {
        await_request(&config);
        warn!("`kuorum member force-new-cluster` was run; the member restarts, and tries to become its own cluster");
        restart();
    })?;
    Ok(())
}

/// Blocks until the data directory has a fresh request that no start has begun.
fn await_request(config: &Config) {
    loop {
        thread::sleep(POLL_INTERVAL);

        // A read error is not logged here: the command reports a request that no member takes.
        let Ok(Some(request)) = ForceRequest::read(&MemberDir::of(config)) else { continue };
        if request.progress == Progress::Requested && request.is_fresh(unix_ms()) {
            return;
        }
    }
}

/// Checks that `kuorum status` would advise forcing the member with this name, and returns it as the best survivor.
/// In `states`, its own state comes before that of any other member with its name.
fn check_is_best_survivor(name: &str, states: &[MemberState]) -> Result<Survivor> {
    let Some(own) = states.iter().find(|state| state.name == name) else {
        bail!("{name} does not answer at its peer URL: see its log");
    };

    let best = match advise(states) {
        Advice::Force(best) | Advice::Moved(best) | Advice::BringBack { otherwise: best, .. } => best,
        Advice::HasQuorum(other) => bail!("{other} has a leader with a quorum, so there is nothing to recover"),
        Advice::Wait(names) => {
            bail!("the members {} are still starting, or can form a quorum: wait for an election", names.join(", "))
        }
        Advice::ChooseHistory(_) => bail!("the members have data of different histories"),
        Advice::Salvage(_) | Advice::Restore => bail!("no reachable member has usable data"),
    };

    // A copy of a volume has the ID of its original, and a former member may still run under this name.
    ensure!(
        best.name == name,
        "the best survivor is {}, at revision {}: run this command there",
        best.name,
        best.revision
    );
    ensure!(
        own.data.as_ref().is_some_and(|data| data.member == best.member),
        "the best survivor is another member named {name}, with the ID {}: run this command there",
        best.member
    );
    Ok(best)
}

/// Runs `kuorum member force-new-cluster`: asks the running member with these flags to go on alone, and waits for the
/// outcome. `announce` is called before the request is made.
///
/// # Errors
/// One sentence that says what prevents the forced start.
pub fn on_command(config: &Config, options: &Options, announce: impl FnOnce(&Survivor)) -> Result<()> {
    ensure!(
        options.auto_join,
        "only a member with --auto-join takes this command: stop this member, and start it once with \
         --force-new-cluster --notify-clients"
    );
    let dir = MemberDir::of(config);
    ensure!(dir.path().is_dir(), "{} is not a data directory: give the member's --data-dir", dir.data_dir().display());

    // The command may be repeated while its first call still runs.
    let is_under_way = ForceRequest::read(&dir)?.is_some_and(|request| request.is_due(unix_ms(), false));
    if !is_under_way {
        match check_is_best_survivor(&config.member.name, &poll::states(config)?) {
            Ok(survivor) => announce(&survivor),
            Err(reason) => bail!("{reason}. Nothing was changed; see `kuorum status`"),
        }
        let request = ForceRequest { made_ms: unix_ms(), progress: Progress::Requested };
        request.save(&dir, Progress::Requested)?;
    }

    await_outcome(&dir)
}

/// Waits until the member has written the outcome into the request. Takes the request back if no member begins in time.
fn await_outcome(dir: &MemberDir) -> Result<()> {
    let waiting = Stopwatch::start();
    loop {
        thread::sleep(POLL_INTERVAL);
        let Some(request) = ForceRequest::read(dir)? else {
            bail!(
                "the request to force a new cluster was removed before the member reported an outcome: see `kuorum \
                 status`, and the member's log"
            );
        };

        match &request.progress {
            Progress::Done => return Ok(()),
            Progress::Refused(reason) => {
                bail!("the member refused to force a new cluster, and starts as usual: {reason}")
            }
            Progress::Requested if waiting.elapsed() >= BEGIN_TIMEOUT => {
                dir.remove(Marker::ForceRequest)?;
                bail!(
                    "no member picked up the request within {} s, so it was cancelled: check that a member of this \
                     Kuorum version runs in {}",
                    BEGIN_TIMEOUT.as_secs(),
                    dir.data_dir().display()
                );
            }
            Progress::Begun if !request.is_fresh(unix_ms()) => {
                bail!(
                    "the forced start did not finish within ten minutes. This command stops waiting, but the member \
                     may still be working on it: see `kuorum status`, and the member's log"
                )
            }
            Progress::Requested | Progress::Begun => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use kuorum_member::history::History;
    use kuorum_member::member_state::{DataSummary, Phase};
    use kuorum_state::cluster::{ClusterId, Member, MemberId};

    use super::*;

    /// One of five voters, without a leader.
    fn survivor(name: &str, id: u64, last_index: u64) -> MemberState {
        let members = Vec::from_iter((1..=5).map(|id| Member::unstarted(MemberId(id), Vec::new(), false)));
        let history = History::new(ClusterId(1));
        let data = DataSummary { member: MemberId(id), history, members, last_term: 2, last_index, revision: 7 };
        MemberState { name: name.into(), phase: Phase::NoLeader, data: Some(data), ..MemberState::default() }
    }

    #[test]
    fn a_member_is_not_taken_for_a_better_survivor_of_its_name() {
        let (behind, ahead) = (survivor("n1", 1, 10), survivor("n1", 2, 11));
        assert!(behind.is_same_member(&survivor("n1", 1, 12)) && !behind.is_same_member(&ahead));

        let refusal = check_is_best_survivor("n1", &[behind.clone(), ahead.clone()]).unwrap_err();
        assert!(refusal.to_string().contains("another member named n1, with the ID 2"), "{refusal}");
        assert_eq!(check_is_best_survivor("n1", &[ahead, behind]).unwrap().member, MemberId(2));
    }

    #[test]
    fn an_older_copy_of_the_best_survivor_is_not_forced() {
        let refusal = check_is_best_survivor("n2", &[survivor("n2", 1, 10), survivor("n1", 1, 11)]).unwrap_err();
        assert!(refusal.to_string().contains("the best survivor is n1"), "{refusal}");
    }

    #[test]
    fn a_request_acts_late_only_to_complete_a_start_that_was_interrupted() {
        let is_due = |progress, now_ms, is_interrupted| {
            ForceRequest { made_ms: AGE_MS_MAX, progress }.is_due(now_ms, is_interrupted)
        };
        let (soon, late, clock_set_back) = (2 * AGE_MS_MAX - 1, 2 * AGE_MS_MAX, 0);
        assert!(is_due(Progress::Requested, soon, false) && is_due(Progress::Begun, soon, false));
        assert!(!is_due(Progress::Requested, late, true) && !is_due(Progress::Requested, clock_set_back, false));
        assert!(!is_due(Progress::Begun, late, false) && is_due(Progress::Begun, late, true));
        assert!(!is_due(Progress::Done, soon, true) && !is_due(Progress::Refused(String::new()), soon, true));
    }
}
