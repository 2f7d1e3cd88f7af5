//! Remembers the other members outside the store and the WAL, so that a rebuild finds them when those are corrupt.
//!
//! ```text
//! member/peers         the cluster id in hex, and then their peer URLs, one per line
//! member/forced-out    the ids of those that --force-new-cluster has dropped here
//! ```
//!
//! `--initial-cluster` often names only the member itself: on the first node of a grown cluster, and on all after `kubeadm upgrade`.

use std::fs;
use std::path::Path;

use kuorum_base::warn;
use kuorum_config::{Config, Url};
use kuorum_state::cluster::{ClusterId, MemberId, Members};

use super::{replace_file, second_cluster};

const FILE: &str = "peers";
const FORCED_OUT: &str = "forced-out";
const TEMPORARY: &str = "peers.tmp";

/// Whether a directory entry belongs to this module.
pub(super) fn is_known(name: &str) -> bool {
    [FILE, FORCED_OUT, TEMPORARY].contains(&name)
}

pub(super) fn record(member_dir: &Path, members: &Members, (cluster, own): (ClusterId, MemberId)) {
    let others = members.list().into_iter().filter(|member| member.id != own);
    let text: String = others.flat_map(|member| member.peer_urls).map(|url| url + "\n").collect();
    let text = if text.is_empty() { text } else { format!("{cluster}\n{text}") };
    // A new member applies the lists from before its time too.
    if members.get(own).is_some()
        && text != read(member_dir)
        && let Err(error) = replace_file(member_dir, FILE, TEMPORARY, text.as_bytes())
    {
        warn!(
            "the peer URLs can't be saved; for a rebuild, name the other members in --initial-cluster",
            path = member_dir.join(FILE),
            error = error.to_string()
        );
    }
}

/// The peer URLs of the other members: those of `--initial-cluster`, and the remembered ones.
pub(super) fn urls(config: &Config) -> Vec<Url> {
    let (saved, called) = (read(&config.member.data_dir.join("member")), second_cluster::real_peer_urls(config));
    let remembered = saved.lines().chain(called.split(',')).filter_map(|text| Url::parse(text).ok());
    let mut urls = Vec::from_iter(config.cluster.initial.values().flatten().cloned().chain(remembered));
    urls.retain(|url| !config.cluster.initial[&config.member.name].contains(url));
    urls.sort();
    urls.dedup();
    urls
}

/// The cluster that this member was in, if it had peers.
pub(super) fn cluster(config: &Config) -> Option<ClusterId> {
    u64::from_str_radix(read(&config.member.data_dir.join("member")).lines().next()?, 16).ok().map(ClusterId)
}

/// Records that the others are dropped without their consent. They may have writes that this member lacks.
pub(super) fn record_forced_out(member_dir: &Path, members: &Members, own: MemberId) -> std::io::Result<()> {
    let mut ids = forced_out(member_dir, members);
    ids.extend(members.list().iter().map(|member| member.id).filter(|id| *id != own));
    replace_file(member_dir, FORCED_OUT, TEMPORARY, &serde_json::to_vec(&ids)?)
}

/// If the record can't be read, any removed member may be in it. So none gives up its data by itself.
pub(super) fn forced_out(member_dir: &Path, members: &Members) -> Vec<MemberId> {
    let file = member_dir.join(FORCED_OUT);
    match fs::read(&file).and_then(|json| Ok(serde_json::from_slice(&json)?)) {
        Ok(ids) => ids,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        Err(error) => {
            warn!(
                "removed members will not join again by themselves: delete this file once none has data that you need",
                file = file.display().to_string(),
                error = error.to_string()
            );
            members.removed()
        }
    }
}

/// The file is only a hint, so what can't be read is left out.
fn read(member_dir: &Path) -> String {
    String::from_utf8_lossy(&fs::read(member_dir.join(FILE)).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_corrupt_record_counts_every_removed_member_as_forced_out() {
        let (dir, removed) = (tempfile::tempdir().unwrap(), vec![MemberId(7)]);
        let members = Members::with_removed(Vec::new(), removed.clone());
        assert!(forced_out(dir.path(), &members).is_empty());
        fs::write(dir.path().join(FORCED_OUT), "[7").unwrap();
        assert_eq!(forced_out(dir.path(), &members), removed);
    }
}
