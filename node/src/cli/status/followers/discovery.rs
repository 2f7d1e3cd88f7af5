//! Finds the followers on this machine by their sockets, and keeps those of the cluster that the operator has named.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Result, anyhow};
use futures::future::join_all;
use kuorum_client::connection::{ClusterEndpoints, MemberConnection};
use kuorum_client::race::{Candidate, race};
use kuorum_config::Url;
use kuorum_member::follower::{self, Followed, FollowerStatus};
use kuorum_proto::etcdserverpb::cluster_client::ClusterClient;
use kuorum_proto::etcdserverpb::{MemberListRequest, MemberListResponse};
use tokio::io::AsyncReadExt as _;
use tokio::net::UnixStream;
use tokio::time::timeout;

use super::{Follower, Followers};

/// The kernel's list of the Unix sockets in this network namespace.
const SOCKET_LIST: &str = "/proc/net/unix";
/// A follower answers between two steps, and a step may sync its store.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// The member list only completes the table, so a silent etcd must not delay it for the command's whole timeout.
const LIST_TIMEOUT: Duration = Duration::from_secs(5);
const ANSWER_BYTES_MAX: u64 = 1 << 20;
const FOLLOWERS_MAX: usize = 64;

struct MemberList(MemberListResponse);

impl Candidate for MemberList {
    fn is_good(&self) -> bool {
        true
    }
}

/// Finds the followers of the etcd at these endpoints. That works without etcd's answer too, which may need a login.
pub(super) async fn of_etcd(members: &ClusterEndpoints) -> Followers {
    if socket_names(&parsed(&members.endpoints)).is_empty() {
        return Followers::default();
    }

    match race(&members.endpoints, async |url: &str| list_members(members, url).await).await.first() {
        Ok(MemberList(listed)) => {
            let mut urls = members.endpoints.clone();
            urls.extend(listed.members.iter().flat_map(|member| member.client_ur_ls.clone()));
            let local = of_cluster(listed.header.map(|header| header.cluster_id), &urls).await;
            Followers { local, members: listed.members, ..Followers::default() }
        }
        Err(error) => {
            let local = of_cluster(None, &members.endpoints).await;
            Followers { local, list_failure: Some(format!("{error:#}")), ..Followers::default() }
        }
    }
}

/// Finds the followers of a cluster with these client URLs, and with this ID if that is known.
pub(super) async fn of_cluster(cluster_id: Option<u64>, client_urls: &[String]) -> Vec<Follower> {
    let urls = parsed(client_urls);
    let names = socket_names(&urls);
    let mut followers = join_all(names.iter().take(FOLLOWERS_MAX).map(|name| ask(name))).await;
    // A follower that does not answer stays, because only its port is known.
    followers.retain(|found| found.status.as_ref().is_none_or(|status| belongs(&status.followed, cluster_id, &urls)));
    followers
}

/// Returns whether an etcd member on this machine is of the cluster with this ID and these client URLs.
fn belongs(followed: &Followed, cluster_id: Option<u64>, urls: &[Url]) -> bool {
    if let (Some(own_id), Some(cluster_id)) = (&followed.cluster_id, cluster_id) {
        return *own_id == format!("{cluster_id:x}");
    }

    let mut own_urls = followed.client_urls.iter().filter_map(|url| Url::parse(url).ok());
    own_urls.any(|own| urls.iter().any(|url| leads_to(url, &own)))
}

/// Returns whether a client on this machine that calls `url` reaches a server with the URL `own`.
fn leads_to(url: &Url, own: &Url) -> bool {
    let address = |url: &Url| url.host().trim_matches(['[', ']']).parse::<IpAddr>().ok();
    let is_loopback = |url: &Url| url.host() == "localhost" || address(url).is_some_and(|ip| ip.is_loopback());
    let serves_loopback = is_loopback(own) || address(own).is_some_and(|ip| ip.is_unspecified());
    url.port() == own.port() && (url.host() == own.host() || (is_loopback(url) && serves_loopback))
}

fn parsed(urls: &[String]) -> Vec<Url> {
    urls.iter().filter_map(|url| Url::parse(url.trim_end_matches('/')).ok()).collect()
}

/// Returns the socket names of the followers whose etcd has the port of one of these URLs.
fn socket_names(urls: &[Url]) -> BTreeSet<String> {
    // Without /proc, no follower can be found. Other programs' sockets may have names that are not UTF-8.
    let list = fs::read(SOCKET_LIST).unwrap_or_default();
    let mut sockets = BTreeSet::new();
    for line in String::from_utf8_lossy(&list).lines() {
        if let Some((_, name)) = line.split_once(" @")
            && let Some(ports) = follower::ports_of_socket(name)
            && urls.iter().any(|url| ports.contains(&url.port()))
        {
            sockets.insert(name.to_owned());
        }
    }
    sockets
}

async fn ask(socket_name: &str) -> Follower {
    // A zero byte begins an abstract name.
    let Ok(socket) = UnixStream::connect(format!("\0{socket_name}")).await else {
        return Follower { pid: None, uid: None, status: None };
    };
    let process = socket.peer_cred().ok();
    let pid = process.and_then(|process| process.pid()).filter(|pid| *pid != 0);
    Follower { pid, uid: process.map(|process| process.uid()), status: read_status(socket).await }
}

async fn read_status(socket: UnixStream) -> Option<FollowerStatus> {
    let mut answer = Vec::new();
    timeout(ANSWER_TIMEOUT, socket.take(ANSWER_BYTES_MAX).read_to_end(&mut answer)).await.ok()?.ok()?;
    serde_json::from_slice(&answer).ok()
}

async fn list_members(members: &ClusterEndpoints, url: &str) -> Result<MemberList> {
    let listing = async {
        let connection = MemberConnection::to(members, url).await?;
        let request = MemberListRequest { linearizable: false };
        match ClusterClient::new(connection.service.clone()).member_list(request).await {
            Ok(response) => Ok(MemberList(response.into_inner())),
            Err(status) => Err(connection.error_of(&status)),
        }
    };
    timeout(LIST_TIMEOUT, listing).await.unwrap_or_else(|_| Err(anyhow!("{url} did not answer in time")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_follower_of_another_cluster_is_left_out() {
        let client_urls = vec!["https://10.0.0.1:2379".to_owned(), "https://0.0.0.0:2379".to_owned()];
        let followed = Followed { client_urls, cluster_id: Some("c1".to_owned()), ..Followed::default() };
        for (cluster_id, url, expected) in [
            (Some(0xc1), "https://10.0.0.2:2379", true),
            (Some(0xc2), "https://10.0.0.1:2379", false),
            (None, "https://10.0.0.1:2379", true),
            (None, "http://localhost:2379", true),
            (None, "http://127.0.0.1:4001", false),
            (None, "https://10.0.0.2:2379", false),
        ] {
            assert_eq!(belongs(&followed, cluster_id, &[Url::parse(url).unwrap()]), expected, "{cluster_id:?} {url}");
        }
    }
}
