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

/// Returns the configuration with the discovered members as its initial cluster. Without a discovery flag, returns it
/// unchanged.
///
/// # Errors
/// A sentence that says which service was queried, and what is missing there.
pub(crate) fn with_members(config: &Config) -> Result<Config> {
    let mut config = config.clone();
    let Some(discovery) = &config.cluster.discovery else { return Ok(config) };
    let dir = MemberDir::of(&config);
    let wal_dir = match &config.predecessor {
        Some(etcd) => &etcd.wal_dir,
        None => dir.wal_dir(),
    };

    let members = match dir.read(Marker::Discovered)? {
        Some(members) => members,
        None => {
            if has_wal(wal_dir)? {
                warn!("discovery is ignored since the member has a WAL", "wal-dir" = wal_dir.display().to_string());
                return Ok(config);
            }
            let members = discover(&config, discovery)?;
            dir.write(Marker::Discovered, &members)?;
            members
        }
    };

    match config::discovered_cluster(&config, &members) {
        Ok(initial) => config.cluster.initial = initial,
        // A member with data can start all the same. It may have been renamed since the discovery.
        Err(error) if has_wal(wal_dir)? => config.cluster.unfit = Some(error.to_string()),
        Err(error) => return Err(error),
    }
    Ok(config)
}

/// Queries DNS or the discovery service, and returns the members in the format of `--initial-cluster`.
fn discover(config: &Config, discovery: &Discovery) -> Result<String> {
    let name = &config.member.name;
    let own_urls = &config.cluster.advertise_peer_urls;
    let members = match discovery {
        Discovery::Dns(dns) => dns::members(dns, name, own_urls)?,
        Discovery::Registry(registry) => {
            let own_entries: Vec<String> = own_urls.iter().map(|url| format!("{name}={url}")).collect();
            let member_id = identity_from_flags(config).member_id;
            new_runtime()?.block_on(registry::join(registry, member_id, &own_entries.join(",")))?
        }
    };

    info!("discovery found the members of the cluster", "initial-cluster" = members);
    Ok(members)
}
