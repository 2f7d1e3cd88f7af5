//! The reasons for a member to wait or to refuse its start, and their texts.
//!
//! Each has a *reason*, which says what happened, and a *remedy*, which says what to do. No remedy discards data.

use kuorum_base::command::Command;
use kuorum_base::files::pinned;
use kuorum_member::member_state::WaitReport;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};

use super::situation::{FoundBackups, Shortage};

const REBUILD: &str = "`kuorum member rebuild` with the member's usual flags";

/// A member's directories, as its flags name them.
#[derive(Default)]
pub struct DirNames {
    pub data_dir: String,
    /// `None` for the default place.
    pub wal_dir: Option<String>,
    /// The record of an earlier `--force-new-cluster`.
    pub force_flag_file: String,
}

/// Why a member does not start, or why its membership is disputed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WaitReason {
    /// No cluster runs, and not all initial members say that they have no data. `answers` is empty if they only need
    /// another poll. `caller` is the address of a running member that has dialled this one.
    InitialMembers {
        answers: String,
        caller: Option<String>,
    },
    /// No leader has added this member.
    NoLeader {
        answers: String,
    },
    /// No member has data, but the cluster that the flags would bootstrap has backups.
    OwnBackups(FoundBackups),
    /// The restore in the flags was done before, and the restored cluster has newer backups.
    StaleRestore(FoundBackups),
    /// `--backup-to` has later writes than `--restore-from`. `revision` is the newest revision of that source, or
    /// `None` if the source is a snapshot.
    OlderSource {
        found: FoundBackups,
        revision: Option<i64>,
    },
    /// This member has no data, and the cluster of the member at this URL lists it.
    ListedElsewhere {
        url: String,
        others: ClusterId,
        local: ClusterId,
    },
    /// This member is to restore, and the member at this URL runs in a former cluster, which has no quorum.
    FormerMemberRuns {
        url: String,
    },
    /// The initial member at this URL is in another cluster, which does not have this member.
    OtherInitialMembers {
        url: String,
        others: ClusterId,
        local: ClusterId,
    },
    /// The data is of a member at other peer URLs, and the cluster at this URL counts on this machine.
    ForeignVolume {
        url: String,
        cluster: ClusterId,
    },
    /// The backup target can't be read, so a bootstrap might hide this cluster's backups.
    UnreadableBackups {
        reason: String,
    },
    /// The members at these URLs are of different clusters, and this one can't know which to join.
    TwoClusters {
        urls: [String; 2],
    },
    /// The data of the member at this URL comes from another bootstrap or restore.
    OtherHistory {
        url: String,
        cluster: ClusterId,
        revision: Option<i64>,
    },
    /// A forced start has dropped this member from the cluster at this URL. This member is still in Raft.
    ForcedOut {
        url: String,
    },
    /// A forced start has dropped this member, and it stays out of Raft.
    Dropped,
    /// The member at this URL has other committed entries.
    Fork {
        url: String,
    },
    /// The members that `--force-new-cluster` has dropped here serve too.
    DroppedQuorum {
        url: String,
    },
    /// Another cluster serves, and has a member at the peer URLs of this one.
    RivalQuorum {
        url: String,
        cluster: ClusterId,
    },
    /// The disk has no space for the cluster's data beside the data that a rebuild sets aside.
    NoDiskSpace {
        finding: String,
        shortage: Shortage,
    },
    /// The disk returns a read error, which may be temporary.
    Unreadable {
        finding: String,
    },
    /// The data is corrupt, and the flags allow no rebuild.
    Corrupt {
        finding: String,
    },
    /// The data can't be used, and no other member is known that could replace it.
    CorruptAlone {
        finding: String,
    },
    Removed(MemberId),
    /// This member has bootstrapped a second cluster after it had lost its data.
    SecondCluster {
        finding: String,
    },
    RestoreInterrupted,
    /// A forced start was interrupted. The flag is missing now, or it is refused since the member at this URL runs.
    ForceInterrupted {
        running_url: Option<String>,
    },
    /// A forced start was interrupted, its record is corrupt, and the flags of the retry ask for no revision bump.
    ForceRecordCorrupt,
    /// This member has no data, but has run before under the id that its flags imply.
    AlreadyBootstrapped(MemberId),
    /// The cluster that the flags would bootstrap already runs, and does not have this member.
    NotListed(MemberIdentity),
    /// The other initial members began with other data, so their cluster id differs.
    OtherData {
        others: ClusterId,
        local: ClusterId,
    },
    /// The flags ask to join a cluster, and name no other member.
    NothingToJoin,
    /// `--force-new-cluster` finds no data.
    NothingToForce,
    /// `--force-new-cluster` is refused, since the member at this URL has a quorum.
    QuorumServes {
        url: String,
    },
    /// The voter at this URL dials this member, and answers no poll.
    VoterCalls {
        url: String,
    },
    /// A forced start looks for a quorum of the others.
    ProbingQuorum {
        seconds: u64,
    },
    /// `--force-new-cluster` was refused at an earlier start.
    ForceWasRefused,
    /// The member has ignored a `--force-new-cluster` that had acted before, and finds no quorum.
    ForceIgnored,
    /// The cluster has failed over from this member to the one at this URL.
    FormerVoter {
        url: String,
    },
}

impl WaitReason {
    /// Returns the message of the log line, whose fields have the reason and the remedy.
    pub fn headline(&self) -> &'static str {
        match self {
            Self::InitialMembers { .. } => "auto-join: waiting for a running member, or for all initial members",
            Self::NoLeader { .. } => "auto-join: waiting for a leader with a quorum to add this member",
            Self::OtherHistory { .. }
            | Self::ForcedOut { .. }
            | Self::Fork { .. }
            | Self::DroppedQuorum { .. }
            | Self::RivalQuorum { .. } => "this member's data differs from that of its peers",
            Self::ForceIgnored => "the member has no quorum, and has ignored --force-new-cluster",
            _ => "the member waits",
        }
    }

    /// Returns the reason and the remedy, in the form in which the member reports them to `kuorum status`.
    pub fn wait_report(&self, names: &DirNames) -> WaitReport {
        let is_split_brain = matches!(self, Self::Fork { .. } | Self::DroppedQuorum { .. } | Self::RivalQuorum { .. });
        WaitReport {
            reason: pinned::with_names(&self.reason(names)).into_owned(),
            remedy: self.remedy(names),
            is_split_brain,
            is_dropped: *self == Self::Dropped,
        }
    }

    /// Returns this wait reason without the location of the backups, for callers that have not logged in. A member
    /// without data can't know whether its cluster has authentication, so only its log says where the backups are.
    pub(crate) fn without_backup_target(&self) -> Self {
        let mut public = self.clone();
        if let Self::OwnBackups(found) | Self::StaleRestore(found) | Self::OlderSource { found, .. } = &mut public {
            found.place = "its backup target".to_owned();
        }
        if let Self::UnreadableBackups { reason } = &mut public {
            *reason = "the backup target can't be read; this member's log says why".to_owned();
        }
        public
    }

    /// Returns the reason and the remedy in one line.
    pub fn text(&self, names: &DirNames) -> String {
        let WaitReport { reason, remedy, .. } = self.wait_report(names);
        format!("{reason}; {remedy}")
    }

    /// Returns the text that says what happened.
    #[expect(clippy::too_many_lines, reason = "a table with one text for each variant")]
    fn reason(&self, names: &DirNames) -> String {
        let dir = &names.data_dir;

        match self {
            Self::InitialMembers { answers, caller } => initial_members_reason(answers, caller.as_deref()),
            Self::NoLeader { answers } => format!("no leader with a quorum has added this member yet: {answers}"),
            Self::OwnBackups(FoundBackups { place, newest }) => {
                format!("no member has data, but this cluster has backups: {place} has {newest}")
            }
            Self::StaleRestore(FoundBackups { place, newest }) => format!(
                "{dir} has no data, and --restore-from would bring back an old state. This restore was already done, \
                 and the cluster has newer backups: {place} has {newest}"
            ),
            Self::OlderSource { found: FoundBackups { place, newest }, .. } => format!(
                "nothing was restored, because --backup-to has later writes than --restore-from: {place} has {newest}"
            ),
            Self::ListedElsewhere { url, others, .. } => format!(
                "{dir} has no data, but the member at {url} lists this member in cluster {others}. A bootstrap here \
                 would make a second cluster"
            ),
            Self::FormerMemberRuns { url } => {
                format!("nothing is restored yet, because the old member at {url} still runs, and has no quorum")
            }
            Self::OtherInitialMembers { url, others, .. } => format!(
                "--initial-cluster names the member at {url}, but that member is in cluster {others}, which does not \
                 include this member"
            ),
            Self::ForeignVolume { url, cluster } => format!(
                "the wrong volume may be attached: {dir} has the data of a member at other peer URLs. The member at \
                 {url} counts on this machine for cluster {cluster}, which is of another history. The data is kept"
            ),
            Self::UnreadableBackups { reason } => {
                format!("this member has no data, and can't check whether its cluster has backups: {reason}")
            }
            Self::TwoClusters { urls: [one, other] } => {
                format!("the members at {one} and {other} are in different clusters, so this member joins neither")
            }
            Self::OtherHistory { url, cluster, revision } => format!(
                "the member at {url} is of another history than the data in {dir}: its cluster {cluster}{} comes from \
                 another bootstrap or restore. The data of both is kept",
                revision.map_or_else(String::new, |revision| format!(", at revision {revision},"))
            ),
            Self::ForcedOut { url } => format!(
                "this member has been permanently removed from the cluster of {url} by --force-new-cluster. The data \
                 in {dir} is kept, and may have writes that are missing in that cluster"
            ),
            Self::Dropped => format!(
                "this member has been permanently removed from its cluster by --force-new-cluster on another member, \
                 so it stays out of Raft. The data in {dir} is kept, and may have writes that are missing in that \
                 cluster"
            ),
            Self::Fork { url } => format!(
                "{dir} has other committed Raft entries than the member at {url}, as after a rollback of disks or \
                 virtual machines. The data is kept, since either side may have the only copy of acknowledged writes"
            ),
            Self::DroppedQuorum { url } => format!(
                "the members that --force-new-cluster dropped still have a quorum, as the member at {url} reports. \
                 This is a split brain: both sides take writes"
            ),
            Self::RivalQuorum { url, cluster } => format!(
                "another cluster, {cluster}, also has a quorum and lists this member's peer URL, as its member at \
                 {url} reports. This is a split brain: both sides take writes"
            ),
            Self::NoDiskSpace { finding, shortage: Shortage { dir, needed_bytes, free_bytes } } => format!(
                "{finding}; there is not enough disk space for a rebuild, which keeps the old data: it needs {} MiB \
                 in {dir}, and {} MiB are free",
                needed_bytes.div_ceil(1 << 20),
                free_bytes >> 20
            ),
            Self::Unreadable { finding } | Self::Corrupt { finding } | Self::CorruptAlone { finding } => {
                finding.clone()
            }
            // Start scripts match on etcd's wording.
            Self::Removed(member) => {
                format!("{dir}: the member has been permanently removed from the cluster, where it was member {member}")
            }
            Self::SecondCluster { finding } => format!("{dir}: {finding}"),
            Self::ForceInterrupted { running_url: None } => {
                format!("{dir}: a start with --force-new-cluster was interrupted. The data is kept")
            }
            Self::ForceInterrupted { running_url: Some(url) } => format!(
                "{dir}: a start with --force-new-cluster was interrupted, and the flag is refused now: the member at \
                 {url} is running, and may have writes that are missing here. The data is kept"
            ),
            Self::ForceRecordCorrupt => format!(
                "{dir}: a start with --force-new-cluster was interrupted, and its record is corrupt, so it is not \
                 known whether that start was to raise the revision. The data is kept"
            ),
            Self::RestoreInterrupted => format!("{dir}: a restore into this directory was interrupted"),
            Self::AlreadyBootstrapped(member) => {
                format!("member {member} has already been bootstrapped, and its data directory {dir} is gone or empty")
            }
            Self::NotListed(MemberIdentity { cluster_id, member_id }) => format!(
                "cluster {cluster_id} is already running, and its member list does not have this member ({member_id})"
            ),
            Self::OtherData { others, local } => format!(
                "the other members of --initial-cluster began with other data: they are in cluster {others}, and this \
                 member would be in cluster {local}"
            ),
            Self::NothingToJoin => {
                "this member has no data, and must join a running cluster: it has --initial-cluster-state=existing, \
                 or it has --standby"
                    .to_owned()
            }
            Self::NothingToForce => format!("--force-new-cluster: {dir} has no data to go on with"),
            Self::QuorumServes { url } => format!(
                "--force-new-cluster is refused: the cluster has a quorum, as its member at {url} reports, and may \
                 have writes that are missing here. Nothing was changed"
            ),
            Self::VoterCalls { url } => format!(
                "--force-new-cluster is refused: the voter at {url} does not answer, but still connects to this \
                 member. So that voter is running, and may have a quorum. Nothing was changed"
            ),
            Self::ProbingQuorum { seconds } => {
                format!("--force-new-cluster first checks for {seconds} s that the other members have no quorum")
            }
            Self::ForceWasRefused => {
                "--force-new-cluster was refused at an earlier start, since other members were running, and stays \
                 refused. Nothing was changed"
                    .to_owned()
            }
            Self::ForceIgnored => {
                "--force-new-cluster was applied at an earlier start, so this start has dropped no member".to_owned()
            }
            Self::FormerVoter { url } => format!(
                "the cluster has failed over to its standby at {url}. This member was a voter before, and no former \
                 voter joins by itself"
            ),
        }
    }

    /// Returns the text that says what the operator should do.
    #[expect(clippy::too_many_lines, reason = "a table with one text for each variant")]
    fn remedy(&self, names: &DirNames) -> String {
        let dir = &names.data_dir;
        let salvage = Command::Salvage { file: "./salvaged.db", data_dir: dir, wal_dir: names.wal_dir.as_deref() };
        let allow_force = Command::RemoveFile { path: &names.force_flag_file };

        match self {
            Self::InitialMembers { caller: Some(_), .. } => {
                "add the calling member to --initial-cluster, or stop it. If it is a standby, run `kuorum status` on \
                 it for the steps, and restart this member once the standby is stopped"
                    .to_owned()
            }
            Self::InitialMembers { .. } => {
                "start the other members, and check that every volume is mounted. If a certificate is refused, \
                 replace its file, which needs no restart"
                    .to_owned()
            }
            Self::NoLeader { .. } => {
                "start the members that have data. If the quorum is lost, run `kuorum status` for the steps".to_owned()
            }
            Self::OwnBackups(_) => {
                "if the data volumes are not mounted, mount them. If they are lost, start all members with \
                 --restore-from and --notify-clients. To start an empty cluster instead, give all members a new \
                 --initial-cluster-token, or move the backups away"
                    .to_owned()
            }
            Self::StaleRestore(_) => {
                "if the data volume is not mounted, mount it. Otherwise, for the newest data, remove --restore-time, \
                 --restore-revision and any earlier --restore-cluster, and point --restore-from at those backups. To \
                 restore the old state again, give all members a new --initial-cluster-token"
                    .to_owned()
            }
            Self::OlderSource { revision, .. } => {
                let accept = match revision {
                    Some(revision) => format!("add --restore-revision={revision}"),
                    None => "give all members a new --initial-cluster-token".to_owned(),
                };
                format!(
                    "stop all members, and to restore those writes too, give --restore-from the value of \
                     --backup-to. To give them up and restore the older state, {accept}"
                )
            }
            Self::ListedElsewhere { .. } => format!(
                "if the data volume is not mounted, mount it. If it is lost, stop this member, and run {REBUILD}. If \
                 the quorum is lost too, run `kuorum status` for the steps. If this is the member's first start, give \
                 all members the same --initial-cluster, --initial-cluster-token and --restore-from. If you want a \
                 new cluster, stop the other member"
            ),
            Self::FormerMemberRuns { url } => format!(
                "to restore, stop the old member at {url}, and move its data away. This member then continues by \
                 itself. If --restore-from is only left from an earlier restore, remove it first, and run `kuorum \
                 status` for the steps"
            ),
            Self::OtherInitialMembers { .. } => {
                "stop all members, and move their restored data away. Then start them with the same \
                 --initial-cluster, which must name them all"
                    .to_owned()
            }
            Self::ForeignVolume { .. } => format!(
                "stop this member, and attach its own volume. If that volume is lost and you want to reuse this one, \
                 run {REBUILD}, which sets this data aside"
            ),
            Self::UnreadableBackups { .. } => "make the backup target readable, or configure another one".to_owned(),
            Self::TwoClusters { .. } => {
                "run `kuorum status` with the endpoints of both, and stop the wrong one".to_owned()
            }
            Self::OtherHistory { .. } => format!(
                "compare both sides with `kuorum status` on all endpoints. Then stop the members of the wrong side, \
                 and mount their correct volumes. If those are lost, run {REBUILD} for each, which sets its data \
                 aside"
            ),
            Self::ForcedOut { .. } => format!(
                "decide which side is right, and stop the members of the other side. For each of those, run \
                 {REBUILD}, which sets its data aside"
            ),
            Self::Dropped => format!(
                "to join that cluster, stop this member, run {REBUILD}, and start it again. The rebuild sets its data \
                 aside. After a failover, run `kuorum status` on the former standby for the exact steps. If this side \
                 is the right one, follow \"Undo a failover\" or \"Recover from two histories\" in the manual"
            ),
            Self::DroppedQuorum { .. } | Self::RivalQuorum { .. } => {
                "keep the data of both sides, stop the clients, and follow \"Recover from two histories\" in the \
                 manual. If you want two clusters, remove this member from the other cluster, and remove that \
                 cluster's members from --initial-cluster here"
                    .to_owned()
            }
            Self::Fork { .. } => format!(
                "save this side's data with `{salvage}`, and follow \"Recover from two histories\" in the manual. If \
                 this side is right, stop the other side, and this member then starts. Otherwise stop this member, \
                 and run {REBUILD}, which sets its data aside"
            ),
            Self::NoDiskSpace { .. } => format!(
                "enlarge the disk. Or stop the member, move {dir} and any --wal-dir to another disk, and start the \
                 member again"
            ),
            Self::Unreadable { .. } => "check the disk. The member retries the read every second".to_owned(),
            Self::Corrupt { .. } => format!(
                "to give this member the data of the others, run {REBUILD}, and start it again. The rebuild sets the \
                 corrupt data aside"
            ),
            Self::CorruptAlone { .. } => format!(
                "--initial-cluster names no other member that may have the data. If there are other members, add them \
                 to that flag. Otherwise restore a backup, or save what is intact with `{salvage}`"
            ),
            Self::NothingToJoin => {
                "--initial-cluster names no other member: add the members of the running cluster to that flag. If \
                 there are none, restore a backup"
                    .to_owned()
            }
            Self::Removed(_) => format!(
                "to run this member again, add it with `etcdctl member add`, and then run {REBUILD}, which sets its \
                 data aside"
            ),
            Self::SecondCluster { .. } => format!(
                "if you have the original data directory, put it in place of this one. Otherwise run {REBUILD}, which \
                 sets this data aside, and start this member again. If the other members have no quorum, first start \
                 one of them with --force-new-cluster. If you want a new cluster, stop the other members, and start \
                 this one once with --force-new-cluster"
            ),
            Self::ForceInterrupted { .. } => format!(
                "if the other members have a quorum, run {REBUILD}, which sets this data aside. Otherwise run \
                 `{allow_force}`, and start with --force-new-cluster again, together with any --notify-clients or \
                 --bump-revision of the interrupted start"
            ),
            Self::ForceRecordCorrupt => "start with both --force-new-cluster and --notify-clients".to_owned(),
            Self::RestoreInterrupted => "restore again, with --restore-from and --notify-clients".to_owned(),
            Self::AlreadyBootstrapped(member) => format!(
                "put the directory back, or run {REBUILD}. To do that by hand, run `{}`, add the member again with \
                 `etcdctl member add`, and start it with --initial-cluster-state=existing. To restore the whole \
                 cluster instead, first stop all old members",
                Command::MemberRemove { id: member.0 }
            ),
            Self::NotListed(_) => {
                "add this member with `etcdctl member add`, then start it with --initial-cluster-state=existing"
                    .to_owned()
            }
            Self::OtherData { .. } => {
                "start all members of a new cluster with the same --restore-from, or all without it".to_owned()
            }
            Self::NothingToForce => "set --data-dir to the directory of a member that still has its data".to_owned(),
            Self::QuorumServes { .. } | Self::VoterCalls { .. } | Self::ForceWasRefused => format!(
                "start this member without --force-new-cluster. To force it anyway, make sure that the other members \
                 are stopped or lost, run `{allow_force}`, and start it with the flag again"
            ),
            Self::ForceIgnored => format!(
                "start the other members. If they are lost, stop this member, run `{allow_force}`, and start it with \
                 --force-new-cluster again"
            ),
            Self::ProbingQuorum { .. } => "wait: the start continues by itself".to_owned(),
            Self::FormerVoter { .. } => format!(
                "once this site is reliable again, stop this member, run {REBUILD}, and start it. For the exact \
                 steps, run `kuorum status` on the former standby"
            ),
        }
    }
}

/// Returns the reason of [`WaitReason::InitialMembers`]: the running member that has dialled this one, if any, and then
/// the `answers` of the peers that do not wait.
fn initial_members_reason(answers: &str, caller: Option<&str>) -> String {
    let mut reasons = Vec::new();
    if let Some(address) = caller {
        reasons.push(format!("a member of an existing cluster is calling from {address}"));
    }
    if !answers.is_empty() {
        reasons.push(answers.to_owned());
    }

    if reasons.is_empty() {
        return "no initial member has data".to_owned();
    }
    reasons.join("; ")
}
