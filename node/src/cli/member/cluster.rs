//! Calls a cluster whose members come and go. It logs in again when a token expires, and turns to another voter when
//! one fails.
//!
//! One reachable voter is enough, since it asks the others over their peer URLs. The client URLs that members advertise
//! are tried after `--endpoints`, and count only if the same cluster answers there.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use kuorum_client::connection::{ClusterEndpoints, MemberConnection, has_stale_token};
use kuorum_client::race::{Candidate, race};
use kuorum_client::tls::CONNECT_TIMEOUT;
use kuorum_config::Url;
use kuorum_net::channel::{self, AuthChannel, TokenInterceptor};
use kuorum_proto::etcdserverpb::cluster_client::ClusterClient;
use kuorum_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use kuorum_proto::etcdserverpb::{Member, MemberListRequest, MoveLeaderRequest, StatusRequest};
use kuorum_proto::kuorum::v1::QuotaShowRequest;
use kuorum_proto::kuorum::v1::plugins_client::PluginsClient;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tonic::{Code, Response, Status};

use super::plan::View;

/// Longer than a member's default request timeout of 7 s, so that the member can say what is wrong.
const CALL_TIMEOUT: Duration = Duration::from_secs(12);
/// How long a learner may take to report its status. It is below [`CONNECT_TIMEOUT`], which also covers a TLS
/// handshake.
const LEARNER_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a voter that has fallen silent is asked again. It may just be reconnecting.
const RECHECK_DELAY: Duration = Duration::from_secs(1);

/// A call that failed.
#[derive(Debug)]
pub(super) struct CallError {
    code: Code,
    pub(super) text: String,
    /// Whether nothing listens at one of the URLs that were tried.
    pub(super) is_refused: bool,
}

impl From<anyhow::Error> for CallError {
    fn from(error: anyhow::Error) -> Self {
        Self { code: Code::Unavailable, text: format!("{error:#}"), is_refused: channel::is_refused(&error) }
    }
}

impl CallError {
    /// Whether the same call can't succeed later.
    pub(super) fn is_final(&self) -> bool {
        matches!(self.code, Code::PermissionDenied | Code::InvalidArgument | Code::Unimplemented)
    }
}

impl fmt::Display for CallError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for CallError {}

/// The status of a learner at its client URL.
pub(super) enum LearnerStatus {
    Applied(u64),
    /// It listens, but does not serve clients yet.
    Starting,
    Unreachable,
}

pub(super) struct Cluster {
    members: ClusterEndpoints,
    /// The client URLs of the voters that responded last.
    advertised: Vec<String>,
    /// The voters that did not.
    silent: BTreeSet<u64>,
    pub(super) voter: Voter,
    has_failed: bool,
}

impl Cluster {
    /// Connects to the first of the endpoints that is a voter and has a quorum.
    pub(super) async fn open(members: ClusterEndpoints) -> Result<Self, CallError> {
        let members = ClusterEndpoints { timeout: CALL_TIMEOUT, ..members };
        let voter = Voter::first(&members, &members.endpoints, None, |_| true).await?;
        Ok(Self { members, advertised: Vec::new(), silent: BTreeSet::new(), voter, has_failed: false })
    }

    /// Fetches the members, the leader, and who responds. Connects to another voter first if the last call failed.
    pub(super) async fn view(&mut self) -> Result<View, CallError> {
        if self.has_failed {
            self.voter = self.find(&[], |_| true).await?;
        }

        // The flag stays set if a call below fails.
        self.has_failed = true;
        let mut view = self.voter.view().await?;
        if view.silent_voters().any(|voter| !self.silent.contains(&voter.id)) {
            sleep(RECHECK_DELAY).await;
            view = self.voter.view().await?;
        }
        self.has_failed = false;
        self.silent = view.silent_voters().map(|voter| voter.id).collect();
        let responding = view.voters().filter(|voter| view.responds(voter));
        self.advertised = responding.flat_map(|voter| self.client_urls(voter)).collect();
        Ok(view)
    }

    /// Turns to a voter other than `old`, if one is reachable.
    pub(super) async fn avoid(&mut self, old: u64) {
        if self.voter.id == old
            && let Ok(other) = self.find(&[], |id| id != old).await
        {
            self.voter = other;
        }
    }

    /// Transfers leadership. Returns false if the leader is not reachable, since no other member takes that call.
    pub(super) async fn move_leader(&self, leader: &Member, target_id: u64) -> Result<bool, CallError> {
        let Ok(mut leader) = self.find(&self.client_urls(leader), |id| id == leader.id).await else { return Ok(false) };
        let request = MoveLeaderRequest { target_id };
        leader.call(async |service| MaintenanceClient::new(service).move_leader(request).await).await?;
        Ok(true)
    }

    pub(super) async fn learner_status(&mut self, learner: &Member) -> LearnerStatus {
        for url in self.client_urls(learner) {
            let Ok(address) = Url::parse(&url) else { continue };
            // Otherwise a firewall that drops packets would look like a learner that is starting.
            let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect((address.host(), address.port()))).await;
            if !connected.is_ok_and(|socket| socket.is_ok()) {
                continue;
            }
            match timeout(LEARNER_TIMEOUT, self.applied_index(&url, learner.id)).await {
                Ok(Some(index)) => return LearnerStatus::Applied(index),
                Ok(None) => {}
                Err(_) => return LearnerStatus::Starting,
            }
        }
        LearnerStatus::Unreachable
    }

    /// Asks the learner at `url` for its applied index. Returns `None` if the call fails, or another member answers.
    async fn applied_index(&mut self, url: &str, id: u64) -> Option<u64> {
        let channel = MemberConnection::connect(&self.members, url).await.ok()?.channel;
        // A learner logs nobody in. It accepts the tokens that voters have issued since it started.
        let status = async |token: TokenInterceptor| {
            MaintenanceClient::new(AuthChannel::new(channel.clone(), token)).status(StatusRequest {}).await
        };
        let mut response = status(self.voter.connection.token.clone()).await;
        if response.as_ref().is_err_and(has_stale_token) {
            self.voter.connection.log_in().await.ok()?;
            response = status(self.voter.connection.token.clone()).await;
        }
        let response = response.ok()?.into_inner();
        (response.header?.member_id == id).then_some(response.raft_applied_index)
    }

    /// Connects to a voter of this cluster whose id is wanted. It tries `preferred` first.
    async fn find(&self, preferred: &[String], is_wanted: impl Fn(u64) -> bool) -> Result<Voter, CallError> {
        let mut seen = BTreeSet::new();
        let urls = preferred.iter().chain(&self.members.endpoints).chain(&self.advertised);
        let urls: Vec<String> = urls.filter(|url| seen.insert(*url)).cloned().collect();
        Voter::first(&self.members, &urls, Some(self.voter.cluster_id), |voter| is_wanted(voter.id)).await
    }

    fn client_urls(&self, member: &Member) -> Vec<String> {
        self.members.usable(&member.client_ur_ls)
    }
}

/// The connection to one voter that has a quorum.
pub(super) struct Voter {
    id: u64,
    cluster_id: u64,
    connection: MemberConnection,
}

impl Candidate for Voter {
    fn is_good(&self) -> bool {
        true
    }
}

impl Voter {
    /// Connects to all `urls` in a race, and returns the first voter that `is_wanted` accepts. With a `cluster_id`,
    /// only voters of that cluster count.
    async fn first(
        members: &ClusterEndpoints,
        urls: &[String],
        cluster_id: Option<u64>,
        is_wanted: impl Fn(&Self) -> bool,
    ) -> Result<Self, CallError> {
        let is_refused = Cell::new(false);
        let attempt = async |url: &str| {
            let opened = Self::open(members, url).await;
            if opened.as_ref().is_err_and(|error| error.is_refused) {
                is_refused.set(true);
            }
            let voter = opened?;
            let expected = cluster_id.unwrap_or(voter.cluster_id);
            anyhow::ensure!(
                voter.cluster_id == expected,
                "{url} belongs to cluster {:x}, but this command began in cluster {expected:x}: before you go on, \
                 check --endpoints with `kuorum status`",
                voter.cluster_id
            );
            anyhow::ensure!(is_wanted(&voter), "{url} belongs to member {:x}, but this step needs another", voter.id);
            Ok(voter)
        };
        race(urls, attempt).await.first().map_err(|error| CallError { is_refused: is_refused.get(), ..error.into() })
    }

    async fn open(members: &ClusterEndpoints, url: &str) -> Result<Self, CallError> {
        let mut voter = Self { id: 0, cluster_id: 0, connection: MemberConnection::to(members, url).await? };
        let request = MemberListRequest { linearizable: true };
        let listed = voter.call(async |service| ClusterClient::new(service).member_list(request).await).await;
        let header = listed?.header.unwrap_or_default();
        Ok(Self { id: header.member_id, cluster_id: header.cluster_id, ..voter })
    }

    async fn view(&mut self) -> Result<View, CallError> {
        // This call waits for a read index, so the calls after it are up to date too.
        let quota =
            self.call(async |service| PluginsClient::new(service).show_quota(QuotaShowRequest::default()).await);
        let shown = quota.await?.members;
        let request = MemberListRequest { linearizable: false };
        let listed = self.call(async |service| ClusterClient::new(service).member_list(request).await).await?;
        let status = self.call(async |service| MaintenanceClient::new(service).status(StatusRequest {}).await).await?;
        Ok(View {
            members: listed.members,
            responding: shown.iter().filter(|member| member.has_answered).map(|member| member.id).collect(),
            standbys: shown.iter().filter(|member| member.is_standby).map(|member| member.id).collect(),
            leader: status.leader,
            commit_index: status.raft_index,
        })
    }

    /// Makes a call, and repeats it once with a new token if the member refuses the old one.
    pub(super) async fn call<T>(
        &mut self,
        call: impl AsyncFn(AuthChannel) -> Result<Response<T>, Status>,
    ) -> Result<T, CallError> {
        let connection = &mut self.connection;
        let mut response = connection.in_time(call(connection.service.clone())).await?;
        if response.as_ref().is_err_and(has_stale_token) {
            connection.log_in().await?;
            response = connection.in_time(call(connection.service.clone())).await?;
        }
        response.map(Response::into_inner).map_err(|status| CallError {
            code: status.code(),
            text: connection.error_of(&status).to_string(),
            is_refused: false,
        })
    }
}
