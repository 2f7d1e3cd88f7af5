//! `--initial-cluster`: the members that a new cluster is bootstrapped with.
//!
//! These are the checks that etcd makes before it writes a new data directory, in its order and with its messages. Host
//! names are not resolved here: only `localhost` and 127.0.0.1 are known to be the same.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use anyhow::{anyhow, bail};

use super::error::{Result, refused};
use super::settings::{self, Settings};
use super::url::{self, Url};
use super::validate;
use super::{ClusterConfig, Config, Options};

/// A member collects its writes for backups only twice in this time.
const TAIL_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// With `--backup-to`. A store that is written all day then costs 17,280 uploads a day.
pub(crate) const TAIL_INTERVAL_DEFAULT: Duration = Duration::from_secs(5);

/// Sets the initial members, and the errors that forbid a bootstrap with them.
pub(super) fn set_initial_members(settings: &Settings, cluster: &mut ClusterConfig) {
    let name = settings.text("name");
    let advertised = &cluster.advertise_peer_urls;
    let mut members = match parse(&text(settings, name, advertised)) {
        Ok(members) => members,
        // etcd does not parse the list once it has data, and some start scripts pass a placeholder then.
        Err(reason) => {
            cluster.unfit = Some(format!(
                "error setting up initial cluster: {reason}; to bootstrap, join or rebuild, a member needs \
                 --initial-cluster=NAME=PEER_URL,..."
            ));
            return;
        }
    };
    // A joining member is not checked: the running cluster already has its URLs.
    let listed = members.get(name).filter(|_| !cluster.joins_existing);
    cluster.elsewhere = listed.and_then(|listed| local_url_mismatch(name, listed, advertised));
    cluster.unfit = match members.contains_key(name) {
        false => Some(missing_name(name, &members)),
        true => has_duplicate_url(&members)
            .then(|| format!("initial cluster {} has duplicate url", format_cluster(&members))),
    };
    members.entry(name.to_owned()).or_insert_with(|| advertised.clone());
    cluster.initial = members;
}

/// Returns etcd's error for a `--name` that is not in `--initial-cluster`, followed by the names that are.
fn missing_name(name: &str, members: &BTreeMap<String, Vec<Url>>) -> String {
    let names: Vec<String> = members.keys().map(|listed| format!("{listed:?}")).collect();
    let names = if names.is_empty() { "no member".to_owned() } else { names.join(", ") };
    format!(
        "couldn't find local name {name:?} in the initial cluster configuration; --initial-cluster lists {names}: add \
         this member to it, or correct --name"
    )
}

pub(super) fn options(settings: &Settings, config: &Config) -> Result<Options> {
    let auto_join = settings.bool("auto-join");
    let desired_members = settings.path("desired-members");
    if desired_members.is_some() && !auto_join {
        return Err(refused("--desired-members needs --auto-join"));
    }
    let has_discovery = !settings.text("discovery-srv").is_empty() || !settings.text("discovery-token").is_empty();
    if auto_join && has_discovery {
        return Err(refused("--auto-join does not work with discovery: list the members in --initial-cluster"));
    }
    if auto_join && config.member.follow_etcd.is_some() {
        return Err(refused(
            "--auto-join does not work with --follow-etcd: replace --follow-etcd with --auto-join after the takeover",
        ));
    }
    let (leader_priority, prioritized) = priorities(settings.text("leader-priority"), &config.member.name)?;
    // With --restore-from, the restore raises the revision.
    let is_forced = config.cluster.force_new && config.restore.is_none();
    let force_bump_revision = if is_forced { validate::bump_revision(settings)? } else { 0 };
    Ok(Options {
        auto_join,
        desired_members,
        is_standby: settings.bool("standby"),
        leader_priority,
        prioritized,
        force_bump_revision,
        has_automatic_bump: settings.bool("notify-clients") && settings.unsigned("bump-revision") == 0,
        backup_to: Some(settings.text("backup-to").to_owned()).filter(|text| !text.is_empty()),
        backup_tail_interval: tail_interval(settings)?,
        restore_settings: settings.path("restore-settings"),
        test_small_limits: settings.bool("test-small-limits"),
        test_normal_priority: settings.bool("test-normal-priority"),
    })
}

/// Reads a number, or a list of NAME=NUMBER. Returns the priority of this member, and the names in the list.
fn priorities(text: &str, name: &str) -> Result<(u32, Vec<String>)> {
    let malformed = || {
        let expected = "a whole number of 0 or more, or NAME=NUMBER,... with each name once";
        refused(format!("--leader-priority {text:?}: expected {expected}, such as 10"))
    };
    if text.is_empty() {
        return Ok((0, Vec::new()));
    }
    if !text.contains('=') {
        return Ok((text.trim().parse().map_err(|_| malformed())?, Vec::new()));
    }
    let mut priorities = BTreeMap::new();
    for entry in text.split(',') {
        let (member, number) = entry.split_once('=').ok_or_else(malformed)?;
        let priority: u32 = number.trim().parse().map_err(|_| malformed())?;
        if member.trim().is_empty() || priorities.insert(member.trim(), priority).is_some() {
            return Err(malformed());
        }
    }
    Ok((priorities.get(name).copied().unwrap_or(0), priorities.into_keys().map(str::to_owned).collect()))
}

fn tail_interval(settings: &Settings) -> Result<Option<Duration>> {
    if !settings.is_set("backup-tail-interval") && !settings.text("backup-to").is_empty() {
        return Ok(Some(TAIL_INTERVAL_DEFAULT));
    }
    let interval = settings.positive("backup-tail-interval");
    if settings.duration("backup-tail-interval") < 0 || interval.is_some_and(|interval| interval < TAIL_INTERVAL_MIN) {
        return Err(refused("--backup-tail-interval must be at least 100ms, or 0 to turn it off: try 2s"));
    }
    Ok(interval)
}

/// Parses a file in the syntax of `--initial-cluster`. A line break counts as a comma, and `#` begins a comment.
///
/// # Errors
/// A message that names the line.
pub fn member_list(text: &str) -> anyhow::Result<Vec<(String, Vec<Url>)>> {
    let mut members = Vec::new();
    for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
        for pair in
            line.split('\r').flat_map(|line| line.split('#').take(1)).flat_map(|line| line.split(',')).map(str::trim)
        {
            members.extend(parse(pair).map_err(|reason| anyhow!("line {number}: expected NAME=PEER_URL: {reason}"))?);
        }
    }
    Ok(members)
}

/// Parses the members that discovery found, given in the syntax of `--initial-cluster`.
///
/// # Errors
/// A message, when they can't form a cluster with this member.
pub fn discovered_cluster(config: &Config, members: &str) -> anyhow::Result<BTreeMap<String, Vec<Url>>> {
    let cluster = parse(members).map_err(|reason| anyhow!("the members that discovery found: {reason}"))?;
    if !cluster.contains_key(&config.member.name) {
        bail!("discovery found {members}, and {:?} is not among them", config.member.name);
    }
    if has_duplicate_url(&cluster) {
        bail!("discovery cluster {} has duplicate url", format_cluster(&cluster));
    }
    Ok(cluster)
}

/// The flag's value; its default follows `--name` and the advertised URLs once a name is given.
fn text(settings: &Settings, name: &str, advertised: &[Url]) -> String {
    let given = settings.text("initial-cluster");
    if name == settings::default_text("name") || given != settings::default_text("initial-cluster") {
        return given.to_owned();
    }
    // As in etcd, an empty name means the default name here, so the later lookup of the empty name fails.
    let name = if name.is_empty() { settings::default_text("name") } else { name };
    advertised.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
}

/// Parses `a=http://1,a=http://2,b=http://3`.
fn parse(text: &str) -> anyhow::Result<BTreeMap<String, Vec<Url>>> {
    let mut cluster: BTreeMap<String, Vec<Url>> = BTreeMap::new();
    for pair in text.split(',').filter(|pair| !pair.is_empty()) {
        let named = pair.split_once('=').filter(|(_, url)| !url.trim().is_empty());
        let (name, url) = named.ok_or_else(|| anyhow!("{pair:?} is not NAME=PEER_URL"))?;
        cluster.entry(name.to_owned()).or_default().push(Url::read(url)?);
    }
    for urls in cluster.values_mut() {
        urls.sort();
    }
    Ok(cluster)
}

/// How this member's URLs in `--initial-cluster` differ from the advertised ones. The messages are etcd's.
fn local_url_mismatch(name: &str, listed: &[Url], advertised: &[Url]) -> Option<String> {
    let reason = if listed.len() != advertised.len() {
        format!("len({}) != len({})", quoted(advertised), quoted(listed))
    } else {
        match advertised.iter().zip(listed).find(|(left, right)| !left.is_same_endpoint(right)) {
            Some((left, right)) => format!("resolved urls: {:?} != {:?}", left.text(), right.text()),
            None => return None,
        }
    };
    let advertised_text = url::join(advertised);
    let missing = difference(listed, advertised);
    if !missing.is_empty() {
        let missing = missing.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",");
        return Some(format!(
            "--initial-cluster has {missing} but missing from --initial-advertise-peer-urls={advertised_text} \
             ({reason})"
        ));
    }
    let wanted = advertised.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",");
    let missing = difference(advertised, listed).join(",");
    if !missing.is_empty() {
        return Some(format!(
            "--initial-advertise-peer-urls has {missing} but missing from --initial-cluster={wanted}"
        ));
    }
    Some(format!("failed to resolve {advertised_text} to match --initial-cluster={wanted} ({reason})"))
}

fn difference<'a>(left: &'a [Url], right: &[Url]) -> Vec<&'a str> {
    let left: BTreeSet<&str> = left.iter().map(Url::text).collect();
    left.into_iter().filter(|text| right.iter().all(|url| url.text() != *text)).collect()
}

/// Go's `%q` of a list.
fn quoted(urls: &[Url]) -> String {
    let urls: Vec<String> = urls.iter().map(|url| format!("{:?}", url.text())).collect();
    format!("[{}]", urls.join(" "))
}

fn has_duplicate_url(cluster: &BTreeMap<String, Vec<Url>>) -> bool {
    let mut seen = BTreeSet::new();
    !cluster.values().flatten().all(|url| seen.insert(url.text()))
}

fn format_cluster(cluster: &BTreeMap<String, Vec<Url>>) -> String {
    let pairs = cluster.iter().flat_map(|(name, urls)| urls.iter().map(move |url| format!("{name}={url}")));
    pairs.collect::<Vec<_>>().join(",")
}
