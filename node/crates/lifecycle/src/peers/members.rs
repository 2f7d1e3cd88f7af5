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
    pub(crate) fn parse(response: &Response<Bytes>) -> Result<Self> {
        ensure!(
            response.status() != StatusCode::SERVICE_UNAVAILABLE,
            "it waits itself, and `kuorum status` with all endpoints says why"
        );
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
    pub(crate) fn has_url(&self, url: &Url) -> bool {
        let listed = self.members.iter().flat_map(|member| &member.peer_urls);
        listed.filter_map(|text| Url::parse(text).ok()).any(|listed| listed.is_same_endpoint(url))
    }
}

/// Whether any other member lists this id under this process's peer URLs.
pub(crate) fn is_known_here(config: &Config, member_id: MemberId) -> bool {
    let is_known = |others| match find(&others, &config.cluster.advertise_peer_urls) {
        Some(found) if found.id == member_id.0 => Ok(()),
        _ => bail!("another member is there"),
    };
    query_any(config, QUICK_TIMEOUT, &is_known).is_ok()
}

/// The members that some peer at these URLs lists, if it lists this member too.
pub(crate) fn listed_with(config: &Config, local: MemberIdentity, urls: &[Url]) -> Result<Vec<RemoteMember>> {
    query(config, &Vec::from_iter(urls), QUICK_TIMEOUT, &|others| {
        let is_listed = others.members.iter().any(|member| member.id == local.member_id.0);
        ensure!(is_listed && others.cluster_id == local.cluster_id, "it does not list this member");
        Ok(others.members)
    })
}

/// Asks a caller for its members. If they show that this member has founded a second cluster, returns the peer URLs of
/// all but this one.
///
/// # Errors
/// If it does not answer, or its cluster does not have this member.
pub(crate) fn other_members_of_caller(config: &Config, local: MemberIdentity, call: &Handshake) -> Result<Vec<String>> {
    let urls = call.peer_urls.iter().filter_map(|text| Url::parse(text).ok());
    let urls: Vec<Url> = urls.take(CALLER_URLS_MAX).collect();
    query(config, &urls.iter().collect::<Vec<_>>(), QUICK_TIMEOUT, &|others| {
        let listed = |id: MemberId| others.members.iter().find(|member| member.id == id.0);
        let is_caller = others.cluster_id == call.cluster && call.from != call.to && listed(call.from).is_some();
        let here = find(&others, &config.cluster.advertise_peer_urls);
        let called = listed(call.to).filter(|_| is_caller).map(|called| Called {
            identity: MemberIdentity { cluster_id: call.cluster, member_id: call.to },
            has_started: !called.client_urls.is_empty(),
            has_own_name: called.name == config.member.name,
            has_own_urls: here.is_some_and(|here| here.id == called.id),
        });
        ensure!(
            called.is_some_and(|called| called.is(local)),
            "its member list does not have both the caller and this member"
        );
        let urls = others.members.iter().filter(|member| member.id != call.to.0).flat_map(|member| &member.peer_urls);
        Ok(urls.filter(|text| Url::parse(text).is_ok()).cloned().collect())
    })
}

/// Finds the member with these URLs, in any order.
pub(super) fn find<'a>(others: &'a RemoteCluster, urls: &[Url]) -> Option<&'a RemoteMember> {
    let find_by = |is_same: fn(&Url, &Url) -> bool| {
        others.members.iter().find(|other| {
            let known: Vec<Url> = other.peer_urls.iter().filter_map(|text| Url::parse(text).ok()).collect();
            are_same(&known, urls, is_same)
        })
    };
    // Host names are resolved last, since that may be slow.
    find_by(Url::is_same_endpoint).or_else(|| find_by(is_same_address))
}

fn other_peer_urls(config: &Config) -> Vec<&Url> {
    let others = config.cluster.initial.iter().filter(|(name, _)| **name != config.member.name);
    others.flat_map(|(_, urls)| urls).collect()
}

/// Queries the other members of --initial-cluster. Returns the first response that `read` accepts, as converted by
/// `read`.
pub(super) fn query_any<T>(config: &Config, timeout: Duration, read: &dyn Fn(RemoteCluster) -> Result<T>) -> Result<T> {
    query(config, &other_peer_urls(config), timeout, read)
}

fn query<T>(config: &Config, urls: &[&Url], timeout: Duration, read: &dyn Fn(RemoteCluster) -> Result<T>) -> Result<T> {
    http::run(config, async |credentials| first_response(urls, timeout, credentials, read).await)?
}

/// Queries all members concurrently. One that is starting or hung accepts connections too, and would block a sequential
/// loop.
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

pub(super) async fn fetch_members(url: &Url, credentials: &TlsCredentials) -> Result<RemoteCluster> {
    RemoteCluster::parse(&send_request(url, credentials, Request::get("/members").body(Bytes::new())?).await?)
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
