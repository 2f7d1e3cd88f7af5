//! The requests that a member without data sends to the others, to learn the membership and its own id, or to be re-added.

use std::cell::RefCell;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::os::fd::OwnedFd;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use axum::http::header::HOST;
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use futures::future::select_ok;
use kuorum_api::http::{CLUSTER_ID, REPLACE, ReplaceRequest};
use kuorum_base::clock::Stopwatch;
use kuorum_base::warn;
use kuorum_config::{Config, Scheme, Url};
use kuorum_net::tls::TlsCredentials;
use kuorum_raft::transport::handshake::Handshake;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};
use serde::Deserialize;
use tokio::net::{TcpSocket, TcpStream, UnixStream};

use super::data_dir::identity_from_flags;
use super::rebuild::AttemptMarker;
use super::{known_peers, new_runtime, url_texts};
use crate::client::http1;

/// How long one member may take to answer (etcd: 10 s for a member that joins).
pub(super) const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a member of a new cluster waits for the others, which are usually starting too (etcd: --bootstrap-timeout, 1 s).
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(1);
/// How many of the URLs that a caller claims are queried.
const CALLER_URLS_MAX: usize = 4;
/// The largest response body. It fits a list of thousands of members.
const RESPONSE_BYTES_MAX: usize = 1 << 20;
/// The attempts to have this member re-added, and the delay between them. The others may need a while to notice that it is
/// down, or that they are healthy.
const REPLACE_ATTEMPTS_MAX: usize = 10;
const REPLACE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long the host names of a new cluster may fail to resolve, and the delay between lookups (both as in etcd).
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The response of a member's `/members` endpoint.
pub(super) struct RemoteCluster {
    pub(super) cluster_id: ClusterId,
    members: Vec<RemoteMember>,
}

#[derive(Deserialize)]
struct RemoteMember {
    id: u64,
    #[serde(default)]
    name: String,
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
    #[serde(rename = "clientURLs", default)]
    client_urls: Vec<String>,
}

impl RemoteCluster {
    pub(super) fn parse(response: &Response<Bytes>) -> Result<Self> {
        let cluster = response.headers().get(CLUSTER_ID).context("the answer names no cluster")?;
        let cluster_id = u64::from_str_radix(cluster.to_str()?, 16).context("the cluster's id can't be read")?;
        let members: Vec<RemoteMember> =
            serde_json::from_slice(response.body()).context("the list of members can't be read")?;
        if members.is_empty() {
            bail!("the list of members is empty");
        }
        Ok(Self { cluster_id: ClusterId(cluster_id), members })
    }

    /// Whether a member has this peer URL, as it is written.
    pub(super) fn has_url(&self, url: &Url) -> bool {
        let listed = self.members.iter().flat_map(|member| &member.peer_urls);
        listed.filter_map(|text| Url::parse(text).ok()).any(|listed| listed.is_same_endpoint(url))
    }

    /// Whether this member is listed, and has not started.
    pub(super) fn awaits(&self, id: MemberId) -> bool {
        self.members.iter().any(|member| member.id == id.0 && member.client_urls.is_empty())
    }
}

/// Fetches the ids of this member and of the running cluster that it joins.
///
/// # Errors
/// If no member answers, or the members differ from --initial-cluster.
pub(super) fn fetch_identity(config: &Config) -> Result<MemberIdentity> {
    // A lagging member may answer first, and not know this member yet.
    let mismatch = RefCell::new(None);
    let response = query_any(config, JOIN_TIMEOUT, &|others| {
        identity_among(config, &others).inspect_err(|error| *mismatch.borrow_mut() = Some(error.to_string()))
    });
    if let (Err(_), Some(mismatch)) = (&response, mismatch.take()) {
        bail!("{mismatch}");
    }
    response.context(
        "--initial-cluster-state is \"existing\", but no member of --initial-cluster says who the members are: correct the \
         peer URLs, or start the others first",
    )
}

/// Finds this member's ids in a member list. Refuses a list that differs from --initial-cluster.
fn identity_among(config: &Config, others: &RemoteCluster) -> Result<MemberIdentity> {
    let named = &config.cluster.initial;
    if others.members.len() != named.len() {
        bail!(
            "error validating peerURLs: member count is unequal: the running cluster {} has {} members, --initial-cluster \
             names {}; add this member first (member add) and use the --initial-cluster that the answer prints",
            others.cluster_id,
            others.members.len(),
            named.len()
        );
    }
    let mut local = None;
    for (name, urls) in named {
        let Some(found) = find(others, urls) else {
            bail!(
                "error validating peerURLs: no member of the running cluster {} is at {}, as --initial-cluster says of {name}; \
                 add this member first (member add) and use the --initial-cluster that the answer prints",
                others.cluster_id,
                url_texts(urls).join(",")
            );
        };
        if *name == config.member.name {
            local = Some(found);
        }
    }
    let local = local.expect("--initial-cluster names this member");
    if !local.client_urls.is_empty() {
        return Err(already_bootstrapped(config, MemberId(local.id)));
    }
    Ok(MemberIdentity { cluster_id: others.cluster_id, member_id: MemberId(local.id) })
}

/// Refuses to bootstrap a cluster that is running and has seen this member start. The member's data is gone, and an empty
/// start could lose acknowledged writes. Returns the id of the cluster if it is still waiting for this member.
pub(super) fn check_not_bootstrapped(config: &Config, member_id: MemberId) -> Result<Option<ClusterId>> {
    if config.cluster.initial.len() < 2 {
        return Ok(None);
    }
    // If no member answers, the cluster does not exist, or is starting too.
    let Ok(others) = query_any(config, BOOTSTRAP_TIMEOUT, &Ok) else { return Ok(None) };
    let Some(known) = others.members.iter().find(|other| MemberId(other.id) == member_id) else {
        if others.cluster_id == identity_from_flags(config).cluster_id {
            bail!(
                "the cluster {} runs already, and member {member_id} is none of it: add it anew (member add), then start it with \
                 --initial-cluster-state=existing",
                others.cluster_id
            );
        }
        return Ok(None);
    };
    if !known.client_urls.is_empty() {
        return Err(already_bootstrapped(config, member_id));
    }
    Ok(Some(others.cluster_id))
}

/// Whether the other members have had a quorum as this cluster.
pub(super) fn has_served(config: &Config, cluster_id: ClusterId) -> bool {
    let has_served = |others: RemoteCluster| {
        let has_started = others.members.iter().any(|member| !member.client_urls.is_empty());
        (others.cluster_id == cluster_id && has_started).then_some(()).context("no member has started")
    };
    query_any(config, BOOTSTRAP_TIMEOUT, &has_served).is_ok()
}

/// The error for a member that has voted or acknowledged entries before, and so must not start empty.
fn already_bootstrapped(config: &Config, member_id: MemberId) -> anyhow::Error {
    anyhow!(
        "member {member_id} has already been bootstrapped, and its data directory {} is gone or empty: put the directory back, or \
         remove the member from the cluster and add it anew (member remove {member_id}, member add), then start it with \
         --initial-cluster-state=existing",
        config.member.data_dir.display()
    )
}

/// Whether any other member lists this id under this process's peer URLs.
pub(super) fn is_known_here(config: &Config, member_id: MemberId) -> bool {
    let is_known = |others| match find(&others, &config.cluster.advertise_peer_urls) {
        Some(found) if found.id == member_id.0 => Ok(()),
        _ => bail!("another member is there"),
    };
    query_any(config, BOOTSTRAP_TIMEOUT, &is_known).is_ok()
}

/// Asks a caller for its members, and returns the peer URLs of all but this one.
///
/// # Errors
/// If it does not answer, or its cluster does not have this member.
pub(super) fn other_members_of_caller(config: &Config, local: MemberIdentity, call: &Handshake) -> Result<Vec<String>> {
    let urls = call.peer_urls.iter().filter_map(|text| Url::parse(text).ok());
    let urls: Vec<Url> = urls.take(CALLER_URLS_MAX).collect();
    query(config, &urls.iter().collect::<Vec<_>>(), BOOTSTRAP_TIMEOUT, &|others| {
        let listed = |id: MemberId| others.members.iter().find(|member| member.id == id.0);
        let is_caller = others.cluster_id == call.cluster && call.from != call.to && listed(call.from).is_some();
        let is_here = |called: &RemoteMember| match call.to == local.member_id {
            // Another cluster may only be waiting for a member with this URL.
            true => call.cluster == local.cluster_id || !called.client_urls.is_empty(),
            false => {
                (call.cluster == local.cluster_id || called.name == config.member.name)
                    && find(&others, &config.cluster.advertise_peer_urls).is_some_and(|found| found.id == called.id)
            }
        };
        if !is_caller || !listed(call.to).is_some_and(is_here) {
            bail!("its member list does not have both the caller and this member");
        }
        let urls = others.members.iter().filter(|member| member.id != call.to.0).flat_map(|member| &member.peer_urls);
        Ok(urls.filter(|text| Url::parse(text).is_ok()).cloned().collect())
    })
}

/// Refuses to bootstrap from other data than the members that are waiting for this one.  The cluster ids then differ.
pub(super) fn check_same_cluster_id(others: Option<ClusterId>, local: ClusterId) -> Result<()> {
    match others {
        Some(others) if others != local => bail!(
            "the other members of --initial-cluster began with other data, as cluster {others}, and this one would be of cluster \
             {local}: start all members of a new cluster with the same --restore-from, or all without it"
        ),
        Some(_) | None => Ok(()),
    }
}

/// Finds the member with these URLs, in any order.
fn find<'a>(others: &'a RemoteCluster, urls: &[Url]) -> Option<&'a RemoteMember> {
    let find_by = |is_same: fn(&Url, &Url) -> bool| {
        others.members.iter().find(|other| {
            let known: Vec<Url> = other.peer_urls.iter().filter_map(|text| Url::parse(text).ok()).collect();
            are_same(&known, urls, is_same)
        })
    };
    // Host names are resolved last, since that may be slow.
    find_by(Url::is_same_endpoint).or_else(|| find_by(is_same_address))
}

/// Whether two lists contain the same URLs.
fn are_same(one: &[Url], other: &[Url], is_same: impl Fn(&Url, &Url) -> bool) -> bool {
    let is_in = |urls: &[Url], url: &Url| urls.iter().any(|known| is_same(known, url));
    one.len() == other.len() && one.iter().all(|url| is_in(other, url)) && other.iter().all(|url| is_in(one, url))
}

/// Whether two URL lists resolve to the same addresses. Waits for names that do not resolve yet, as when a cluster starts.
pub(super) fn resolve_alike(one: &[Url], other: &[Url]) -> bool {
    let waiting = Stopwatch::start();
    while one.len() == other.len() && waiting.elapsed() < RESOLVE_TIMEOUT {
        if are_same(one, other, is_same_address) {
            return true;
        }
        let is_unknown = |url: &&Url| url.port() != 0 && addresses(url).is_empty();
        let Some(unknown) = one.iter().chain(other).find(is_unknown) else { return false };
        // etcd's wording.
        warn!("failed to resolve URL Host", url = unknown.text(), host = unknown.host());
        std::thread::sleep(RESOLVE_RETRY_DELAY);
    }
    false
}

fn is_same_address(one: &Url, other: &Url) -> bool {
    one.is_same_endpoint(other) || shares_address(one, other)
}

/// Whether two URLs resolve to a common address.
fn shares_address(one: &Url, other: &Url) -> bool {
    one.scheme() == other.scheme() && one.port() == other.port() && {
        let known = addresses(one);
        addresses(other).iter().any(|address| known.contains(address))
    }
}

fn addresses(url: &Url) -> Vec<IpAddr> {
    let found = (url.host(), url.port()).to_socket_addrs();
    found.map_or_else(|_| Vec::new(), |found| found.map(|found| found.ip()).collect())
}

fn other_peer_urls(config: &Config) -> Vec<&Url> {
    let others = config.cluster.initial.iter().filter(|(name, _)| **name != config.member.name);
    others.flat_map(|(_, urls)| urls).collect()
}

pub(super) async fn within<T>(timeout: Duration, request: impl Future<Output = Result<T>>) -> Result<T> {
    let response = tokio::time::timeout(timeout, request).await;
    response.unwrap_or_else(|_| Err(anyhow!("no answer within {} s", timeout.as_secs())))
}

/// Queries the other members of --initial-cluster. Returns the first response that `read` accepts, as converted by `read`.
fn query_any<T>(config: &Config, timeout: Duration, read: &dyn Fn(RemoteCluster) -> Result<T>) -> Result<T> {
    query(config, &other_peer_urls(config), timeout, read)
}

fn query<T>(config: &Config, urls: &[&Url], timeout: Duration, read: &dyn Fn(RemoteCluster) -> Result<T>) -> Result<T> {
    let runtime = new_runtime()?;
    let credentials = TlsCredentials::load(&config.tls.peers).map_err(anyhow::Error::msg)?;
    let response = runtime.block_on(first_response(urls, timeout, &credentials, read));
    // Do not wait for pending DNS lookups.
    runtime.shutdown_background();
    response
}

/// Queries all members concurrently. One that is starting or hung accepts connections too, and would block a sequential loop.
async fn first_response<T>(
    urls: &[&Url],
    timeout: Duration,
    credentials: &TlsCredentials,
    read: &dyn Fn(RemoteCluster) -> Result<T>,
) -> Result<T> {
    if urls.is_empty() {
        bail!("it names no other member");
    }
    let queries = urls.iter().map(|url| {
        Box::pin(async move {
            let response = within(timeout, fetch_members(url, credentials)).await;
            read(response.with_context(|| url.text().to_owned())?)
        })
    });
    Ok(select_ok(queries).await?.0)
}

async fn fetch_members(url: &Url, credentials: &TlsCredentials) -> Result<RemoteCluster> {
    RemoteCluster::parse(&send_request(url, credentials, Request::get("/members").body(Bytes::new())?).await?)
}

/// Sends an HTTP request to a member's peer URL.
pub(super) async fn send_request(
    url: &Url,
    credentials: &TlsCredentials,
    mut request: Request<Bytes>,
) -> Result<Response<Bytes>> {
    let connection = match url.scheme() {
        Scheme::Http | Scheme::Https => connect(url, credentials.local_address()).await?,
        // TCP and Unix sockets use the same system calls to read and write.
        Scheme::Unix | Scheme::Unixs => {
            let socket = UnixStream::connect(url.host()).await?.into_std()?;
            TcpStream::from_std(OwnedFd::from(socket).into())?
        }
    };
    let is_secure = matches!(url.scheme(), Scheme::Https | Scheme::Unixs);
    let name = is_secure.then(|| credentials.server_name(url)).transpose().map_err(anyhow::Error::msg)?;
    // The Host header does not matter on a Unix socket.
    let host = if url.port() == 0 { "localhost".to_owned() } else { format!("{}:{}", url.host(), url.port()) };
    request.headers_mut().insert(HOST, host.try_into()?);
    http1::send(
        connection,
        name.map(|name| (credentials, name)),
        request.map(http_body_util::Full::new),
        RESPONSE_BYTES_MAX,
    )
    .await
}

/// Connects, from the given source address if there is one.
async fn connect(url: &Url, from: Option<IpAddr>) -> Result<TcpStream> {
    let target = (url.host(), url.port());
    let Some(from) = from else { return Ok(TcpStream::connect(target).await?) };
    let mut addresses = tokio::net::lookup_host(target).await?.filter(|address| address.is_ipv4() == from.is_ipv4());
    let address = addresses.next().with_context(|| format!("{} has no address that {from} reaches", url.host()))?;
    let socket = if from.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.bind(SocketAddr::new(from, 0))?;
    Ok(socket.connect(address).await?)
}

/// Asks the other members to remove this one, whose data is unusable, and to add it again. Returns its new ids, or `None` if
/// they know no member at its peer URLs.
///
/// # Errors
/// If no member agrees.
pub(super) fn request_replacement(
    config: &Config,
    attempt_marker: &mut AttemptMarker<'_>,
) -> Result<Option<MemberIdentity>> {
    let runtime = new_runtime()?;
    let credentials = TlsCredentials::load(&config.tls.peers).map_err(anyhow::Error::msg)?;
    let name = &config.member.name;
    let peer_urls = url_texts(&config.cluster.initial[name]);
    let urls = known_peers::urls(config);
    let mut last = anyhow!("--initial-cluster names no other member");
    for attempt in 0..REPLACE_ATTEMPTS_MAX {
        if attempt > 0 {
            std::thread::sleep(REPLACE_RETRY_DELAY);
        }
        for url in &urls {
            match runtime.block_on(within(JOIN_TIMEOUT, replace(url, &credentials, (name, &peer_urls), attempt_marker)))
            {
                Ok(response) => return Ok(response),
                Err(error) => last = error.context(url.text().to_owned()),
            }
        }
    }
    Err(last.context("no other member agrees to re-add this one"))
}

async fn replace(
    url: &Url,
    credentials: &TlsCredentials,
    (name, peer_urls): (&str, &[String]),
    attempt_marker: &mut AttemptMarker<'_>,
) -> Result<Option<MemberIdentity>> {
    let cluster_id = fetch_members(url, credentials).await?.cluster_id;
    // Recorded first, since the request may succeed although its response is lost.
    let is_again = attempt_marker.record()?;
    let body = ReplaceRequest { name: name.to_owned(), peer_urls: peer_urls.to_vec(), is_again, as_learner: false };
    let body = serde_json::to_vec(&body)?;
    let request = Request::post(REPLACE).header(CLUSTER_ID, cluster_id.to_string()).body(Bytes::from(body))?;
    let response = send_request(url, credentials, request).await?;
    let text = String::from_utf8_lossy(response.body());
    match response.status() {
        StatusCode::OK => {}
        StatusCode::NOT_FOUND => return Ok(None),
        StatusCode::CONFLICT if !is_again => {
            attempt_marker.forget()?;
            bail!("{}", text.trim())
        }
        _ => bail!("{}", text.trim()),
    }
    let member_id = text.trim().parse().context("the answer names no member")?;
    Ok(Some(MemberIdentity { cluster_id, member_id: MemberId(member_id) }))
}

#[cfg(test)]
mod tests {
    use crate::server::tests::config;
    use kuorum_config::SecurityConfig;

    use super::super::data_dir;
    use super::*;

    #[test]
    fn a_member_is_found_by_its_addresses() {
        let other = |id, urls: &[&str]| {
            let peer_urls = urls.iter().map(|url| (*url).to_owned()).collect();
            RemoteMember { id, name: String::new(), peer_urls, client_urls: Vec::new() }
        };
        let members =
            vec![other(1, &["http://127.0.0.1:1", "http://a:2"]), other(2, &["http://a:1"]), other(3, &["?"])];
        let others = RemoteCluster { cluster_id: ClusterId(1), members };
        let found = |urls: &[&str]| {
            let urls: Vec<Url> = urls.iter().map(|url| Url::parse(url).unwrap()).collect();
            find(&others, &urls).map(|other| other.id)
        };
        assert_eq!(found(&["http://a:2", "http://localhost:1"]), Some(1));
        assert_eq!(found(&["http://a:1"]), Some(2));
        assert_eq!(found(&["http://a:2"]), None, "one of two URLs");
        assert_eq!(found(&["http://b:1"]), None);
        let url = |text| Url::parse(text).unwrap();
        let named = url("http://localhost:1");
        assert!(
            shares_address(&named, &url("http://127.0.0.1:1")) && shares_address(&url("http://127.0.0.1:1"), &named)
        );
        assert!(
            !shares_address(&named, &url("http://127.0.0.1:2")) && !shares_address(&named, &url("http://127.0.0.9:1"))
        );
    }

    #[test]
    fn a_new_member_may_have_one_name_in_the_list_and_advertise_another() {
        let begins = |host: &str| {
            let listed = format!("--initial-cluster=default=http://{host}:1");
            let config = config(&["--initial-advertise-peer-urls=http://127.0.0.1:1", &listed]);
            // The others derive its id from the name in the list.
            assert_eq!(config.cluster.initial["default"][0].host(), host);
            data_dir::check_can_bootstrap(&config).is_ok()
        };
        // The resolver reads these as 127.0.0.1 and 127.0.0.9.
        assert!(begins("127.1") && !begins("127.9"));
    }

    #[test]
    fn a_member_that_hangs_keeps_nobody_from_joining() {
        use std::io::{Read as _, Write as _};
        let listeners = [(), ()].map(|()| std::net::TcpListener::bind("127.0.0.1:0").unwrap());
        let urls = listeners
            .each_ref()
            .map(|listener| Url::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap());
        let [_hangs, answers] = listeners;
        let answering = std::thread::spawn(move || {
            let (mut connection, _) = answers.accept().unwrap();
            assert!(connection.read(&mut [0; 1024]).unwrap() > 0);
            let response = format!("HTTP/1.1 200 OK\r\n{CLUSTER_ID}: a\r\ncontent-length: 10\r\n\r\n[{{\"id\":7}}]");
            connection.write_all(response.as_bytes()).unwrap();
        });
        let credentials = TlsCredentials::load(&SecurityConfig::default()).unwrap();
        let runtime = new_runtime().unwrap();
        let urls = urls.each_ref();
        let found = runtime.block_on(async {
            let found = first_response(&urls, 4 * JOIN_TIMEOUT, &credentials, &Ok);
            tokio::time::timeout(JOIN_TIMEOUT, found).await.expect("the second is asked beside the first").unwrap()
        });
        assert_eq!((found.cluster_id, found.members[0].id), (ClusterId(0xa), 7));
        answering.join().unwrap();
    }
}
