//! The processes that follow etcd during a warm migration, for `kuorum status`.
//!
//! A follower has no port, so only those on this machine can be asked. etcd's member list shows where the others are.

mod discovery;

use std::process::ExitCode;

use anyhow::Result;
use kuorum_client::connection::ClusterEndpoints;
use kuorum_client::output::{self, OutputFormat};
use kuorum_client::{block_on, exit_code};
use kuorum_member::follower::{ClientWarning, FollowerStatus, Hashes, State};
use kuorum_proto::etcdserverpb::Member;
use kuorum_proto::kuorum::v1::ClusterStatusResponse;
use serde_json::{Value, json};

const HEADINGS: [&str; 6] = ["ETCD MEMBER", "FOLLOWER", "REVISION", "LAG", "HASHES", "READY TO TAKE OVER"];
const GUIDE: &str = "node/docs/migrating-from-etcd.md";

/// The followers of one cluster that run on this machine.
#[derive(Default)]
pub(super) struct Followers {
    local: Vec<Follower>,
    /// etcd's members. Empty unless etcd has listed them.
    members: Vec<Member>,
    /// Why etcd has not listed its members.
    list_failure: Option<String>,
    /// Whether Kuorum has already taken over from another member.
    is_switching: bool,
}

/// One process, as it has answered.
struct Follower {
    /// `None` if the process is in another PID namespace, or does not answer.
    pid: Option<i32>,
    /// The user that the kernel reports, since any local user can open a socket of this name.
    uid: Option<u32>,
    /// `None` if the process does not answer.
    status: Option<FollowerStatus>,
}

/// Prints the followers in place of the status that etcd can't serve. The exit code is 0 if all are ready to take over.
///
/// # Errors
/// `failure`, the reason that there is no status, if no follower of these endpoints runs on this machine.
pub(super) fn show_alone(members: &ClusterEndpoints, format: OutputFormat, failure: anyhow::Error) -> Result<ExitCode> {
    let followers = block_on(async { Ok(discovery::of_etcd(members).await) })?;
    if followers.local.is_empty() {
        return Err(failure);
    }

    match format {
        OutputFormat::Json => output::json(&followers.etcd_json()),
        OutputFormat::Table => {
            output::line(&followers.headline());
            followers.show();
        }
    }
    Ok(exit_code(followers.are_ready()))
}

impl Followers {
    /// Finds the followers of the members that have not switched to Kuorum yet. Such a member counts as unreachable.
    pub(super) fn of_unreachable(status: &ClusterStatusResponse) -> Result<Self> {
        let unreachable = status.members.iter().filter(|member| !member.is_reachable);
        let urls = Vec::from_iter(unreachable.flat_map(|member| member.client_urls.clone()));
        if urls.is_empty() {
            return Ok(Self::default());
        }
        let local = block_on(async { Ok(discovery::of_cluster(Some(status.cluster_id), &urls).await) })?;
        Ok(Self { local, is_switching: true, ..Self::default() })
    }

    /// Prints the table and the next steps, after an empty line. Prints nothing without a follower.
    pub(super) fn show(&self) {
        if self.local.is_empty() {
            return;
        }

        output::line("");
        let mut rows = Vec::from_iter(self.local.iter().map(Follower::row));
        // A follower that does not answer may be that of any member.
        let has_silent = self.local.iter().any(|follower| follower.status.is_none());
        let place = if has_silent { "unknown" } else { "not on this machine" };
        for member in self.unseen_members() {
            let name = output::member_label(member.id, &member.name, member.is_learner);
            rows.push([name.as_str(), place, "-", "-", "-", "unknown"].map(str::to_owned).to_vec());
        }
        rows.sort();
        output::headed_table(&HEADINGS, rows.into_iter());

        let remarks = self.remarks();
        if !remarks.is_empty() {
            output::line("");
        }
        for remark in remarks {
            output::line(&remark);
        }
    }

    /// Returns the followers as a JSON array.
    pub(super) fn json(&self) -> Value {
        self.local.iter().map(Follower::json).collect()
    }

    fn etcd_json(&self) -> Value {
        let member_json = |member: &Member| {
            json!({
                "id": format!("{:x}", member.id),
                "name": member.name,
                "client_urls": member.client_ur_ls,
                "has_local_follower": self.is_followed(member),
            })
        };
        json!({
            "health": if self.are_ready() { "ok" } else { "warning" },
            "etcd_followers": self.json(),
            "etcd_members": Value::from_iter(self.members.iter().map(member_json)),
            "unknown": self.list_failure.as_slice(),
        })
    }

    fn are_ready(&self) -> bool {
        self.local.iter().all(|follower| follower.obstacle().is_none())
    }

    fn headline(&self) -> String {
        let ready = self.local.iter().filter(|follower| follower.obstacle().is_none()).count();
        format!("migration from etcd: {ready} of {} followers on this machine ready to take over", self.local.len())
    }

    fn is_followed(&self, member: &Member) -> bool {
        let id = format!("{:x}", member.id);
        let mut statuses = self.local.iter().filter_map(|follower| follower.status.as_ref());
        statuses.any(|FollowerStatus { followed, .. }| match &followed.member_id {
            Some(followed_id) => *followed_id == id,
            None => followed.name == member.name,
        })
    }

    fn unseen_members(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !self.is_followed(member))
    }

    /// Returns what the operator must still check before the takeover.
    fn remarks(&self) -> Vec<String> {
        let mut remarks = Vec::new();
        if self.is_switching {
            remarks.push(
                "the migration is half done: these members are not lost, so do not force a new cluster".to_owned(),
            );
            remarks.push("  fix: stop etcd on all of them at the same time, or call off the takeover".to_owned());
            remarks.push(format!("  see: {GUIDE}#take-over-from-a-running-cluster"));
        }
        if let Some(failure) = &self.list_failure {
            remarks.push(format!("etcd's other members are unknown: {failure}"));
        }
        if self.list_failure.is_some() || self.unseen_members().next().is_some() {
            remarks.push(
                "a follower answers only on its own machine: run `kuorum status` on that of each member".to_owned(),
            );
        }

        let statuses = self.local.iter().filter_map(|follower| follower.status.as_ref());
        let mut codes = Vec::from_iter(statuses.flat_map(|status| &status.client_warnings).map(code_of));
        codes.sort_unstable();
        codes.dedup();
        if !codes.is_empty() {
            remarks.push(format!("warning: clients may fail after the takeover: {}", codes.join(", ")));
            remarks.push(format!("  see: {GUIDE}#clients-of-an-older-etcd"));
        }
        remarks
    }
}

fn code_of(warning: &ClientWarning) -> &str {
    &warning.code
}

impl Follower {
    /// Returns why etcd must not be stopped yet, or `None` if this follower is ready to take over.
    fn obstacle(&self) -> Option<String> {
        let Some(status) = &self.status else { return Some("its process does not answer".to_owned()) };
        let reason = match (status.state, status.hashes) {
            (State::Blocked, _) => "etcd has stopped, but one of its ports is still in use",
            (_, Hashes::Differ) => "its copy differs from etcd's data; see its log",
            (State::Copying, _) => "it is copying etcd's database",
            (State::CatchingUp, _) => "it is catching up",
            (State::Ready, Hashes::Unchecked) => "the hashes are not compared yet",
            (State::Ready, Hashes::Unavailable) => "the hashes can't be compared; see its log",
            (State::Ready, Hashes::Agree) if !status.unreachable_peers.is_empty() => {
                let names = Vec::from_iter(status.unreachable_peers.iter().map(|peer| peer.name.as_str()));
                return Some(format!("it can't reach the peer URL of {}", names.join(", ")));
            }
            (State::Ready, Hashes::Agree) if status.is_follow_only => "it runs with --follow-only",
            (State::Ready, Hashes::Agree) => return None,
        };
        Some(reason.to_owned())
    }

    /// Returns the cells under [`HEADINGS`].
    fn row(&self) -> Vec<String> {
        let verdict = self.obstacle().map_or_else(|| "yes".to_owned(), |obstacle| format!("no: {obstacle}"));
        let process = self.pid.map_or_else(|| "running".to_owned(), |pid| format!("pid {pid}"));
        let Some(status) = &self.status else {
            return ["?", &process, "-", "-", "-", &verdict].map(str::to_owned).to_vec();
        };

        let [revision, lag] = match status.state {
            State::Copying => ["-", "-"].map(str::to_owned),
            State::CatchingUp | State::Ready | State::Blocked => {
                [status.position.revision.to_string(), status.position.lag_entries.to_string()]
            }
        };
        vec![status.followed.name.clone(), process, revision, lag, status.hashes.name().to_owned(), verdict]
    }

    /// Returns the fields of the follower's status file, with its process and the verdict.
    fn json(&self) -> Value {
        let mut value = self.status.as_ref().map_or_else(|| json!({}), |status| json!(status));
        value["pid"] = self.pid.into();
        value["uid"] = self.uid.into();
        value["is_ready"] = self.obstacle().is_none().into();
        value["obstacle"] = self.obstacle().into();
        value
    }
}

#[cfg(test)]
mod tests {
    use kuorum_member::follower::{Followed, UnreachablePeer};

    use super::*;

    fn ready(name: &str) -> FollowerStatus {
        let followed = Followed { name: name.to_owned(), ..Followed::default() };
        FollowerStatus { state: State::Ready, hashes: Hashes::Agree, followed, ..FollowerStatus::default() }
    }

    fn follower(status: Option<FollowerStatus>) -> Follower {
        Follower { pid: Some(7), uid: Some(0), status }
    }

    #[test]
    fn a_follower_is_ready_only_if_the_guide_says_so() {
        let peer = UnreachablePeer { id: "1".to_owned(), name: "c".to_owned(), error: "refused".to_owned() };
        for (status, verdict) in [
            (Some(ready("a")), "yes"),
            (Some(FollowerStatus { state: State::Copying, ..ready("a") }), "no: it is copying"),
            (Some(FollowerStatus { state: State::CatchingUp, ..ready("a") }), "no: it is catching up"),
            (Some(FollowerStatus { state: State::Blocked, ..ready("a") }), "no: etcd has stopped"),
            (Some(FollowerStatus { hashes: Hashes::Unchecked, ..ready("a") }), "no: the hashes are not compared"),
            (Some(FollowerStatus { hashes: Hashes::Unavailable, ..ready("a") }), "no: the hashes can't"),
            (Some(FollowerStatus { hashes: Hashes::Differ, ..ready("a") }), "no: its copy differs"),
            (
                Some(FollowerStatus { unreachable_peers: vec![peer], ..ready("a") }),
                "no: it can't reach the peer URL of c",
            ),
            (Some(FollowerStatus { is_follow_only: true, ..ready("a") }), "no: it runs with --follow-only"),
            (None, "no: its process does not answer"),
        ] {
            let follower = follower(status);
            assert!(follower.row()[5].starts_with(verdict), "{:?}", follower.row());
            assert_eq!(follower.json()["is_ready"], verdict == "yes");
        }
    }

    #[test]
    fn a_member_that_still_runs_etcd_is_not_taken_for_lost() {
        let followers =
            Followers { local: vec![follower(Some(ready("a")))], is_switching: true, ..Followers::default() };
        assert!(followers.remarks()[0].contains("do not force a new cluster"));
    }

    #[test]
    fn a_member_on_another_machine_is_not_taken_for_ready() {
        let members = ["a", "b"].map(|name| Member { name: name.to_owned(), ..Member::default() }).to_vec();
        let followers = Followers { local: vec![follower(Some(ready("a")))], members, ..Followers::default() };
        assert_eq!(Vec::from_iter(followers.unseen_members().map(|member| member.name.as_str())), ["b"]);
        assert!(followers.remarks()[0].contains("run `kuorum status` on"));
        assert_eq!(followers.etcd_json()["etcd_members"][1]["has_local_follower"], false);
    }
}
