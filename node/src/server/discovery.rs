//! Discovers the members of a new cluster when `--initial-cluster` does not list them.
//!
//! ```text
//! <data-dir>/member/discovered    the discovered members: NAME=URL,...
//! ```
//!
//! Discovery runs once. Later starts read the file.

mod dns;
mod registry;

use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::Path;

use anyhow::Context as _;
use kuorum_base::{info, warn};
use kuorum_config::{self as config, Config, Discovery};

use super::data_dir::{has_wal, identity_from_flags};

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
pub(super) fn with_members(config: &Config, member_dir: &Path) -> anyhow::Result<Config> {
    let mut config = config.clone();
    let Some(discovery) = &config.cluster.discovery else { return Ok(config) };
    let path = member_dir.join(FILE);
    let members = match fs::read_to_string(&path) {
        Ok(members) => members,
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let wal_dir = match &config.predecessor {
                Some(etcd) => etcd.wal_dir.clone(),
                None => config.member.wal_dir(),
            };
            if has_wal(&wal_dir).with_context(|| wal_dir.display().to_string())? {
                warn!("discovery is ignored since the member has a WAL", "wal-dir" = wal_dir.display().to_string());
                return Ok(config);
            }
            let members = find(&config, discovery)?;
            write(member_dir, &members).with_context(|| path.display().to_string())?;
            members
        }
        Err(error) => return Err(error).with_context(|| path.display().to_string()),
    };
    config.cluster.initial = config::discovered_cluster(&config, &members).map_err(anyhow::Error::msg)?;
    Ok(config)
}

fn find(config: &Config, discovery: &Discovery) -> anyhow::Result<String> {
    let own = &config.cluster.advertise_peer_urls;
    let members = match discovery {
        Discovery::Dns(dns) => dns::members(dns, &config.member.name, own)?,
        Discovery::Registry(registry) => {
            let own: Vec<String> = own.iter().map(|url| format!("{}={url}", config.member.name)).collect();
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
            runtime.block_on(registry::join(registry, identity_from_flags(config).member_id, &own.join(",")))?
        }
    };
    info!("discovery found the members of the cluster", "initial-cluster" = members);
    Ok(members)
}

fn write(member_dir: &Path, members: &str) -> std::io::Result<()> {
    let mut file = File::create(member_dir.join(TEMPORARY))?;
    file.write_all(members.as_bytes())?;
    file.sync_all()?;
    fs::rename(member_dir.join(TEMPORARY), member_dir.join(FILE))?;
    File::open(member_dir)?.sync_all()
}
