//! The parts of advice that several problems share, with this cluster's endpoints, IDs and revision in the commands.
//!
//! A command in backticks runs exactly as it is printed.

use kuorum_base::command::Command;
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberStatus, PluginMode, PolicyStatus};

use crate::quorum::{member_serves_reads, voters};
use crate::state_json::state_of;

/// Follows advice to add flags. A member with `--config-file` ignores all other flags.
pub(crate) const IN_FILE: &str = " (with --config-file, put them into that file)";
/// Follows a sentence about lost writes.
pub(crate) const NOT_IN_BACKUPS: &str = " (the backups have none of those writes)";

pub(crate) const MIB: u64 = 1 << 20;

/// The facts about one cluster from which advice is worded.
pub(crate) struct Remedies<'a> {
    pub(crate) status: &'a ClusterStatusResponse,
    /// The URL at which the operator reaches the serving member. May be empty.
    pub(crate) endpoint: &'a str,
    /// Most commands work only while writes commit.
    pub(crate) commits_writes: bool,
}

impl Remedies<'_> {
    /// Returns a command in backticks, with the client URLs of these members as its endpoints.
    pub(crate) fn command_at<'m>(
        &self,
        members: impl IntoIterator<Item = &'m MemberStatus>,
        command: Command<'_>,
    ) -> String {
        let mut urls = Vec::new();
        for member in members {
            if member.id == self.status.member_id && !self.endpoint.is_empty() {
                urls.push(self.endpoint);
            } else if let Some(url) = member.client_urls.first() {
                urls.push(url);
            }
            // A member that has never served has published no URL, and is left out.
        }
        format!("`{}`", command.at(&urls))
    }

    /// Returns a command for the whole cluster, in backticks. Its endpoint is one reachable voter: if possible one that
    /// serves reads, and of those the serving member.
    pub(crate) fn command(&self, command: Command<'_>) -> String {
        let serving_id = self.status.member_id;
        let best = self.reachable_voters().max_by_key(|voter| (member_serves_reads(voter), voter.id == serving_id));
        self.command_at(best, command)
    }

    /// Returns the advice if writes commit. Otherwise it can't be followed, and the quorum comes first.
    pub(crate) fn if_writes_commit(&self, advice: String) -> String {
        if self.commits_writes {
            return advice;
        }
        "first get the cluster to commit writes again, then ask for the status again to see the remedy".to_owned()
    }

    /// Points to `kuorum upgrade status`.
    pub(crate) fn next_upgrade_step(&self) -> String {
        format!("{} shows the next step", self.command(Command::UpgradeStatus))
    }

    pub(crate) fn reachable_voters(&self) -> impl Iterator<Item = &MemberStatus> {
        voters(self.status).filter(|voter| voter.is_reachable)
    }

    /// Says how to rebuild a member from its peers. Returns `None` if the member's flags are unknown, or if the other
    /// voters can't commit the change without this member.
    pub(crate) fn rebuild_advice(&self, member: &MemberStatus) -> Option<String> {
        let mut flags = member.report.as_ref()?.rebuild_flags.clone();
        let other_count = self.reachable_voters().filter(|other| other.id != member.id).count();
        let others_have_quorum = other_count > voters(self.status).count() / 2;
        if !self.commits_writes || flags.is_empty() || !others_have_quorum {
            return None;
        }

        let mut peers = Vec::new();
        for peer in &self.status.members {
            peers.extend(initial_cluster_entries(&peer.name, &peer.peer_urls));
        }
        flags.push(format!("--initial-cluster={}", peers.join(",")));

        // Only the builds that report their state set data aside.
        let precaution = if member.state_json.is_empty() {
            "copy its data directory, which may have the only copy of some writes"
        } else {
            "delete nothing, since a rebuild sets its data aside"
        };
        let rebuild = Command::MemberRebuild { flags: &flags };
        Some(format!(
            "unless --auto-join rebuilds the member: stop it, {precaution}, run `{rebuild}` on its machine, and start \
             it"
        ))
    }

    /// Returns the command that replaces a lost voter, or removes a lost learner.
    pub(crate) fn replace_command(&self, member: &MemberStatus) -> String {
        if member.is_learner {
            return self.command(Command::MemberRemove { id: member.id });
        }
        let peer_url = member.peer_urls.first().map_or("", String::as_str);
        self.command(Command::MemberReplace { old: member.id, name: &member.name, peer_url })
    }
}

/// Returns the words that extend the advice to check the network between members. A refused certificate looks like a
/// broken network. Returns an empty text if no peer URL uses TLS.
pub(crate) fn and_peer_certificates(status: &ClusterStatusResponse) -> &'static str {
    let mut urls = status.members.iter().flat_map(|member| &member.peer_urls);
    if urls.any(|url| url.starts_with("https://")) { ", and the logs for a refused peer certificate" } else { "" }
}

/// Advises to measure the disk that holds a member's WAL, with the command if the member has reported the directory.
pub(crate) fn check_disk_advice(member: &MemberStatus) -> String {
    let Some(dir) = flag_value(member, "--wal-dir=").or_else(|| flag_value(member, "--data-dir=")) else {
        return "check its disk".to_owned();
    };

    let check = Command::CheckDisk { dir };
    match state_of(member).and_then(|state| state.pod) {
        Some(pod) => format!("run `{}`", pod.named(&member.name).exec(check)),
        None => format!("run `{check}` on its machine"),
    }
}

/// Returns the value of the reported flag that begins with `prefix`, such as `--data-dir=`.
fn flag_value<'a>(member: &'a MemberStatus, prefix: &str) -> Option<&'a str> {
    member.report.as_ref()?.rebuild_flags.iter().find_map(|flag| flag.strip_prefix(prefix))
}

/// Returns a member's entries for `--initial-cluster`: `NAME=URL` for each peer URL.
pub(crate) fn initial_cluster_entries(name: &str, peer_urls: &[String]) -> Vec<String> {
    peer_urls.iter().map(|url| format!("{name}={url}")).collect()
}

pub(crate) fn enforced_policies(status: &ClusterStatusResponse) -> impl Iterator<Item = &PolicyStatus> {
    status.policies.iter().filter(|policy| policy.mode() == PluginMode::Enforce)
}

pub(crate) fn has_kind(policy: &PolicyStatus, kind: PolicyKind) -> bool {
    policy.kinds.iter().any(|name| name == kind.as_str())
}
