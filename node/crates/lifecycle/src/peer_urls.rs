//! Compares the peer URLs in a member's flags with those in its entry of the member list.
//!
//! Other members dial the *listed* URLs, and a restart with other *advertised* URLs does not change them. A member that
//! has moved still works as long as it can dial the others. But no new member can join through it, and members that
//! have all moved never find each other. Each function here may block for DNS.

use std::net::UdpSocket;
use std::time::Duration;

use kuorum_base::clock::Stopwatch;
use kuorum_base::command::Command;
use kuorum_config::{Config, DEFAULT_PEER_URL, Url};
use kuorum_member::flags::{are_same, is_same_address, url_texts};
use kuorum_member::member_state::{MemberState, PeerUrlMismatch, Phase, SharedMemberState, WaitReport};
use kuorum_state::cluster::{Member, MemberId, Members};

use crate::wait_log::WaitLog;

const TICK: Duration = Duration::from_secs(1);
/// How often an unchanged entry is compared again, since a host name may get another address.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);

/// Returns how the entry `own` differs from the flags. Returns `None` if both name the same addresses, in any order.
pub(crate) fn compare(config: &Config, own: &Member) -> Option<PeerUrlMismatch> {
    let advertised = &config.cluster.advertise_peer_urls;
    // Only the first start needs --initial-advertise-peer-urls, so a configuration may leave it out afterwards.
    if is_default(&url_texts(advertised)) && !is_default(&url_texts(&config.listen.peer)) {
        return None;
    }

    let listed: Vec<Url> = own.peer_urls.iter().filter_map(|text| Url::parse(text).ok()).collect();
    if are_same(&listed, advertised, Url::is_same_endpoint) || are_same(&listed, advertised, is_same_address) {
        return None;
    }
    let is_reachable = listed.iter().any(|url| leads_here(config, url));
    Some(PeerUrlMismatch { listed: own.peer_urls.clone(), is_reachable })
}

/// Returns the peer URLs that a forced start puts into the entry `own`, or `None` if the entry stays as it is. It stays
/// without peer flags, since an operator may run the forced start by hand, and then go back to the usual flags.
pub(crate) fn after_force(config: &Config, own: &Member) -> Option<Vec<String>> {
    let advertised = url_texts(&config.cluster.advertise_peer_urls);
    if is_default(&advertised) {
        return None;
    }
    compare(config, own).map(|_| advertised)
}

/// Returns the mismatch in a member's state, if an operator should hear of it. `members` is the current member list,
/// which may have been corrected since the comparison.
pub fn to_report<'a>(state: &'a MemberState, members: &[Member]) -> Option<&'a PeerUrlMismatch> {
    // A lone member without peer flags is not meant to have peers.
    if members.len() == 1 && is_default(&state.peer_urls) {
        return None;
    }
    current_mismatch(state, members)
}

/// Returns whether none of a member's URLs in the list `members` leads to it.
pub fn is_unreachable(state: &MemberState, members: &[Member]) -> bool {
    current_mismatch(state, members).is_some_and(|mismatch| !mismatch.is_reachable)
}

/// Returns the peer URLs at which a member runs now. `listed` are those of its entry in the member list.
pub fn current(state: &MemberState, listed: &[String]) -> Vec<String> {
    if state.peer_url_mismatch.is_some() {
        return state.peer_urls.clone();
    }

    // A member compares its flags with its entry only once its start has accepted its data.
    let has_compared = matches!(state.phase, Phase::NoLeader | Phase::Running);
    let has_peer_flags = !state.peer_urls.is_empty() && !is_default(&state.peer_urls);
    if has_peer_flags && !has_compared {
        return state.peer_urls.clone();
    }
    listed.to_vec()
}

/// Returns the mismatch in a member's state, unless its entry in `members` has changed since the comparison.
fn current_mismatch<'a>(state: &'a MemberState, members: &[Member]) -> Option<&'a PeerUrlMismatch> {
    let id = state.data.as_ref()?.member;
    let own = members.iter().find(|member| member.id == id)?;
    state.peer_url_mismatch.as_ref().filter(|mismatch| mismatch.listed == own.peer_urls)
}

/// Starts the thread that publishes and logs a mismatch of the member `id`. It runs until that member is removed.
pub(crate) fn watch(config: &Config, id: MemberId, members: Members, state: SharedMemberState) -> std::io::Result<()> {
    let config = config.clone();
    std::thread::Builder::new().name("peer-urls".into()).spawn(move || run(&config, id, &members, &state))?;
    Ok(())
}

fn run(config: &Config, id: MemberId, members: &Members, state: &SharedMemberState) {
    let mut log = WaitLog::default();
    let mut compared_urls = Vec::new();
    let mut last_comparison = Stopwatch::start();

    while !members.was_removed(id) {
        // The pause comes first, since the WAL may have a later entry than the store.
        std::thread::sleep(TICK);
        let Some(own) = members.get(id) else { continue };
        if own.peer_urls == compared_urls && last_comparison.elapsed() < RESOLVE_INTERVAL {
            continue;
        }

        let mismatch = compare(config, &own);
        state.update(|state| state.peer_url_mismatch = mismatch);
        compared_urls = own.peer_urls;
        last_comparison = Stopwatch::start();

        let state = state.get();
        if let Some(mismatch) = to_report(&state, &members.list()) {
            let report = describe(id, mismatch, &state.peer_urls);
            log.say_with_remedy("the member list has other peer URLs for this member than its flags", &report);
        }
    }
}

/// Words a mismatch of the member `id` for its log.
fn describe(id: MemberId, mismatch: &PeerUrlMismatch, advertised: &[String]) -> WaitReport {
    let listed = mismatch.listed.join(",");
    let update = Command::MemberUpdate { id: id.0, peer_urls: advertised };
    WaitReport {
        reason: format!("the other members dial {listed}, but this member advertises {}", advertised.join(",")),
        remedy: format!(
            "if the flags are right, run `{update}`, or without a quorum take the steps of `kuorum status`. Otherwise \
             correct --initial-advertise-peer-urls"
        ),
        is_split_brain: false,
        is_dropped: false,
    }
}

fn is_default(urls: &[String]) -> bool {
    urls == [DEFAULT_PEER_URL]
}

/// Returns whether another member reaches this one at the `listed` URL, as far as the flags show.
fn leads_here(config: &Config, listed: &Url) -> bool {
    let advertised = &config.cluster.advertise_peer_urls;
    if advertised.iter().any(|url| is_same_address(url, listed)) {
        return true;
    }

    // A peer on another machine would dial itself.
    if is_loopback(listed) && !advertised.iter().all(is_loopback) {
        return false;
    }
    config.listen.peer.iter().any(|listener| is_same_address(listener, listed) || is_wildcard_for(listener, listed))
}

fn is_loopback(url: &Url) -> bool {
    url.socket_address().is_some_and(|address| address.ip().is_loopback())
}

/// Returns whether `listener` accepts connections at all addresses of this machine, and `url` names one of them.
fn is_wildcard_for(listener: &Url, url: &Url) -> bool {
    let is_wildcard = listener.socket_address().is_some_and(|address| address.ip().is_unspecified());
    let is_same_service = listener.scheme() == url.scheme() && listener.port() == url.port();

    // Only an address of this machine can be bound. Nothing is sent.
    is_wildcard && is_same_service && UdpSocket::bind((url.host(), 0)).is_ok()
}

#[cfg(test)]
mod tests {
    use kuorum_member::testing::config;

    use super::*;

    /// Compares a member's entry with its flags. Returns whether a differing entry leads to the member.
    fn check(listed: &str, advertised: &str, listener: &str) -> Option<bool> {
        let flags = [format!("--initial-advertise-peer-urls={advertised}"), format!("--listen-peer-urls={listener}")];
        let own = Member::unstarted(MemberId(1), listed.split(',').map(str::to_owned).collect(), false);
        compare(&config(&[&flags[0], &flags[1]]), &own).map(|mismatch| mismatch.is_reachable)
    }

    #[test]
    fn another_order_another_spelling_and_a_missing_flag_are_harmless() {
        let (one, both) = ("http://127.0.0.1:1", "http://127.0.0.1:1,http://127.0.0.1:2");
        assert_eq!(check("http://127.0.0.1:2,http://127.0.0.1:1", both, both), None);
        // The resolver reads this host as 127.0.0.1.
        assert_eq!(check("http://127.1:1", one, one), None);
        assert_eq!(check("http://localhost:1", one, one), None);
        assert_eq!(check("http://192.0.2.1:1", DEFAULT_PEER_URL, one), None);
    }

    #[test]
    fn a_differing_entry_is_reachable_only_where_the_member_listens() {
        let (new, any) = ("http://192.0.2.2:1", "http://0.0.0.0:1");
        assert_eq!(check("http://192.0.2.1:1", new, any), Some(false));
        assert_eq!(check("http://localhost:1", new, any), Some(false));
        assert_eq!(check("https://192.0.2.2:1", new, new), Some(false));
        assert_eq!(check("http://192.0.2.1:1,http://192.0.2.2:1", new, any), Some(true));
        assert_eq!(check("http://127.0.0.2:1", "http://127.0.0.3:1", any), Some(true));
    }
}
