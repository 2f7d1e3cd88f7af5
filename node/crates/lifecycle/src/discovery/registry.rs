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
use kuorum_proto::etcdserverpb::{PutRequest, RangeRequest};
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
    /// The registry is unreachable or failed, and is tried again.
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
        let mut last_error = anyhow!("--discovery-endpoints is empty");
        for endpoint in &registry.endpoints {
            match join_at(registry, endpoint, member, own_entry).await {
                Ok(members) => return Ok(members),
                Err(RegistryError::Refused(reason)) => return Err(anyhow!("discovery at {endpoint}: {reason}")),
                Err(RegistryError::Transient(error)) => last_error = error.context(endpoint.clone()),
            }
        }

        let delay = backoff.advance();
        warn!("retry connecting to discovery service", error = format!("{last_error:#}"), backoff = delay);
        sleep(delay).await;
    }
}

/// Registers this member at one endpoint of the registry, and polls there until the cluster is complete. Returns the
/// members in the format of `--initial-cluster`.
async fn join_at(
    registry: &RegistryConfig,
    endpoint: &str,
    member: MemberId,
    own_entry: &str,
) -> Result<String, RegistryError> {
    let prefix = format!("/_etcd/registry/{}", registry.token);
    let size_key = format!("{prefix}/_config/size");
    let members_prefix = format!("{prefix}/members/");
    let own_key = format!("{members_prefix}{member}");

    let mut client = RegistryClient::connect(registry, endpoint).await?;
    let size = parse_size(client.get(&size_key).await?.first(), &size_key)?;

    let registered = client.get_prefix(&members_prefix).await?;
    check_has_place(&registered, size, &own_key, registry)?;
    client.put(&own_key, own_entry).await?;
    info!("register member itself successfully", "member-key" = own_key, "member-info" = own_entry);

    let mut logged_count = 0;
    loop {
        let registered = client.get_prefix(&members_prefix).await?;
        // Others may have registered between the first check and the put.
        check_has_place(&registered, size, &own_key, registry)?;
        if registered.len() >= size {
            return initial_cluster(&registered[..size]);
        }

        if logged_count != registered.len() {
            logged_count = registered.len();
            info!("waiting for peers from discovery service", "cluster-size" = size, "found-peers" = logged_count);
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Refuses if `size` other members have registered before the one with `own_key`. `registered` is sorted oldest first.
fn check_has_place(
    registered: &[KeyValue],
    size: usize,
    own_key: &str,
    registry: &RegistryConfig,
) -> Result<(), RegistryError> {
    if registered.len() < size || registered[..size].iter().any(|kv| kv.key == own_key) {
        return Ok(());
    }
    Err(RegistryError::Refused(format!(
        "cluster is full: {size} other members are already registered with the token {}. Use a new token for each \
         cluster",
        registry.token
    )))
}

/// Joins the entries of the registered members into a value of `--initial-cluster`. Refuses two members of one name.
fn initial_cluster(registered: &[KeyValue]) -> Result<String, RegistryError> {
    let entries: Vec<String> = registered.iter().map(|kv| String::from_utf8_lossy(&kv.value).into_owned()).collect();
    if let Some(name) = duplicate_name(&entries) {
        // Each would mistake the other for itself, and bootstrap a cluster alone.
        let reason = format!("two members have the name {name}: give each its own --name, and use a new token");
        return Err(RegistryError::Refused(reason));
    }
    Ok(entries.join(","))
}

/// Finds a name that two members share. Each member is a list of `NAME=URL`, one for each URL.
fn duplicate_name(members: &[String]) -> Option<&str> {
    let mut names: Vec<&str> = members.iter().filter_map(|member| Some(member.split_once('=')?.0)).collect();
    names.sort_unstable();
    names.windows(2).find(|pair| pair[0] == pair[1]).map(|pair| pair[0])
}

/// Parses the cluster size that the operator has put at `key`. Refuses a missing key, and all but a positive number.
fn parse_size(kv: Option<&KeyValue>, key: &str) -> Result<usize, RegistryError> {
    let Some(kv) = kv else {
        let reason = format!("size key not found: put the number of members at {key} before you start the members");
        return Err(RegistryError::Refused(reason));
    };

    let text = String::from_utf8_lossy(&kv.value);
    match text.parse() {
        Ok(size) if size > 0 => Ok(size),
        _ => {
            Err(RegistryError::Refused(format!("size key is bad: {key} is {text:?}. Set it to the number of members")))
        }
    }
}

/// An authenticated client of the registry.
struct RegistryClient {
    kv: KvClient<channel::AuthChannel>,
    timeout: Duration,
}

impl RegistryClient {
    /// Connects to one endpoint of the registry, and logs in if the flags name a user.
    async fn connect(registry: &RegistryConfig, endpoint: &str) -> Result<Self> {
        let connecting = channel::connect(endpoint, &registry.security, |server: Endpoint| {
            server
                .connect_timeout(registry.dial_timeout)
                .http2_keep_alive_interval(registry.keepalive_interval)
                .keep_alive_timeout(registry.keepalive_timeout)
        });
        let channel = timeout(registry.dial_timeout, connecting).await.context("the connection timed out")??;

        let token = match &registry.user {
            None => TokenInterceptor::default(),
            Some((name, password)) => {
                let login = TokenInterceptor::authenticate(&channel, name, password);
                timeout(registry.request_timeout, login).await.context("the login timed out")??
            }
        };
        Ok(Self { kv: KvClient::with_interceptor(channel, token), timeout: registry.request_timeout })
    }

    /// Reads one key. The result is empty if the key does not exist.
    async fn get(&mut self, key: &str) -> Result<Vec<KeyValue>> {
        self.range(key, Vec::new()).await
    }

    /// Reads all keys under a prefix that ends with a slash, oldest first.
    async fn get_prefix(&mut self, prefix: &str) -> Result<Vec<KeyValue>> {
        // `0` is the byte after the slash.
        let range_end = [prefix.trim_end_matches('/').as_bytes(), b"0"].concat();
        self.range(prefix, range_end).await
    }

    /// Reads a range of keys, sorted by create revision.
    async fn range(&mut self, key: &str, range_end: Vec<u8>) -> Result<Vec<KeyValue>> {
        let request = RangeRequest {
            key: key.to_owned().into(),
            range_end: range_end.into(),
            sort_order: SortOrder::Ascend.into(),
            sort_target: SortTarget::Create.into(),
            ..RangeRequest::default()
        };
        let response = timeout(self.timeout, self.kv.range(request)).await.context("the request timed out")?;
        let response = response.map_err(|status| anyhow!("{}", status.message()))?;
        Ok(response.into_inner().kvs)
    }

    async fn put(&mut self, key: &str, value: &str) -> Result<()> {
        let request =
            PutRequest { key: key.to_owned().into(), value: value.to_owned().into(), ..PutRequest::default() };
        let response = timeout(self.timeout, self.kv.put(request)).await.context("the request timed out")?;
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
