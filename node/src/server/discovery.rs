//! Discovers the members of a new cluster when `--initial-cluster` does not list them.
//!
//! ```text
//! <data-dir>/member/discovered    the discovered members: NAME=URL,...
//! ```
//!
//! Discovery runs once. Later starts read the file.

mod dns;
mod registry;

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context as _, Result};
use kuorum_base::{info, warn};
use kuorum_config::{self as config, Config, Discovery};

use super::data_dir::{has_wal, identity_from_flags};
use super::{new_runtime, replace_file};

const FILE: &str = "discovered";
const TEMPORARY: &str = "discovered.tmp";

/// Whether a directory entry belongs to discovery.
pub(super) fn is_known(name: &str) -> bool {
    [FILE, TEMPORARY].contains(&name)
}

/// Completes the configuration with the discovered members.
///
/// # Errors
/// A sentence that says which service was queried, and what is missing there.
pub(super) fn with_members(config: &Config, member_dir: &Path) -> Result<Config> {
    let mut config = config.clone();
    let Some(discovery) = &config.cluster.discovery else { return Ok(config) };
    let path = member_dir.join(FILE);
    let members = match fs::read_to_string(&path) {
        Ok(members) => members,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let wal_dir =
                config.predecessor.as_ref().map_or_else(|| config.member.wal_dir(), |etcd| etcd.wal_dir.clone());
            if has_wal(&wal_dir).with_context(|| wal_dir.display().to_string())? {
                warn!("discovery is ignored since the member has a WAL", "wal-dir" = wal_dir.display().to_string());
                return Ok(config);
            }
            let members = find(&config, discovery)?;
            replace_file(member_dir, FILE, TEMPORARY, members.as_bytes())
                .with_context(|| path.display().to_string())?;
            members
        }
        Err(error) => return Err(error).with_context(|| path.display().to_string()),
    };
    config.cluster.initial = config::discovered_cluster(&config, &members).map_err(anyhow::Error::msg)?;
    Ok(config)
}

fn find(config: &Config, discovery: &Discovery) -> Result<String> {
    let own = &config.cluster.advertise_peer_urls;
    let members = match discovery {
        Discovery::Dns(dns) => dns::members(dns, &config.member.name, own)?,
        Discovery::Registry(registry) => {
            let own: Vec<String> = own.iter().map(|url| format!("{}={url}", config.member.name)).collect();
            new_runtime()?.block_on(registry::join(registry, identity_from_flags(config).member_id, &own.join(",")))?
        }
    };
    info!("discovery found the members of the cluster", "initial-cluster" = members);
    Ok(members)
}
