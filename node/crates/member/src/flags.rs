//! What the flags alone say about a member: its ids as a founder, its timeouts, and whether two URLs mean the same
//! address.

use std::net::{IpAddr, ToSocketAddrs as _};
use std::time::Duration;

use anyhow::{Result, anyhow};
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
    let id = |urls: &Vec<Url>| MemberId::at_bootstrap(&url_texts(urls), &config.cluster.token);
    let member_ids: Vec<MemberId> = config.cluster.initial.values().map(id).collect();
    MemberIdentity {
        cluster_id: ClusterId::of(&member_ids),
        member_id: id(&config.cluster.initial[&config.member.name]),
    }
}

/// The members of a new cluster with these flags. Each member publishes its name once it has started.
pub fn members_from_flags(config: &Config) -> Vec<Member> {
    let member = |urls: &Vec<Url>| {
        let peer_urls = url_texts(urls);
        Member::unstarted(MemberId::at_bootstrap(&peer_urls, &config.cluster.token), peer_urls, false)
    };
    let mut members: Vec<Member> = config.cluster.initial.values().map(member).collect();
    members.sort_by_key(|member| member.id);
    members
}

/// Refuses to bootstrap with flags that describe no valid cluster.
pub fn check_can_bootstrap(config: &Config) -> Result<()> {
    let cluster = &config.cluster;
    let resolves_alike = || resolve_alike(&cluster.advertise_peer_urls, &cluster.initial[&config.member.name]);
    let elsewhere = cluster.elsewhere.as_ref().filter(|_| !resolves_alike());
    elsewhere.or(cluster.unfit.as_ref()).map_or(Ok(()), |unfit| Err(anyhow!("{unfit}")))
}

/// Warns a member with data of bootstrap settings that it ignores, but would need to heal itself.
pub fn warn_if_unfit(config: &Config) {
    if let Some(unfit) = &config.cluster.unfit {
        warn!(
            "the initial cluster is invalid, and is ignored since this member has data; a rebuild or a new join, also \
             by --auto-join or --rebuild-if-damaged, is refused until it is corrected",
            error = unfit
        );
    }
}

/// Warns a member that restores encrypted backups, and would go on to write plaintext ones.
pub fn warn_if_encryption_ends(config: &Config, options: &Options) {
    let has_identity = config.restore.as_ref().is_some_and(|restore| restore.identity.is_some());
    let has_target = config.backup.dir.is_some() || options.backup_to.is_some();
    if has_identity && has_target && config.backup.recipients.is_empty() {
        warn!("new backups are not encrypted: --restore-identity only reads; add --backup-recipients");
    }
}

/// The highest level that this member accepts.
pub fn level_max(config: &Config) -> Level {
    config.member.feature_level_max.map_or(Level::MAX, |level| Level(level).min(Level::MAX))
}

/// The shortest TTL that a lease is granted.
pub fn ttl_seconds_min(config: &Config) -> i64 {
    let tick_ms = u64::try_from(config.raft.heartbeat_interval.as_millis()).unwrap_or(u64::MAX);
    kuorum_state::lease::ttl_seconds_min(config.raft.election_ticks as u64, tick_ms)
}

/// The timeout of a request that waits for other members.
pub fn request_timeout(config: &Config) -> Duration {
    REQUEST_TIMEOUT + 2 * config.raft.election_timeout
}

pub fn log_options(config: &Config) -> LogOptions {
    LogOptions { unsafe_no_fsync: !config.member.fsync, ..LogOptions::default() }
}

pub fn url_texts(urls: &[Url]) -> Vec<String> {
    urls.iter().map(|url| url.text().to_owned()).collect()
}

/// Whether two lists contain the same URLs.
pub fn are_same(one: &[Url], other: &[Url], is_same: impl Fn(&Url, &Url) -> bool) -> bool {
    let is_in = |urls: &[Url], url: &Url| urls.iter().any(|known| is_same(known, url));
    one.len() == other.len() && one.iter().all(|url| is_in(other, url)) && other.iter().all(|url| is_in(one, url))
}

/// Whether two URL lists resolve to the same addresses. Waits for names that do not resolve yet, as when a cluster
/// starts.
fn resolve_alike(one: &[Url], other: &[Url]) -> bool {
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

pub fn is_same_address(one: &Url, other: &Url) -> bool {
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
