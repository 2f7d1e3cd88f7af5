//! Gets the status from the endpoint that knows best. A member that is cut off sees a lost quorum where there is none.
//!
//! The members' own states complete it. They are all there is if no endpoint serves the status.
//!
//! A *view* is the status as one endpoint serves it. A *probe* asks an endpoint for its state, which needs neither a
//! quorum nor a login.

use std::cell::Cell;
use std::cmp::Reverse;
use std::fmt;
use std::time::Duration;

use anyhow::{Result, anyhow, bail, ensure};
use futures::future::{join, join_all};
use kuorum_base::clock::unix_ms;
use kuorum_client::connection::{ClusterEndpoints, MemberConnection, NoLogin};
use kuorum_client::output;
use kuorum_client::probe::{self, Answer, Probe};
use kuorum_client::race::{Candidate, Finish, race};
use kuorum_diagnosis::{
    NO_QUORUM_HEADLINE, ProblemCode, assess_states, commits_writes, problem, reassess, split_brain_with,
};
use kuorum_member::member_state::Phase;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_proto::kuorum::v1::{ClusterStatusRequest, ClusterStatusResponse, Problem, Severity};
use tokio::time::sleep;
use tonic::Code;

/// The time that a member gets to begin serving, since it may have just started.
const START_GRACE: Duration = Duration::from_secs(2);
/// The time after which the wait for a first answer is explained.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// The wait for a named endpoint that no member advertises. It may itself wait a second for its peers.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Survey {
    pub(super) status: ClusterStatusResponse,
    /// The failures of the other endpoints, if the status says that no write commits. They might have a quorum.
    pub(super) unknown: Vec<String>,
}

/// The status as one endpoint serves it.
struct View {
    url: String,
    status: ClusterStatusResponse,
    /// The client URLs of the members that this endpoint does not reach.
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

/// Asks the endpoints, and returns the best status that their answers give. Fails if no endpoint gives a status and the
/// members' states do not show a lost quorum either.
pub(super) async fn survey(members: &ClusterEndpoints) -> Result<Survey> {
    let (mut views, mut probes) =
        join(gather_views(members, &members.endpoints), probe::ask_all(members, &members.endpoints)).await;
    probes.extend(probe::ask_unlisted_pods(members, &probes).await);

    if !views.answers.iter().any(View::is_good) {
        // Members may have begun to wait, or to serve, in the meantime.
        probes = probe_again(members, &probes).await;

        let running_urls: Vec<_> =
            probes.iter().filter(|probe| is_running(probe)).map(|probe| probe.url.clone()).collect();
        if views.answers.is_empty() && !running_urls.is_empty() {
            views = gather_views(members, &running_urls).await;
        }
    }

    let mut survey = conclude(views, &probes)?;
    let status = &mut survey.status;

    let is_served = status.member_id != 0;
    let has_split_brain = status.problems.iter().any(|found| ProblemCode::of(found) == Some(ProblemCode::SplitBrain));
    if is_served
        && !has_split_brain
        && let Some(split_brain) = find_split_brain(members, status).await
    {
        status.health = split_brain.severity;
        status.problems.insert(0, split_brain);
    }

    Ok(survey)
}

/// Probes the endpoints that gave a state once more, and also the members that those list but the operator did not
/// name.
async fn probe_again(members: &ClusterEndpoints, earlier: &[Probe]) -> Vec<Probe> {
    let answered = earlier.iter().filter(|probe| probe.state().is_some());
    let urls: Vec<_> = answered.map(|probe| probe.url.clone()).collect();

    let (mut probes, unnamed) = join(probe::ask_all(members, &urls), probe::ask_unnamed(members, earlier)).await;
    probes.extend(unnamed);
    probes
}

fn is_running(probe: &Probe) -> bool {
    probe.state().is_some_and(|state| state.phase == Phase::Running)
}

/// Completes the view that reaches the most members with the members' states. Without a usable view, builds the status
/// from the states alone if they show a lost quorum, and otherwise fails with the errors of all endpoints.
fn conclude(mut views: Finish<View>, probes: &[Probe]) -> Result<Survey> {
    let states = probe::states(probes);

    // A member that waits has given its state, so nothing about it is unknown.
    let mut unknown = Vec::new();
    for failure in &views.failures {
        let has_given_state = match failure.downcast_ref::<MemberWaits>() {
            Some(waits) => probes.iter().any(|probe| probe.url == waits.url && probe.state().is_some()),
            None => false,
        };
        if !has_given_state {
            unknown.push(format!("{failure:#}"));
        }
    }

    views.answers.sort_by_key(|view| Reverse(view.status.members.iter().filter(|member| member.is_reachable).count()));

    // A view has no members if the caller could not log in.
    let has_usable_view = views.answers.iter().any(|view| !view.status.members.is_empty());
    let is_quorum_lost = !states.is_empty() && states.iter().all(|state| state.phase != Phase::Running);
    if is_quorum_lost && !has_usable_view {
        for view in views.answers {
            unknown.extend(view.status.problems.into_iter().map(|login_failure| login_failure.text));
        }
        return Ok(Survey { status: assess_states(&states, unix_ms()), unknown });
    }

    let View { url, mut status, .. } = views.first()?;
    if !status.members.is_empty() {
        reassess(&mut status, &url, &states);
    }
    Ok(Survey { status, unknown })
}

/// Asks these URLs for the status, until one says that writes commit. The members that an answer does not reach are
/// asked too.
async fn gather_views(members: &ClusterEndpoints, urls: &[String]) -> Finish<View> {
    let gathering = Gathering { members, urls, cluster_id: Cell::new(0), has_answer: Cell::new(false) };
    let mut racing = std::pin::pin!(race(urls, async |url: &str| gathering.view_of(url).await));
    if let Ok(views) = tokio::time::timeout(SILENCE_MAX, &mut racing).await {
        return views;
    }

    if !gathering.has_answer.get() {
        output::say(
            "no answer yet: a member may be paused, cut off or out of connection slots, or run an older build that has \
             had no quorum since its start",
        );
    }
    racing.await
}

/// The state that the concurrent requests for the status share.
struct Gathering<'a> {
    members: &'a ClusterEndpoints,
    /// The URLs that are asked first.
    urls: &'a [String],
    /// The cluster ID in the first answer from one of `urls`, or 0 until then.
    cluster_id: Cell<u64>,
    /// Set once any endpoint has answered anything.
    has_answer: Cell<bool>,
}

impl Gathering<'_> {
    /// Gets the view of one endpoint. Fails if the endpoint does not serve it soon, or belongs to another cluster.
    async fn view_of(&self, url: &str) -> Result<View> {
        let answer = tokio::select! {
            answer = ask_status(self.members, url) => answer,
            reason = self.wait_until_hopeless(url) => return Err(reason),
        };
        // A probe explains a TLS failure better than the gRPC error does.
        if answer.is_err()
            && let Answer::TlsFailed(reason) = probe::ask_one(self.members, url).await
        {
            bail!(reason);
        }
        let status = answer?;
        self.has_answer.set(true);

        let is_named = self.urls.iter().any(|named| named == url);
        if is_named && self.cluster_id.get() == 0 {
            self.cluster_id.set(status.cluster_id);
        }
        // An answer without a login has the cluster ID 0.
        let is_same_cluster = status.cluster_id == 0 || status.cluster_id == self.cluster_id.get();
        ensure!(is_same_cluster, "{url} belongs to another cluster");

        let mut unreached = Vec::new();
        for member in &status.members {
            if !member.is_reachable {
                unreached.extend(self.members.usable(&member.client_urls));
            }
        }
        Ok(View { url: url.to_owned(), status, unreached })
    }

    /// Probes an endpoint until it is clear that it will not serve the status soon, and then returns the reason.
    async fn wait_until_hopeless(&self, url: &str) -> anyhow::Error {
        loop {
            sleep(START_GRACE).await;
            match probe::ask_one(self.members, url).await {
                Answer::Waits(_) => {
                    self.has_answer.set(true);
                    return anyhow::Error::new(MemberWaits { url: url.to_owned() });
                }
                // A member that waits holds every other connection before its handshake.
                Answer::TlsFailed(reason) => return anyhow!(reason),
                Answer::Silent if self.has_answer.get() => return anyhow!("{url} did not answer in time"),
                Answer::Serves(_) => self.has_answer.set(true),
                Answer::Silent | Answer::Failed => {}
            }
        }
    }
}

/// The failure of an endpoint whose member waits.
#[derive(Debug)]
struct MemberWaits {
    url: String,
}

impl fmt::Display for MemberWaits {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} waits, and serves no client yet: the member runs, but has not finished its start; its log says what it \
             waits for",
            self.url
        )
    }
}

impl std::error::Error for MemberWaits {}

/// Returns a split brain if a named endpoint serves under this cluster's ID, but is not a member. This check needs no
/// member's state, which older builds do not report.
async fn find_split_brain(members: &ClusterEndpoints, status: &ClusterStatusResponse) -> Option<Problem> {
    // A single endpoint has served this very status.
    if members.endpoints.len() <= 1 {
        return None;
    }

    let mut checks = Vec::new();
    for url in &members.endpoints {
        let is_listed = status.members.iter().any(|member| member.client_urls.contains(url));
        if !is_listed {
            checks.push(async move {
                let other = tokio::time::timeout(UNLISTED_TIMEOUT, ask_status(members, url)).await.ok()?.ok()?;
                split_brain_with(status, url, &other)
            });
        }
    }
    join_all(checks).await.into_iter().flatten().next()
}

/// Asks one endpoint for the status. If a lost quorum prevents the login, returns a status with only that problem.
async fn ask_status(members: &ClusterEndpoints, url: &str) -> Result<ClusterStatusResponse> {
    let connection = match MemberConnection::to(members, url).await {
        Ok(connection) => connection,
        Err(error) if error.is::<NoLogin>() => return Ok(status_without_login(error.to_string())),
        Err(error) => return Err(error),
    };

    let request = ClusterStatusRequest { with_events: true, endpoint: url.to_owned(), ..Default::default() };
    match connection.in_time(MonitorClient::new(connection.service.clone()).status(request)).await? {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => Err(anyhow!(
            "{url} runs a build without this command, or etcd: upgrade it, or name an upgraded member; during a \
                 migration, run this command on the machine of a follower"
        )),
        Err(status) => Err(connection.error_of(&status)),
    }
}

/// Returns the status for a caller who can't log in because the member has no quorum. `text` is the login's error.
fn status_without_login(text: String) -> ClusterStatusResponse {
    let advice = "name all members in --endpoints, since others may serve; if none does, start those that are down, \
        and check the network and the disks; the metric kuorum_problem names the cause, and root's client certificate \
        needs no login";
    let fix = "start the members that are down; name all members in --endpoints to see which";
    let no_quorum = problem(Severity::Critical, ProblemCode::NoQuorum, &text, advice);
    let no_quorum = no_quorum.summary(NO_QUORUM_HEADLINE, &[&text], fix);
    ClusterStatusResponse { health: no_quorum.severity, problems: vec![no_quorum], ..Default::default() }
}
