//! Discovers the members of a new cluster when `--initial-cluster` does not list them.
//!
//! ```text
//! <data-dir>/member/discovered    the discovered members: NAME=URL,...
//! ```
//!
//! Discovery runs once. Later starts read the file.

mod dns;
mod registry;

use anyhow::Result;
use kuorum_base::{info, warn};
use kuorum_config::{self as config, Config, Discovery};
use kuorum_member::flags::identity_from_flags;

use crate::dir::{Marker, MemberDir, has_wal};
use crate::peers::http::new_runtime;

/// Completes the configuration with the discovered members.
///
/// # Errors
/// A sentence that says which service was queried, and what is missing there.
pub(crate) fn with_members(config: &Config) -> Result<Config> {
    let mut config = config.clone();
    let Some(discovery) = &config.cluster.discovery else { return Ok(config) };
    let dir = MemberDir::of(&config);
    let wal_dir = config.predecessor.as_ref().map_or(dir.wal_dir(), |etcd| &etcd.wal_dir);
    let members = match dir.read(Marker::Discovered)? {
        Some(members) => members,
        None => {
            if has_wal(wal_dir)? {
                warn!("discovery is ignored since the member has a WAL", "wal-dir" = wal_dir.display().to_string());
                return Ok(config);
            }
            let members = find(&config, discovery)?;
            dir.write(Marker::Discovered, &members)?;
            members
        }
    };
    match config::discovered_cluster(&config, &members) {
        Ok(initial) => config.cluster.initial = initial,
        // The member may have been renamed since.
        Err(unfit) if has_wal(wal_dir)? => config.cluster.unfit = Some(unfit.to_string()),
        Err(unfit) => return Err(unfit),
    }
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
