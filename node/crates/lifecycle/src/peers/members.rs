//! The member lists that other members answer with.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use futures::future::select_ok;
use kuorum_config::{Config, Url};
use kuorum_member::flags::{are_same, is_same_address};
use kuorum_net::tls::TlsCredentials;
use kuorum_raft::transport::handshake::Handshake;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};
use serde::Deserialize;

use super::http::{self, send_request, within};
use super::{CLUSTER_ID, QUICK_TIMEOUT};
use crate::called::Called;

/// How many of the URLs that a caller claims are queried.
pub(crate) const CALLER_URLS_MAX: usize = 4;

/// The response of a member's `/members` endpoint.
pub(crate) struct RemoteCluster {
    pub(crate) cluster_id: ClusterId,
    pub(crate) members: Vec<RemoteMember>,
}

#[derive(Deserialize)]
pub(crate) struct RemoteMember {
    pub(crate) id: u64,
    #[serde(default)]
    pub(crate) name: String,
    #[serde(rename = "peerURLs", default)]
    pub(crate) peer_urls: Vec<String>,
    #[serde(rename = "clientURLs", default)]
    pub(crate) client_urls: Vec<String>,
}

impl RemoteCluster {
    /// Parses the response to `GET /members`. Fails if the peer does not serve, or lists no member.
    pub(crate) fn parse(response: &Response<Bytes>) -> Result<Self> {
        ensure!(
            response.status() != StatusCode::SERVICE_UNAVAILABLE,
            "that member is waiting too: run `kuorum status` with all endpoints to see why"
        );

        let header =
            response.headers().get(CLUSTER_ID).context("the response has no cluster ID: is this a peer URL?")?;
        let cluster_id = u64::from_str_radix(header.to_str()?, 16).context("the response has an invalid cluster ID")?;

        let members: Vec<RemoteMember> =
            serde_json::from_slice(response.body()).context("the response is not a valid member list")?;
        ensure!(!members.is_empty(), "the response has an empty member list");
        Ok(Self { cluster_id: ClusterId(cluster_id), members })
    }

    /// Returns true if a listed member has this peer URL. Host names are compared as written, and are not resolved.
    pub(crate) fn has_url(&self, url: &Url) -> bool {
        let listed = self.members.iter().flat_map(|member| &member.peer_urls);
        listed.filter_map(|text| Url::parse(text).ok()).any(|listed| listed.is_same_endpoint(url))
    }
}

/// Returns true if any other member lists this id under this process's peer URLs. No answer counts as false.
pub(crate) fn is_known_here(config: &Config, member_id: MemberId) -> bool {
    let confirmation = query_any(config, QUICK_TIMEOUT, &|cluster| {
        let at_own_urls = find(&cluster, &config.cluster.advertise_peer_urls);
        ensure!(at_own_urls.is_some_and(|member| member.id == member_id.0), "the peer URLs belong to another member");
        Ok(())
    });
    confirmation.is_ok()
}

/// Returns the member list of the first peer at `urls` that is in the same cluster and lists `local`. Fails if there is
/// no such peer.
pub(crate) fn listed_with(config: &Config, local: MemberIdentity, urls: &[Url]) -> Result<Vec<RemoteMember>> {
    query(config, &Vec::from_iter(urls), QUICK_TIMEOUT, &|cluster| {
        let is_listed = cluster.members.iter().any(|member| member.id == local.member_id.0);
        ensure!(is_listed && cluster.cluster_id == local.cluster_id, "the peer does not list this member");
        Ok(cluster.members)
    })
}

/// Asks a peer that has dialled this member for its member list. If the list shows that this member has bootstrapped a
/// second cluster, returns the peer URLs of all other members in it.
///
/// # Errors
/// If the caller does not answer, or its cluster does not have this member.
pub(crate) fn other_members_of_caller(config: &Config, local: MemberIdentity, call: &Handshake) -> Result<Vec<String>> {
    let claimed_urls = call.peer_urls.iter().filter_map(|text| Url::parse(text).ok());
    let caller_urls: Vec<Url> = claimed_urls.take(CALLER_URLS_MAX).collect();

    query(config, &Vec::from_iter(&caller_urls), QUICK_TIMEOUT, &|cluster| {
        let is_this_member = called_member(config, &cluster, call).is_some_and(|called| called.is(local));
        ensure!(is_this_member, "the caller's member list does not have both the caller and this member");

        let others = cluster.members.iter().filter(|member| member.id != call.to.0);
        let urls = others.flat_map(|member| &member.peer_urls);
        Ok(urls.filter(|text| Url::parse(text).is_ok()).cloned().collect())
    })
}

/// Describes the member that `call` is addressed to, as `cluster` lists it. Returns `None` unless `cluster` is the
/// caller's, and lists both ends of the call.
fn called_member(config: &Config, cluster: &RemoteCluster, call: &Handshake) -> Option<Called> {
    let lists_caller = cluster.members.iter().any(|member| member.id == call.from.0);
    if cluster.cluster_id != call.cluster || call.from == call.to || !lists_caller {
        return None;
    }

    let called = cluster.members.iter().find(|member| member.id == call.to.0)?;
    let at_own_urls = find(cluster, &config.cluster.advertise_peer_urls);
    Some(Called {
        identity: MemberIdentity { cluster_id: call.cluster, member_id: call.to },
        has_started: !called.client_urls.is_empty(),
        has_own_name: called.name == config.member.name,
        has_own_urls: at_own_urls.is_some_and(|member| member.id == called.id),
    })
}

/// Finds the member whose peer URLs are `urls`, in any order.
pub(super) fn find<'a>(cluster: &'a RemoteCluster, urls: &[Url]) -> Option<&'a RemoteMember> {
    // Host names are resolved last, since that may be slow.
    find_by(cluster, urls, Url::is_same_endpoint).or_else(|| find_by(cluster, urls, is_same_address))
}

/// Finds the member whose peer URLs equal `urls` under the comparison `is_same`.
fn find_by<'a>(cluster: &'a RemoteCluster, urls: &[Url], is_same: fn(&Url, &Url) -> bool) -> Option<&'a RemoteMember> {
    cluster.members.iter().find(|member| {
        let peer_urls: Vec<Url> = member.peer_urls.iter().filter_map(|text| Url::parse(text).ok()).collect();
        are_same(&peer_urls, urls, is_same)
    })
}

/// Returns the peer URLs of all members in --initial-cluster except this one.
fn other_peer_urls(config: &Config) -> Vec<&Url> {
    let others = config.cluster.initial.iter().filter(|(name, _)| **name != config.member.name);
    others.flat_map(|(_, urls)| urls).collect()
}

/// Queries the other members of --initial-cluster. Returns the first response that `read` accepts, as converted by
/// `read`.
pub(super) fn query_any<T>(config: &Config, timeout: Duration, read: &dyn Fn(RemoteCluster) -> Result<T>) -> Result<T> {
    query(config, &other_peer_urls(config), timeout, read)
}

/// Fetches the member lists at `urls`, and blocks until `read` accepts one or all have failed.
fn query<T>(config: &Config, urls: &[&Url], timeout: Duration, read: &dyn Fn(RemoteCluster) -> Result<T>) -> Result<T> {
    http::run(config, async |credentials| first_response(urls, timeout, credentials, read).await)?
}

/// Fetches the member lists at `urls`, and returns the first that `read` accepts, or else the last error. The requests
/// run concurrently, since a member that is starting or hung accepts connections too, and would block a sequential
/// loop.
async fn first_response<T>(
    urls: &[&Url],
    timeout: Duration,
    credentials: &TlsCredentials,
    read: &dyn Fn(RemoteCluster) -> Result<T>,
) -> Result<T> {
    if urls.is_empty() {
        bail!("--initial-cluster names no other member");
    }

    let queries = urls.iter().map(|url| {
        Box::pin(async move {
            let response = within(timeout, fetch_members(url, credentials)).await;
            read(response.with_context(|| url.text().to_owned())?)
        })
    });
    let (accepted, _pending) = select_ok(queries).await?;
    Ok(accepted)
}

/// Fetches the cluster id and the member list from the member at `url`.
pub(super) async fn fetch_members(url: &Url, credentials: &TlsCredentials) -> Result<RemoteCluster> {
    let request = Request::get("/members").body(Bytes::new())?;
    let response = send_request(url, credentials, request).await?;
    RemoteCluster::parse(&response)
}

#[cfg(test)]
mod tests {
    use kuorum_config::SecurityConfig;

    use super::*;
    use crate::peers::JOIN_TIMEOUT;
    use crate::peers::http::new_runtime;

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
