//! etcd's v3 discovery: members register at another cluster under a shared token.
//!
//! ```text
//! /_etcd/registry/TOKEN/_config/size    the cluster size, written by the operator
//! /_etcd/registry/TOKEN/members/ID      NAME=URL,... of a member; the first to register form the cluster
//! ```

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use kuorum_base::backoff::Backoff;
use kuorum_base::{info, warn};
use kuorum_config::RegistryConfig;
use kuorum_net::channel::{self, Endpoint, TokenInterceptor};
use kuorum_proto::etcdserverpb::kv_client::KvClient;
use kuorum_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use kuorum_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_state::cluster::MemberId;
use tokio::time::{sleep, timeout};

/// How often the registry is polled for the other members.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The bounds of the backoff after the registry did not answer.
const BACKOFF_MIN: Duration = Duration::from_secs(1);
const BACKOFF_MAX: Duration = Duration::from_secs(30);

enum RegistryError {
    /// Trying again will not help.
    Refused(String),
    Transient(anyhow::Error),
}

impl From<anyhow::Error> for RegistryError {
    fn from(error: anyhow::Error) -> Self {
        Self::Transient(error)
    }
}

/// Registers this member, and waits until all others have registered. Returns the members in the format of
/// `--initial-cluster`. An unreachable registry is retried forever, as in etcd.
///
/// # Errors
/// If the operator has not prepared the token, or another cluster has used it.
pub(super) async fn join(registry: &RegistryConfig, member: MemberId, own_entry: &str) -> Result<String> {
    let mut backoff = Backoff::new(BACKOFF_MIN, BACKOFF_MAX);
    loop {
        let mut last = anyhow!("no endpoint is named");
        for endpoint in &registry.endpoints {
            match join_at(registry, endpoint, member, own_entry).await {
                Ok(members) => return Ok(members),
                Err(RegistryError::Refused(reason)) => return Err(anyhow!("discovery at {endpoint}: {reason}")),
                Err(RegistryError::Transient(error)) => last = error.context(endpoint.clone()),
            }
        }
        let delay = backoff.advance();
        warn!("retry connecting to discovery service", error = format!("{last:#}"), backoff = delay);
        sleep(delay).await;
    }
}

async fn join_at(
    registry: &RegistryConfig,
    endpoint: &str,
    member: MemberId,
    own_entry: &str,
) -> Result<String, RegistryError> {
    let prefix = format!("/_etcd/registry/{}", registry.token);
    let mut client = RegistryClient::connect(registry, endpoint).await?;
    let size_key = format!("{prefix}/_config/size");
    let size = size(client.get(&size_key, false).await?.kvs.first(), &size_key)?;
    let own_key = format!("{prefix}/members/{member}");
    let members_key = format!("{prefix}/members/");
    let is_in = |members: &[KeyValue]| members.len() < size || members.iter().take(size).any(|kv| kv.key == own_key);
    let full = || {
        RegistryError::Refused(format!(
            "cluster is full: {size} members have come before this one with the token {}; make a new token for each \
             cluster",
            registry.token
        ))
    };
    if !is_in(&client.get(&members_key, true).await?.kvs) {
        return Err(full());
    }
    client.put(&own_key, own_entry).await?;
    info!("register member itself successfully", "member-key" = own_key, "member-info" = own_entry);
    let mut known = 0;
    loop {
        let members = client.get(&members_key, true).await?.kvs;
        if !is_in(&members) {
            return Err(full());
        }
        if members.len() >= size {
            let members = members.iter().take(size).map(|kv| String::from_utf8_lossy(&kv.value).into_owned());
            let members: Vec<String> = members.collect();
            return match duplicate_name(&members) {
                // Each would mistake the other for itself, and bootstrap a cluster alone.
                Some(name) => Err(RegistryError::Refused(format!(
                    "two members call themselves {name}: give each its own --name, and use a new token"
                ))),
                None => Ok(members.join(",")),
            };
        }
        if known != members.len() {
            known = members.len();
            info!("waiting for peers from discovery service", "cluster-size" = size, "found-peers" = known);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Finds a name that two members share. Each member is a list of `NAME=URL`, one for each URL.
fn duplicate_name(members: &[String]) -> Option<&str> {
    let mut names: Vec<&str> = members.iter().filter_map(|member| Some(member.split_once('=')?.0)).collect();
    names.sort_unstable();
    names.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0])
}

fn size(kv: Option<&KeyValue>, key: &str) -> Result<usize, RegistryError> {
    let missing = || format!("size key not found: put the number of members at {key} before the first starts");
    let kv = kv.ok_or_else(|| RegistryError::Refused(missing()))?;
    let text = String::from_utf8_lossy(&kv.value);
    text.parse().ok().filter(|size| *size > 0).ok_or_else(|| {
        RegistryError::Refused(format!("size key is bad: {key} is {text:?}, and has to be the number of members"))
    })
}

/// An authenticated client of the registry.
struct RegistryClient {
    kv: KvClient<channel::AuthChannel>,
    timeout: Duration,
}

impl RegistryClient {
    async fn connect(registry: &RegistryConfig, endpoint: &str) -> Result<Self> {
        let settings = |server: Endpoint| {
            let server = server.connect_timeout(registry.dial_timeout);
            server.http2_keep_alive_interval(registry.keepalive_interval).keep_alive_timeout(registry.keepalive_timeout)
        };
        let connected = timeout(registry.dial_timeout, channel::connect(endpoint, &registry.security, settings));
        let channel = connected.await.context("no connection in time")??;
        let login = match &registry.user {
            None => TokenInterceptor::default(),
            Some((name, password)) => {
                let login = timeout(registry.request_timeout, TokenInterceptor::authenticate(&channel, name, password));
                login.await.context("no login in time")??
            }
        };
        Ok(Self { kv: KvClient::with_interceptor(channel, login), timeout: registry.request_timeout })
    }

    /// Reads a key or a prefix, sorted by create revision.
    async fn get(&mut self, key: &str, is_prefix: bool) -> Result<RangeResponse> {
        // All prefixes end with a slash, and `0` is the next byte.
        let range_end = if is_prefix { [key.trim_end_matches('/').as_bytes(), b"0"].concat() } else { Vec::new() };
        let request = RangeRequest {
            key: key.to_owned().into(),
            range_end: range_end.into(),
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Create.into(),
            ..RangeRequest::default()
        };
        let response = timeout(self.timeout, self.kv.range(request)).await.context("no answer in time")?;
        response.map(|response| response.into_inner()).map_err(|status| anyhow!("{}", status.message()))
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<()> {
        let request =
            PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..PutRequest::default() };
        let response = timeout(self.timeout, self.kv.put(request)).await.context("no answer in time")?;
        response.map(drop).map_err(|status| anyhow!("{}", status.message()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn two_members_of_one_name_are_found() {
        let name_of = |members: &[&str]| {
            let members: Vec<String> = members.iter().map(|member| (*member).to_owned()).collect();
            duplicate_name(&members).map(str::to_owned)
        };
        assert_eq!(name_of(&["a=http://1", "b=http://2", "c=http://1"]), None);
        assert_eq!(name_of(&["a=http://1", "b=http://2", "a=http://3"]).as_deref(), Some("a"));
    }
}
