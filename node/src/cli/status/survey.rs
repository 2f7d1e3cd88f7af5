//! Gets the status from the endpoint that knows best. A member that is cut off sees a lost quorum where there is none.
//!
//! The members' own states complete it. They are all there is if no endpoint serves the status.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use futures::future::{join, join_all};
use kuorum_base::clock::unix_ms;
use kuorum_client::connection::{ClusterEndpoints, MemberConnection, NoLogin};
use kuorum_client::output;
use kuorum_client::probe::{self, Answer, Probe};
use kuorum_client::race::{Candidate, Finish, race};
use kuorum_diagnosis::{assess_states, commits_writes, reassess, split_brain_with};
use kuorum_member::member_state::Phase;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_proto::kuorum::v1::{ClusterStatusRequest, ClusterStatusResponse, Problem, Severity};
use tokio::time::sleep;
use tonic::Code;

use super::printed_commands;

/// The time that a member gets to begin serving, since it may have just started.
const START_GRACE: Duration = Duration::from_secs(2);
/// The time after which the wait for a first answer is explained.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// The wait for a named endpoint that no member advertises. It may itself wait a second for its peers.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Survey {
    pub(super) status: ClusterStatusResponse,
    /// Why other endpoints could not confirm that no write commits.
    pub(super) unknown: Vec<String>,
}

struct View {
    url: String,
    status: ClusterStatusResponse,
    /// The client URLs of the members that it does not reach.
    unreached: Vec<String>,
}

impl Candidate for View {
    fn is_good(&self) -> bool {
        commits_writes(&self.status)
    }

    fn others(&self) -> Vec<String> {
        self.unreached.clone()
    }
}

pub(super) async fn survey(members: &ClusterEndpoints) -> Result<Survey> {
    let (mut finish, mut probes) =
        join(views(members, &members.endpoints), probe::ask_all(members, &members.endpoints)).await;
    probes.extend(probe::ask_unlisted_pods(members, &probes).await);
    if !finish.answers.iter().any(View::is_good) {
        // Members may have begun to wait, or to serve, in the meantime.
        let answered =
            Vec::from_iter(probes.iter().filter(|probe| probe.state().is_some()).map(|probe| probe.url.clone()));
        let (again, unnamed) = join(probe::ask_all(members, &answered), probe::ask_unnamed(members, &probes)).await;
        probes = again.into_iter().chain(unnamed).collect();
        let is_running = |probe: &&Probe| probe.state().is_some_and(|state| state.phase == Phase::Running);
        let running = Vec::from_iter(probes.iter().filter(is_running).map(|probe| probe.url.clone()));
        if finish.answers.is_empty() && !running.is_empty() {
            finish = views(members, &running).await;
        }
    }
    let mut survey = conclude(finish, &probes)?;
    let status = &mut survey.status;
    if status.member_id != 0
        && status.problems.iter().all(|problem| problem.code != "split-brain")
        && let Some(problem) = split_brain(members, status).await
    {
        status.health = problem.severity;
        status.problems.insert(0, problem);
    }
    printed_commands::complete(status, members);
    Ok(survey)
}

/// Completes the best view with the members' states.
fn conclude(mut finish: Finish<View>, probes: &[Probe]) -> Result<Survey> {
    let told = probe::states(probes);
    let mut unknown = finish.failures.clone();
    let waits =
        |failure: &String| probes.iter().any(|probe| probe.state().is_some() && *failure == waiting_text(&probe.url));
    unknown.retain(|failure| !waits(failure));
    finish
        .answers
        .sort_by_key(|view| std::cmp::Reverse(view.status.members.iter().filter(|member| member.is_reachable).count()));
    let lacks_quorum = !told.is_empty() && told.iter().all(|state| state.phase != Phase::Running);
    if lacks_quorum && finish.answers.iter().all(|view| view.status.members.is_empty()) {
        unknown.extend(finish.answers.into_iter().flat_map(|view| view.status.problems).map(|problem| problem.text));
        return Ok(Survey { status: assess_states(&told, unix_ms()), unknown });
    }
    let View { url, mut status, .. } = finish.first()?;
    if !status.members.is_empty() {
        reassess(&mut status, &url, &told);
    }
    Ok(Survey { status, unknown })
}

async fn views(members: &ClusterEndpoints, urls: &[String]) -> Finish<View> {
    let cluster_id = Cell::new(0);
    let has_answer = Cell::new(false);
    let attempt = async |url: &str| {
        let status = tokio::select! {
            status = ask(members, url) => status,
            reason = until_hopeless(members, url, &has_answer) => return Err(reason),
        };
        if status.is_err()
            && let Answer::TlsFailed(reason) = probe::ask_one(members, url).await
        {
            bail!(reason);
        }
        let status = status?;
        has_answer.set(true);
        if urls.iter().any(|endpoint| endpoint == url) && cluster_id.get() == 0 {
            cluster_id.set(status.cluster_id);
        }
        ensure!([0, cluster_id.get()].contains(&status.cluster_id), "{url} belongs to another cluster");
        let unreached = status.members.iter().filter(|member| !member.is_reachable);
        let unreached = unreached.flat_map(|member| members.usable(&member.client_urls)).collect();
        Ok(View { url: url.to_owned(), status, unreached })
    };
    let mut racing = std::pin::pin!(race(urls, attempt));
    if let Ok(finish) = tokio::time::timeout(SILENCE_MAX, &mut racing).await {
        return finish;
    }
    if !has_answer.get() {
        output::say(
            "no answer yet: a member may be paused or cut off, or run an older build that has had no quorum since its \
             start",
        );
    }
    racing.await
}

/// Resolves if an endpoint will not serve the status soon. `has_answer` says whether any endpoint has answered
/// anything.
async fn until_hopeless(members: &ClusterEndpoints, url: &str, has_answer: &Cell<bool>) -> anyhow::Error {
    loop {
        sleep(START_GRACE).await;
        match probe::ask_one(members, url).await {
            Answer::Waits(_) => {
                has_answer.set(true);
                return anyhow!(waiting_text(url));
            }
            // A member that waits holds every other connection before its handshake.
            Answer::TlsFailed(reason) => return anyhow!(reason),
            Answer::Silent if has_answer.get() => return anyhow!("{url} did not answer in time"),
            Answer::Serves(_) => has_answer.set(true),
            Answer::Silent | Answer::Failed => {}
        }
    }
}

fn waiting_text(url: &str) -> String {
    format!("{url} waits, and serves no client yet")
}

/// Finds a named endpoint that serves under this cluster's ID, but is no member. That needs no state, which older
/// builds lack.
async fn split_brain(members: &ClusterEndpoints, status: &ClusterStatusResponse) -> Option<Problem> {
    let is_listed = |url: &String| status.members.iter().any(|member| member.client_urls.contains(url));
    let unlisted = members.endpoints.iter().filter(|url| members.endpoints.len() > 1 && !is_listed(url));
    let views = unlisted.map(async |url| {
        let other = tokio::time::timeout(UNLISTED_TIMEOUT, ask(members, url)).await.ok()?.ok()?;
        split_brain_with(status, url, &other)
    });
    join_all(views).await.into_iter().flatten().next()
}

async fn ask(members: &ClusterEndpoints, url: &str) -> Result<ClusterStatusResponse> {
    let connection = match MemberConnection::to(members, url).await {
        Err(error) if error.is::<NoLogin>() => return Ok(without_login(error.to_string())),
        connected => connected?,
    };
    let request = ClusterStatusRequest { with_events: true, endpoint: url.to_owned(), ..Default::default() };
    match connection.in_time(MonitorClient::new(connection.service.clone()).status(request)).await? {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => {
            Err(anyhow!("{url} runs a build without this command, or etcd: upgrade it, or name an upgraded member"))
        }
        Err(status) => Err(connection.error_of(&status)),
    }
}

/// All that a member without a quorum tells a caller who can't log in.
fn without_login(text: String) -> ClusterStatusResponse {
    let advice = "name all members in --endpoints, since others may serve; if none does, start those that are down, \
        and check the network and the disks; the metric kuorum_problem names the cause, and root's client certificate \
        needs no login";
    let severity = Severity::Critical.into();
    let code = "no-quorum".to_owned();
    let problem = Problem { severity, code, member: String::new(), text, advice: advice.to_owned(), steps: Vec::new() };
    ClusterStatusResponse { health: severity, problems: vec![problem], ..Default::default() }
}
