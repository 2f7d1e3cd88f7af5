//! Remembers the other members and the history outside the store and the WAL, so that a rebuild knows them when those
//! are corrupt.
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

pub fn record(dir: &MemberDir, members: &Members, own: MemberIdentity) {
    let others = members.list().into_iter().filter(|member| member.id != own.member_id);
    let text: String = others.flat_map(|member| member.peer_urls).map(|url| url + "\n").collect();
    let text = if text.is_empty() { text } else { format!("{}\n{text}", own.cluster_id) };
    if !text.is_empty()
        && let Err(error) = dir.spend_force_flag()
    {
        warn!(
            "a restart with --force-new-cluster would drop the new members: remove that flag",
            error = error.to_string()
        );
    }
    // A new member applies the lists from before its time too.
    if members.get(own.member_id).is_some()
        && text != hint(dir, Marker::Peers)
        && let Err(error) = dir.write(Marker::Peers, text)
    {
        warn!(
            "the peer URLs can't be saved; for a rebuild, name the other members in --initial-cluster",
            error = error.to_string()
        );
    }
}

/// The peer URLs of the other members: those of `--initial-cluster`, and the remembered ones.
pub fn urls(config: &Config) -> Vec<Url> {
    let dir = MemberDir::of(config);
    let (saved, second_cluster) = (hint(&dir, Marker::Peers), hint(&dir, Marker::SecondCluster));
    let called = second_cluster.lines().next().unwrap_or_default().split(',');
    let remembered = saved.lines().chain(called).filter_map(|text| Url::parse(text).ok());
    let mut urls = Vec::from_iter(config.cluster.initial.values().flatten().cloned().chain(remembered));
    urls.retain(|url| !config.cluster.initial[&config.member.name].contains(url));
    urls.sort();
    urls.dedup();
    urls
}

/// Whether other members may have the data.
pub fn has_others(config: &Config) -> bool {
    !urls(config).is_empty() || config.cluster.discovery.is_some()
}

/// The history of open data. `directory` is the id in its WAL.
pub(crate) fn history(dir: &MemberDir, cluster: ClusterId, directory: u64, members: &Members) -> History {
    let saved = saved_history(dir).filter(|saved| saved.directory == directory && saved.history.cluster == cluster);
    let mut history = saved.map_or_else(|| History::new(cluster), |saved| saved.history);
    history.observe(members);
    history.forced_out = forced_out(dir, members);
    history
}

/// The history of data that may not open, as far as it is known. Older builds have saved only the cluster id.
pub(crate) fn last_history(dir: &MemberDir) -> Option<History> {
    let of_peers = || u64::from_str_radix(hint(dir, Marker::Peers).lines().next()?, 16).ok().map(ClusterId);
    saved_history(dir).map(|saved| saved.history).or_else(|| of_peers().map(History::new))
}

pub(crate) fn save_history(dir: &MemberDir, directory: u64, history: &History) -> Result<(), FileError> {
    let saved = SavedHistory { directory, history: history.clone(), crc32c: checksum(history) };
    dir.write(Marker::History, serde_json::to_vec(&saved).expect("ids are always JSON"))
}

/// Gives a member that has just joined what the others know from before its time.
pub(crate) fn inherit_history(dir: &MemberDir, peers: &[Peer]) -> Result<(), FileError> {
    let Some(metadata) = dir.read_wal().map(|log| log.metadata) else { return Ok(()) };
    let told = peers.iter().filter_map(Peer::member).filter(|cluster| cluster.history.cluster.0 == metadata.cluster_id);
    let Some(History { cluster, directories, forced_out, last_force, .. }) =
        History::agreed(told.map(|cluster| &cluster.history))
    else {
        return Ok(());
    };
    if !forced_out.is_empty() {
        dir.write(Marker::ForcedOut, serde_json::to_vec(&forced_out).expect("ids are always JSON"))?;
    }
    save_history(dir, metadata.data_dir, &History { directories, last_force, ..History::new(cluster) })
}

/// Records that the others are dropped without their consent. They may have writes that this member lacks.
pub(crate) fn record_forced_out(dir: &MemberDir, members: &Members, own: MemberId) -> Result<(), FileError> {
    let mut ids = forced_out(dir, members);
    ids.extend(members.list().iter().map(|member| member.id).filter(|id| *id != own));
    ids.sort();
    ids.dedup();
    dir.write(Marker::ForcedOut, serde_json::to_vec(&ids).expect("ids are always JSON"))
}

/// If the record can't be read, any removed member may be in it. So none gives up its place by itself.
fn forced_out(dir: &MemberDir, members: &Members) -> Vec<MemberId> {
    let read = || anyhow::Ok(dir.read(Marker::ForcedOut)?.map_or(Ok(Vec::new()), |json| serde_json::from_str(&json))?);
    read().unwrap_or_else(|error| {
        warn!(
            "removed members will not join again by themselves: delete this file once none has data that you need",
            file = dir.marker_path(Marker::ForcedOut),
            error = error.to_string()
        );
        members.removed()
    })
}

fn saved_history(dir: &MemberDir) -> Option<SavedHistory> {
    serde_json::from_str(&hint(dir, Marker::History))
        .ok()
        .filter(|saved: &SavedHistory| saved.crc32c == checksum(&saved.history))
}

fn checksum(history: &History) -> u32 {
    let ids = history.directories.iter().flat_map(|directory| [directory.member.0, directory.random]);
    ids.chain([history.cluster.0]).fold(0, |crc, id| crc32c::crc32c_append(crc, &id.to_le_bytes()))
}

/// These markers are only hints, so what can't be read is left out.
fn hint(dir: &MemberDir, marker: Marker) -> String {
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
        dir.write(Marker::History, hint(&dir, Marker::History).replace("555", "554")).unwrap();
        assert_eq!((known(9), last_history(&dir)), (0, None));
    }
}
