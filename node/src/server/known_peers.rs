//! Remembers the other members outside the store and the WAL, so that a rebuild finds them when those are corrupt.
//!
//! ```text
//! member/peers    their peer URLs, one per line
//! ```
//!
//! `--initial-cluster` often names only the member itself: on the first node of a grown cluster, and on all after `kubeadm upgrade`.

use std::fs;
use std::path::Path;

use kuorum_base::warn;
use kuorum_config::{Config, Url};
use kuorum_state::cluster::{MemberId, Members};

use super::{replace_file, second_cluster};

const FILE: &str = "peers";
const TEMPORARY: &str = "peers.tmp";

/// Whether a directory entry belongs to this module.
pub(super) fn is_known(name: &str) -> bool {
    [FILE, TEMPORARY].contains(&name)
}

pub(super) fn record(member_dir: &Path, members: &Members, own: MemberId) {
    let others = members.list().into_iter().filter(|member| member.id != own);
    let text: String = others.flat_map(|member| member.peer_urls).map(|url| url + "\n").collect();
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

/// The file is only a hint, so what can't be read is left out.
fn read(member_dir: &Path) -> String {
    String::from_utf8_lossy(&fs::read(member_dir.join(FILE)).unwrap_or_default()).into_owned()
}
