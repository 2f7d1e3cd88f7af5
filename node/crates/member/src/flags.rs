//! What the flags alone say about a member: its ids as an initial member, its timeouts, and whether two URLs mean the
//! same address.

use std::net::{IpAddr, ToSocketAddrs as _};
use std::time::Duration;

use anyhow::{Result, bail};
use kuorum_base::clock::Stopwatch;
use kuorum_base::warn;
use kuorum_config::{Config, Options, Url};
use kuorum_state::cluster::{ClusterId, Level, Member, MemberId, MemberIdentity};
use kuorum_wal::LogOptions;

/// How long the host names of a new cluster may fail to resolve, and the delay between lookups (both as in etcd).
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(30);
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// How long a request waits for other members, in addition to two election timeouts (etcd: ReqTimeout).
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Derives the member id and the cluster id from the flags, by etcd's rules.
pub fn identity_from_flags(config: &Config) -> MemberIdentity {
    let initial = &config.cluster.initial;
    let member_ids: Vec<MemberId> = initial.values().map(|urls| initial_member_id(config, urls)).collect();
    MemberIdentity {
        cluster_id: ClusterId::of(&member_ids),
        member_id: initial_member_id(config, &initial[&config.member.name]),
    }
}

/// Returns the members of a new cluster with these flags, sorted by id. They have no names yet: each member publishes
/// its name once it has started.
pub fn members_from_flags(config: &Config) -> Vec<Member> {
    let mut members = Vec::new();
    for urls in config.cluster.initial.values() {
        members.push(Member::unstarted(initial_member_id(config, urls), url_texts(urls), false));
    }
    members.sort_by_key(|member| member.id);
    members
}

/// Derives the id of an initial member from its peer URLs and `--initial-cluster-token`.
fn initial_member_id(config: &Config, peer_urls: &[Url]) -> MemberId {
    MemberId::at_bootstrap(&url_texts(peer_urls), &config.cluster.token)
}

/// Refuses to bootstrap with flags that do not describe a valid cluster. May block while host names do not resolve.
pub fn check_can_bootstrap(config: &Config) -> Result<()> {
    let cluster = &config.cluster;
    // --initial-cluster may spell this member's peer URLs differently, if they resolve to the same addresses.
    if let Some(url_mismatch) = &cluster.elsewhere
        && !resolve_alike(&cluster.advertise_peer_urls, &cluster.initial[&config.member.name])
    {
        bail!("{url_mismatch}");
    }
    if let Some(reason) = &cluster.unfit {
        bail!("{reason}");
    }
    Ok(())
}

/// Logs a warning if the bootstrap flags are invalid. A member with data ignores them, but needs them to heal itself.
pub fn warn_if_unfit(config: &Config) {
    if let Some(unfit) = &config.cluster.unfit {
        warn!(
            "the initial cluster is invalid, and is ignored since this member has data. Correct --initial-cluster, or \
             this member can't be rebuilt or rejoin, even with --auto-join or --rebuild-if-damaged",
            error = unfit
        );
    }
}

/// Logs a warning if the member restores encrypted backups, and would then write unencrypted ones.
pub fn warn_if_encryption_ends(config: &Config, options: &Options) {
    let has_identity = config.restore.as_ref().is_some_and(|restore| restore.identity.is_some());
    let has_target = config.backup.dir.is_some() || options.backup_to.is_some();
    if has_identity && has_target && config.backup.recipients.is_empty() {
        warn!("new backups are not encrypted: --restore-identity only decrypts. To encrypt, add --backup-recipients");
    }
}

/// Returns the highest feature level that this member accepts: that of its build, unless its flags set a lower one.
pub fn level_max(config: &Config) -> Level {
    match config.member.feature_level_max {
        Some(level) => Level(level).min(Level::MAX),
        None => Level::MAX,
    }
}

/// Returns the shortest TTL that a lease is granted, which follows from the election timeout.
pub fn ttl_seconds_min(config: &Config) -> i64 {
    let tick_ms = u64::try_from(config.raft.heartbeat_interval.as_millis()).unwrap_or(u64::MAX);
    kuorum_state::lease::ttl_seconds_min(config.raft.election_ticks as u64, tick_ms)
}

/// Returns the timeout of a request that waits for other members.
pub fn request_timeout(config: &Config) -> Duration {
    REQUEST_TIMEOUT + 2 * config.raft.election_timeout
}

/// Returns the options of the WAL, which syncs unless `--unsafe-no-fsync` is set.
pub fn log_options(config: &Config) -> LogOptions {
    LogOptions { unsafe_no_fsync: !config.member.fsync, ..LogOptions::default() }
}

pub fn url_texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.text().to_owned()).collect()
}

/// Returns true if two lists contain the same URLs in any order, as compared by `is_same`.
pub fn are_same(one: &[Url], other: &[Url], is_same: impl Fn(&Url, &Url) -> bool) -> bool {
    let is_in = |urls: &[Url], url: &Url| urls.iter().any(|known| is_same(known, url));
    one.len() == other.len() && one.iter().all(|url| is_in(other, url)) && other.iter().all(|url| is_in(one, url))
}

/// Returns true if two URL lists resolve to the same addresses. Waits up to [`RESOLVE_TIMEOUT`] for names that do not
/// resolve yet, as when a cluster starts.
fn resolve_alike(one: &[Url], other: &[Url]) -> bool {
    if one.len() != other.len() {
        return false;
    }

    let waiting = Stopwatch::start();
    while waiting.elapsed() < RESOLVE_TIMEOUT {
        if are_same(one, other, is_same_address) {
            return true;
        }

        // The URL of a Unix socket has port 0, and never resolves.
        let unresolved = one.iter().chain(other).find(|url| url.port() != 0 && addresses(url).is_empty());
        let Some(unresolved) = unresolved else { return false };
        // etcd's wording.
        warn!("failed to resolve URL Host", url = unresolved.text(), host = unresolved.host());
        std::thread::sleep(RESOLVE_RETRY_DELAY);
    }
    false
}

/// Returns true if two URLs name the same endpoint, or resolve to a common address. May block for DNS.
pub fn is_same_address(one: &Url, other: &Url) -> bool {
    one.is_same_endpoint(other) || shares_address(one, other)
}

/// Returns true if two URLs have the same scheme and port, and their hosts resolve to a common address.
fn shares_address(one: &Url, other: &Url) -> bool {
    if one.scheme() != other.scheme() || one.port() != other.port() {
        return false;
    }
    let known = addresses(one);
    addresses(other).iter().any(|address| known.contains(address))
}

/// Resolves the host of a URL. A failed lookup gives no addresses.
fn addresses(url: &Url) -> Vec<IpAddr> {
    match (url.host(), url.port()).to_socket_addrs() {
        Ok(found) => found.map(|address| address.ip()).collect(),
        Err(_) => Vec::new(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::config;

    #[test]
    fn urls_share_an_address_if_host_and_port_resolve_alike() {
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
            check_can_bootstrap(&config).is_ok()
        };
        // The resolver reads these as 127.0.0.1 and 127.0.0.9.
        assert!(begins("127.1") && !begins("127.9"));
    }
}
