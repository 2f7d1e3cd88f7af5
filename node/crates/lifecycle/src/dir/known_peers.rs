//! Remembers the other members and the history outside the store and the WAL, so that a rebuild knows them when those
//! are corrupt.
//!
//! The *history* is the set of ids that distinguishes this cluster's data from that of another bootstrap or restore.
//!
//! `--initial-cluster` often names only the member itself: on the first node of a grown cluster, and on all after
//! `kubeadm upgrade`.

use kuorum_base::warn;
use kuorum_config::{Config, Url};
use kuorum_member::history::History;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity, Members};
use serde::{Deserialize, Serialize};

use super::{Marker, MemberDir};
use crate::error::FileError;
use crate::plan::Peer;

/// The content of [`Marker::History`].
#[derive(Serialize, Deserialize)]
struct SavedHistory {
    /// The id of the data directory. An older build leaves the file in place when it replaces the data.
    directory: u64,
    history: History,
    /// A flipped digit would make the data look like that of another history.
    crc32c: u32,
}

/// Saves the cluster id and the other members' peer URLs, if they have changed. Failures are only logged.
pub fn record(dir: &MemberDir, members: &Members, own: MemberIdentity) {
    let text = peers_text(members, own);

    // Another forced start would now drop the other members.
    let has_other_members = !text.is_empty();
    if has_other_members && let Err(error) = dir.spend_force_flag() {
        warn!(
            "a restart with --force-new-cluster would drop the new members: remove that flag",
            error = error.to_string()
        );
    }

    // A new member also applies the member lists from before it joined. Those are not worth saving.
    if members.get(own.member_id).is_none() || text == read_hint(dir, Marker::Peers) {
        return;
    }
    if let Err(error) = dir.write(Marker::Peers, text) {
        warn!(
            "the peer URLs can't be saved; for a rebuild, name the other members in --initial-cluster",
            error = error.to_string()
        );
    }
}

/// Returns the content of [`Marker::Peers`]: a line with the cluster id, and one for each peer URL of another member.
/// The text is empty if there is no such URL.
fn peers_text(members: &Members, own: MemberIdentity) -> String {
    let mut urls = Vec::new();
    for member in members.list() {
        if member.id != own.member_id {
            urls.extend(member.peer_urls);
        }
    }

    if urls.is_empty() {
        return String::new();
    }
    format!("{}\n{}\n", own.cluster_id, urls.join("\n"))
}

/// Returns the sorted peer URLs of the other members: those of `--initial-cluster`, and the remembered ones.
pub fn urls(config: &Config) -> Vec<Url> {
    let dir = MemberDir::of(config);
    let mut urls: Vec<Url> = config.cluster.initial.values().flatten().cloned().collect();

    // The line with the cluster id is not a URL, and is skipped.
    let saved = read_hint(&dir, Marker::Peers);
    urls.extend(saved.lines().filter_map(|line| Url::parse(line).ok()));

    // The first line of this marker has the URLs of the members that disputed this member's cluster.
    let second_cluster = read_hint(&dir, Marker::SecondCluster);
    let first_line = second_cluster.lines().next().unwrap_or_default();
    urls.extend(first_line.split(',').filter_map(|text| Url::parse(text).ok()));

    // This member's own URLs are left out.
    urls.retain(|url| !config.cluster.initial[&config.member.name].contains(url));
    urls.sort();
    urls.dedup();
    urls
}

/// Returns whether other members are known or can be discovered. They may then have the data.
pub fn has_others(config: &Config) -> bool {
    !urls(config).is_empty() || config.cluster.discovery.is_some()
}

/// Returns the history of open data: the saved one, updated with `members`. `directory` is the id in the data's WAL.
pub(crate) fn history(dir: &MemberDir, cluster: ClusterId, directory: u64, members: &Members) -> History {
    let mut history = match saved_history(dir) {
        Some(saved) if saved.directory == directory && saved.history.cluster == cluster => saved.history,
        // A history that was saved for other data does not count.
        Some(_) | None => History::new(cluster),
    };

    history.observe(members);
    history.forced_out = forced_out(dir, members);
    history
}

/// Returns the last saved history, without opening the data, which may be corrupt. Returns `None` if none is saved.
pub(crate) fn last_history(dir: &MemberDir) -> Option<History> {
    if let Some(saved) = saved_history(dir) {
        return Some(saved.history);
    }

    // Older builds have saved only the cluster id, in the first line of the peers.
    let peers = read_hint(dir, Marker::Peers);
    let cluster_id = u64::from_str_radix(peers.lines().next()?, 16).ok()?;
    Some(History::new(ClusterId(cluster_id)))
}

/// Saves a history durably, with its checksum. `directory` is the id in the WAL of the data that it describes.
pub(crate) fn save_history(dir: &MemberDir, directory: u64, history: &History) -> Result<(), FileError> {
    let saved = SavedHistory { directory, history: history.clone(), crc32c: checksum(history) };
    dir.write(Marker::History, serde_json::to_vec(&saved).expect("ids are always JSON"))
}

/// Returns the history that a member inherits when it joins `cluster`, so that it knows the time before it. Returns
/// `None` if `peers` report no agreed history of that cluster.
pub fn history_to_inherit(cluster: ClusterId, peers: &[Peer]) -> Option<History> {
    let reported = peers.iter().filter_map(Peer::member).map(|peer| &peer.history);
    let agreed = History::agreed(reported.filter(|history| history.cluster == cluster))?;

    // The member learns of removals from the Raft log.
    Some(History { removed: Vec::new(), ..agreed })
}

/// Saves an inherited history. `directory` is the id in the member's new WAL. Call it before that WAL is created: a
/// member that has its WAL does not ask for the history again.
pub(crate) fn save_inherited(dir: &MemberDir, directory: u64, history: &History) -> Result<(), FileError> {
    if !history.forced_out.is_empty() {
        dir.write(Marker::ForcedOut, serde_json::to_vec(&history.forced_out).expect("ids are always JSON"))?;
    }
    save_history(dir, directory, &History { forced_out: Vec::new(), ..history.clone() })
}

/// Records that a forced start drops all members except `own`, without their consent. They may have writes that this
/// member does not have.
pub(crate) fn record_forced_out(dir: &MemberDir, members: &Members, own: MemberId) -> Result<(), FileError> {
    let mut ids = forced_out(dir, members);
    ids.extend(members.list().iter().map(|member| member.id).filter(|id| *id != own));
    ids.sort();
    ids.dedup();
    dir.write(Marker::ForcedOut, serde_json::to_vec(&ids).expect("ids are always JSON"))
}

/// Returns the members that a forced start has dropped.
///
/// If the record can't be read, this returns all removed members, since any of them may be in it. None of them then
/// gives up its data and joins again by itself.
fn forced_out(dir: &MemberDir, members: &Members) -> Vec<MemberId> {
    match dir.read_json(Marker::ForcedOut) {
        Ok(ids) => ids.unwrap_or_default(),
        Err(error) => {
            warn!(
                "the list of members that --force-new-cluster dropped can't be read, so removed members will not join \
                 again by themselves; delete this file once no removed member has data that you need",
                file = dir.marker_path(Marker::ForcedOut),
                error = error.to_string()
            );
            members.removed()
        }
    }
}

/// Reads [`Marker::History`]. Returns `None` if it is missing, unreadable or corrupt.
fn saved_history(dir: &MemberDir) -> Option<SavedHistory> {
    let saved: SavedHistory = serde_json::from_str(&read_hint(dir, Marker::History)).ok()?;
    if saved.crc32c == checksum(&saved.history) { Some(saved) } else { None }
}

/// Returns the CRC-32C of the ids that identify a history: those of its directories, and then the cluster's.
fn checksum(history: &History) -> u32 {
    let mut crc = 0;
    for directory in &history.directories {
        crc = crc32c::crc32c_append(crc, &directory.member.0.to_le_bytes());
        crc = crc32c::crc32c_append(crc, &directory.random.to_le_bytes());
    }
    crc32c::crc32c_append(crc, &history.cluster.0.to_le_bytes())
}

/// Reads a marker that is only a hint. Returns an empty text if the marker is missing or can't be read.
fn read_hint(dir: &MemberDir, marker: Marker) -> String {
    dir.read(marker).ok().flatten().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use kuorum_state::cluster::Member;

    use super::*;

    #[test]
    fn a_corrupt_record_counts_every_removed_member_as_forced_out() {
        let (home, removed) = (tempfile::tempdir().unwrap(), vec![MemberId(7)]);
        let (dir, members) = (MemberDir::within(home.path()), Members::with_removed(Vec::new(), removed.clone()));
        dir.make().unwrap();
        assert!(forced_out(&dir, &members).is_empty());
        dir.write(Marker::ForcedOut, "[7").unwrap();
        assert_eq!(forced_out(&dir, &members), removed);
    }

    #[test]
    fn a_saved_history_counts_only_if_it_is_intact_and_of_this_data() {
        let home = tempfile::tempdir().unwrap();
        let (dir, nobody) = (MemberDir::within(home.path()), Members::new(Vec::new()));
        dir.make().unwrap();
        let started = Members::new(vec![Member { data_dir: 555, ..Member::unstarted(MemberId(1), Vec::new(), false) }]);
        save_history(&dir, 9, &history(&dir, ClusterId(7), 9, &started)).unwrap();
        let known = |directory| history(&dir, ClusterId(7), directory, &nobody).directories.len();
        assert_eq!((known(9), known(10)), (1, 0));
        dir.write(Marker::History, read_hint(&dir, Marker::History).replace("555", "554")).unwrap();
        assert_eq!((known(9), last_history(&dir)), (0, None));
    }
}
