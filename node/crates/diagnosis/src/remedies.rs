//! The parts of advice that several problems share, with this cluster's endpoints, IDs and revision in the commands.
//!
//! A command in backticks runs exactly as it is printed.

use kuorum_base::command::{Command, PluginAction};
use kuorum_base::size::mebibytes;
use kuorum_plugin_host::PolicyKind;
use kuorum_proto::kuorum::v1::{ClusterStatusResponse, MemberReport, MemberStatus, PluginMode, PolicyStatus};

use crate::quorum::{member_serves_reads, voters};
use crate::state_json::state_of;

/// Follows advice to add flags. A member with `--config-file` ignores all other flags.
pub(crate) const IN_FILE: &str = " (with --config-file, put them into that file)";
/// Follows a sentence about lost writes.
pub(crate) const NOT_IN_BACKUPS: &str = " (the backups have none of those writes)";

pub(crate) const MIB: u64 = 1 << 20;
/// The share of the quota from which a store counts as nearly full.
pub(crate) const QUOTA_PERCENT_MAX: u64 = 80;
/// A volume needs this many times the quota.
const DISK_PER_QUOTA: u64 = 3;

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

    fn reachable_voters(&self) -> impl Iterator<Item = &MemberStatus> {
        voters(self.status).filter(|voter| voter.is_reachable)
    }

    fn reports(&self) -> impl Iterator<Item = &MemberReport> {
        self.status.members.iter().filter_map(|member| member.report.as_ref())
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

    /// Returns the report of the member that has used the most of its quota, or `None` if no member has reported.
    pub(crate) fn fullest_report(&self) -> Option<&MemberReport> {
        self.reports().max_by_key(|report| (quota_percent(report, report.db_bytes), report.db_bytes))
    }

    /// Says how much of a store is live keys, garbage and history, and what compacts the history.
    pub(crate) fn describe_store_usage(&self, report: &MemberReport) -> String {
        let Some(history_bytes) = report.history_bytes else {
            return "the member's older build does not report the size of its history".to_owned();
        };

        let total = mebibytes(report.db_bytes);
        let live = mebibytes(report.in_use_bytes.saturating_sub(history_bytes));
        let garbage = mebibytes(report.db_bytes.saturating_sub(report.in_use_bytes));
        let history = mebibytes(history_bytes);
        let compaction = self.describe_compaction(report);
        format!("of {total}, {live} are live keys, {garbage} are garbage and {history} are history; {compaction}")
    }

    /// Says what compacts a member's history: a plugin, auto compaction, a client, or nothing.
    fn describe_compaction(&self, report: &MemberReport) -> String {
        let retention = &report.auto_compaction;

        if let Some(plugin) = self.compaction_plugin() {
            let mut text = format!("the plugin {} decides when the history is compacted", plugin.name);
            if !retention.is_empty() {
                text += &format!(", but near the quota auto compaction keeps {retention}");
            }
            return text;
        }

        if retention.is_empty() {
            return match report.compacted_revision {
                0 => "nothing has ever compacted it: set --auto-compaction-retention".to_owned(),
                revision => format!("auto compaction is off; a client last compacted it to revision {revision}"),
            };
        }

        if !report.history_held_for.is_empty() {
            let accept = Command::Plugin { action: PluginAction::AcceptLoss, name: &report.history_held_for };
            return format!("the history is held for a plugin that is no longer enforced, until you run `{accept}`");
        }
        format!("auto compaction keeps {retention}")
    }

    /// Says how to free the space of the history. If a plugin keeps it, a compaction by hand only lasts until the store
    /// is full again, so the plugin's retention comes first.
    pub(crate) fn history_advice(&self, report: &MemberReport) -> String {
        let compact = self.compact_advice(report);
        let Some(PolicyStatus { name, .. }) = self.compaction_plugin() else { return compact };

        let file = &format!("{name}.json");
        let export = self.command(Command::PluginExport { plugin: name, config_out: Some(file) });
        let configure = self.command(Command::PluginConfigure { name, config: file });
        format!(
            "give the plugin {name} a shorter retention, or the history grows back: run {export}, set the retention \
             in {file}, and run {configure}; to free the space at once, {compact}"
        )
    }

    /// Returns the enforced plugin that decides when the history is compacted.
    fn compaction_plugin(&self) -> Option<&PolicyStatus> {
        enforced_policies(self.status).find(|policy| has_kind(policy, PolicyKind::Compaction))
    }

    /// Advises to compact all history and to defragment. Leaves out a compaction that would fail as already done.
    fn compact_advice(&self, report: &MemberReport) -> String {
        let defragment = self.defragment_command();
        if report.compacted_revision >= report.revision {
            return format!("run {defragment}");
        }

        let compact = self.command(Command::Compact { revision: report.revision });
        format!("run {compact}, which drops all older revisions, and {defragment}")
    }

    fn defragment_command(&self) -> String {
        self.command_at(self.reachable_voters(), Command::Defragment)
    }

    /// Advises the mildest way to get the fullest store well below its quota: defragment, compact, or delete keys.
    /// Returns `None` if that store is there already, or if no member has reported.
    pub(crate) fn free_quota_advice(&self) -> Option<String> {
        let report = self.fullest_report()?;
        let fits = |bytes| quota_percent(report, bytes) < QUOTA_PERCENT_MAX;
        if fits(report.db_bytes) {
            return None;
        }
        if fits(report.in_use_bytes) {
            return Some(format!("run {}", self.defragment_command()));
        }

        // An older build does not report its history. Then all data may be history.
        let history_bytes = report.history_bytes.unwrap_or(report.in_use_bytes);
        if fits(report.in_use_bytes.saturating_sub(history_bytes)) {
            return Some(self.history_advice(report));
        }

        let top = self.command(Command::Top);
        let doubled_bytes = 2 * report.quota_bytes.max(report.db_bytes);
        if self.reports().all(|other| has_disk_for_quota(other, doubled_bytes)) {
            let raise = self.command(Command::QuotaSetMib { mebibytes: doubled_bytes.div_ceil(MIB) });
            return Some(format!(
                "see with {top} which keys are large, and delete some, or raise the quota with {raise}"
            ));
        }
        Some(format!(
            "the disks are too small for a larger quota, so delete keys that {top} shows, and ask for the status again"
        ))
    }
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

/// Returns true if a member's volume is large enough for a quota of this size.
fn has_disk_for_quota(report: &MemberReport, quota_bytes: u64) -> bool {
    let usable_bytes = report.disk_free_bytes.saturating_add(report.db_bytes);
    usable_bytes / DISK_PER_QUOTA >= quota_bytes
}

/// Returns `bytes` in percent of the member's quota, or 0 if it has no quota.
pub(crate) fn quota_percent(report: &MemberReport, bytes: u64) -> u64 {
    bytes.saturating_mul(100).checked_div(report.quota_bytes).unwrap_or(0)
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
