//! Words the numbered steps that recover from a lost quorum. [`advice::steps`] decides which steps, and in which order.
//!
//! The module `quorum_loss` defines the terms.

use kuorum_base::command::{self, Command};
use kuorum_lifecycle::advice::{self, Addition, Comparison, Step, Survivor};
use kuorum_lifecycle::peer_urls;
use kuorum_member::member_state::{BackupEnd, BackupSource, MemberState};
use kuorum_proto::kuorum::v1::MemberStatus;

use crate::remedies::{IN_FILE, Remedies, initial_cluster_entries};
use crate::state_json::state_of;
use crate::{pods, standby};

/// This flag keeps revisions from being used twice, and makes watchers list again.
const NOTIFY_FLAG: &str = "--notify-clients";
/// An older build needs these flags in place of [`NOTIFY_FLAG`].
const BUMP_FLAGS: &str = "--bump-revision=1000000000 --mark-compacted";
/// With authentication on, a member reports its target only to root, who can't log in without a quorum.
const HIDDEN_TARGET: &str = "the cluster's backup target (see --backup-to or its plugin)";
/// Stands for a peer URL that only the operator knows. It is not a valid URL, so a command that still has it fails.
const UNKNOWN_URL: &str = "PEER_URL";

/// Returns the steps that rebuild the cluster around the survivor. `states` are those of all members that answered.
pub(crate) fn describe(remedies: &Remedies<'_>, survivor: &Survivor, states: &[MemberState]) -> Vec<String> {
    let steps = advice::steps(survivor, states);
    let member = remedies.status.members.iter().find(|member| member.id == survivor.member.0);
    let recovery = Recovery { remedies, survivor, member, state: member.and_then(state_of).unwrap_or_default() };

    let Some((state, pod)) = pods::survivor_pod(survivor, states) else {
        return steps.iter().map(|step| recovery.step_text(step)).collect();
    };

    // A pod has steps of its own. Only those of a failover that concern the first site and the clients are the same.
    let mut texts = Vec::new();
    for step in &steps {
        if matches!(step, Step::Fence(_)) {
            texts.push(recovery.step_text(step));
        }
    }
    texts.extend(pods::quorum_steps(state, pod, states));
    for step in &steps {
        if matches!(step, Step::MoveClients) {
            texts.push(recovery.step_text(step));
        }
    }
    texts
}

/// The facts about one survivor from which the steps are worded.
struct Recovery<'a> {
    remedies: &'a Remedies<'a>,
    survivor: &'a Survivor,
    /// The survivor's entry in the status.
    member: Option<&'a MemberStatus>,
    /// The survivor's state.
    state: MemberState,
}

impl Recovery<'_> {
    /// Words one step as an instruction to the operator.
    fn step_text(&self, step: &Step) -> String {
        let name = &self.survivor.name;
        match step {
            Step::Fence(voters) => format!(
                "make sure that no client writes to {} any more: stop those members if you can, or else their clients; \
                 a member that keeps its data takes no writes once it reaches {name} again; start a member without \
                 data only with --initial-cluster-state=existing",
                voters.join(", ")
            ),
            Step::MoveClients => {
                let urls = self.member.map(|member| member.client_urls.join(",")).unwrap_or_default();
                format!(
                    "give the clients the endpoint {urls}; their watches end with \"compacted\", and they list again"
                )
            }
            Step::Stop(names) => format!("stop {}, and delete no member's data", names.join(", ")),
            Step::KeepCopy(paths) => self.keep_copy_text(paths),
            Step::MoveAside(paths) => self.move_aside_text(paths),
            Step::Salvage(corrupt) => format!(
                "save the corrupt data of {corrupt}, which may have later writes: see \"Salvage a damaged member\""
            ),
            Step::Force => format!(
                "start {name} once with its usual flags and `--force-new-cluster {}`{IN_FILE}",
                self.notify_flags()
            ),
            Step::Verify(backups) => self.verify_text(backups),
            Step::Restore { backups, peer_urls } => self.restore_text(backups, peer_urls),
            Step::RemoveFlags => self.remove_flags_text(),
            Step::Add(addition) => self.add_text(addition),
            Step::LeaveOut(peer_urls) => format!(
                "do not add the member at {} again as it was, since it has never started; if it is wanted, check its \
                 URL, and follow \"Add a member\" in the manual",
                peer_urls.join(",")
            ),
        }
    }

    /// Returns the flags that make clients list again, in the form that the survivor's build accepts.
    fn notify_flags(&self) -> &'static str {
        if self.state.takes_notify_clients { NOTIFY_FLAG } else { BUMP_FLAGS }
    }

    /// Words the step that copies the survivor's directories before it is forced.
    fn keep_copy_text(&self, paths: &[String]) -> String {
        let mut commands = Vec::new();
        for from in paths {
            let to = self.sibling_dir(from, "before-force");
            commands.push(Command::CopyDir { from, to: &to }.to_string());
        }
        let copy = commands.join(" && ");

        let name = &self.survivor.name;
        match &self.state.force_flag_file {
            None => format!("keep a copy of the data of {name}; on its machine: `{copy}`"),
            Some(path) => format!(
                "keep a copy of the data of {name}, and allow it a second forced start; on its machine: `{copy} && {}`",
                Command::RemoveFile { path }
            ),
        }
    }

    /// Words the step that empties the survivor's directories before a restore.
    fn move_aside_text(&self, paths: &[String]) -> String {
        let mut commands = Vec::new();
        for from in paths {
            let to = self.moved_aside_dir(from);
            commands.push(Command::MoveContent { from, to: &to }.to_string());
        }
        format!("move the data of {} aside; on its machine: `{}`", self.survivor.name, commands.join(" && "))
    }

    fn moved_aside_dir(&self, dir: &str) -> String {
        self.sibling_dir(dir, "before-restore")
    }

    /// Names a new directory beside `dir`, with this extension.
    fn sibling_dir(&self, dir: &str, extension: &str) -> String {
        let mut sibling = format!("{}.{extension}", dir.trim_end_matches('/'));

        // The directory of an earlier recovery may still be there. Then the revision makes the name unique.
        let Survivor { revision, last_index, .. } = self.survivor;
        let was_forced = self.state.data.as_ref().is_some_and(|data| !data.history.forced_out.is_empty());
        // A Raft entry adds at most one revision, so a higher revision comes from a bump or a restore.
        let was_bumped = revision.unsigned_abs() > *last_index;
        if self.state.standby.is_some() || was_forced || was_bumped {
            sibling += &format!("-{revision}");
        }
        sibling
    }

    /// Words the step that verifies the backups before the survivor's data is moved aside.
    fn verify_text(&self, backups: &BackupEnd) -> String {
        // Without the cluster, the check fails if another one shares the target.
        let cluster = backups.history;
        let verify = match &backups.source {
            BackupSource::Directory(source) => {
                format!("run `{}`", Command::BackupVerify { source, cluster: Some(cluster) })
            }
            BackupSource::Plugin(plugin) => format!(
                "run `kuorum backup verify` with --restore-cluster={cluster:x}, and with the component and the \
                 settings of {plugin}"
            ),
            BackupSource::Hidden => format!(
                "run `kuorum backup verify` with --restore-cluster={cluster:x}, with {HIDDEN_TARGET}, and for \
                 encrypted backups with --identity"
            ),
        };
        let key = if backups.is_encrypted { ", with the file of the secret age key in --identity" } else { "" };

        let Survivor { name, revision, .. } = self.survivor;
        format!(
            "check the backups; on the machine of {name}, {verify}{key}. If the newest backup can't be restored, but \
             the command offers a --restore-revision above {revision}, add that flag to the start below. Only if no \
             revision above {revision} can be restored, force {name} instead, as \"Recover from quorum loss\" in the \
             manual says"
        )
    }

    /// Words the step that bootstraps a cluster of one member from the backups.
    fn restore_text(&self, backups: &BackupEnd, peer_urls: &[String]) -> String {
        let name = &self.survivor.name;
        let initial_cluster = command::flag("initial-cluster", &initial_cluster_entries(name, peer_urls).join(","));
        let flags = format!(
            "--restore-cluster={:x} {initial_cluster} --initial-cluster-state=new {}",
            backups.history,
            self.notify_flags()
        );

        let added = match &backups.source {
            BackupSource::Directory(dir) => {
                let restore_from = command::flag("restore-from", &self.backup_dir_after_move(dir));
                format!("`{restore_from} {flags}`{IN_FILE}")
            }
            BackupSource::Plugin(plugin) => format!(
                "`{flags}`{IN_FILE}, with the component of the plugin {plugin} in --restore-from, and with its policy \
                 file in --restore-settings"
            ),
            BackupSource::Hidden => format!(
                "`{flags}`{IN_FILE}, with {HIDDEN_TARGET} in --restore-from, and for encrypted backups with \
                 --restore-identity"
            ),
        };
        let key =
            if backups.is_encrypted { ", and with the file of the secret age key in --restore-identity" } else { "" };
        format!(
            "start {name} once with its usual flags, followed by {added}{key}; from now on, let no other member start \
             with its old data, since those members could elect a leader of their own"
        )
    }

    /// Returns where the backups are after the survivor's data was moved aside. If they lay inside one of the
    /// survivor's directories, they have moved with it.
    fn backup_dir_after_move(&self, backup_dir: &str) -> String {
        for path in &self.state.paths {
            let prefix = format!("{}/", path.trim_end_matches('/'));
            if let Some(inner) = backup_dir.strip_prefix(&prefix) {
                return format!("{}/{inner}", self.moved_aside_dir(path));
            }
        }
        backup_dir.to_owned()
    }

    /// Words the step that takes back the flags of the forced start or the restore.
    fn remove_flags_text(&self) -> String {
        // A standby is forced even if the backups have later writes.
        let is_standby = standby::state_if_standby(self.remedies.status, self.survivor).is_some();
        let is_restored = matches!(self.survivor.backups, Comparison::Ahead(_)) && !is_standby;
        let action = if is_restored { "go back to its usual flags" } else { "remove these flags again" };

        let status = self.command_at_survivor(Command::Status);
        format!("when {status} shows it as the leader, {action}")
    }

    /// Words the step that brings a former member into the survivor's new cluster.
    fn add_text(&self, addition: &Addition) -> String {
        let Addition { name, is_learner, is_standby, .. } = addition;

        let mut peer_urls = addition.peer_urls.clone();
        let mut explain_url = String::new();
        if addition.may_have_moved {
            explain_url = format!(
                "it did not answer, and may have moved from {}, so replace {UNKNOWN_URL} with its current peer URL; ",
                peer_urls.join(",")
            );
            peer_urls = vec![UNKNOWN_URL.to_owned()];
        }
        let peer_urls = &peer_urls;

        // The member's own --initial-cluster may not name the survivor, and its data directory may be lost.
        let mut entries = initial_cluster_entries(&self.survivor.name, &self.survivor_peer_urls());
        entries.extend(initial_cluster_entries(name, peer_urls));
        let initial_cluster = command::flag("initial-cluster", &entries.join(","));

        // A rebuild adds a voter, unless the member has --standby or the cluster lists it as a learner.
        let mut keep_role = String::new();
        if *is_learner && !is_standby {
            let add = self.command_at_survivor(Command::MemberAdd { name, peer_urls, is_learner: true });
            keep_role = format!("run {add}, so that it stays a learner; ");
        }
        // A new voter counts for the quorum before it runs.
        let start = if *is_learner {
            "start it with its usual flags"
        } else {
            "at once start it with its usual flags, since writes may stop until it runs; wait until it follows"
        };
        format!(
            "rebuild {name}, unless --auto-join has brought it back: {explain_url}stop it if it runs; {keep_role}on \
             its machine, run `kuorum member rebuild` with its usual flags and `{initial_cluster}`{IN_FILE}, which \
             sets any data aside; {start}"
        )
    }

    /// Returns the peer URLs that the survivor has in its new cluster.
    fn survivor_peer_urls(&self) -> Vec<String> {
        match self.member {
            Some(member) => peer_urls::current(&self.state, &member.peer_urls),
            None => self.state.peer_urls.clone(),
        }
    }

    /// Returns a command for the survivor, in backticks.
    fn command_at_survivor(&self, command: Command<'_>) -> String {
        // A member can't publish its new client URLs without a quorum.
        let is_serving_member = self.survivor.member.0 == self.remedies.status.member_id;
        if self.state.peer_url_mismatch.is_some() && !is_serving_member {
            return format!("`{command}` with the current endpoint of {}", self.survivor.name);
        }
        self.remedies.command_at(self.member, command)
    }
}
