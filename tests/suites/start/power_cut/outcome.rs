//! What a start has led to: the cluster as clients and `kuorum status` see it, and the markers of the member.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::Duration;

use kuorum_proto::etcdserverpb as pb;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_proto::kuorum::v1::{ClusterStatusRequest, ClusterStatusResponse, Problem, Severity};
use kuorum_tests::kv;
use kuorum_tests::member::Member;
use serde_json::{Value, json};
use tonic::Status;

use super::scenario::Scenario;

/// The beginnings of the names in `member` that come and go while a member runs.
const VARYING: [&str; 8] =
    ["ballast", "current", "events", "index", "set-aside-", "set-aside.deleted", "set-aside.work", "standby"];
/// The markers whose whole content must be the same after each retry.
const FIXED: [&str; 4] = ["index-00", "forced-out", "failed-over", "from-etcd"];
/// The markers of a member that has created its cluster.
const OF_INITIAL_MEMBERS: [&str; 2] = ["index-00", "restored-from"];
/// How long a write waits for a quorum before the test looks at the member again.
const PUT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    Voter,
    Standby,
    /// It is a learner, does not answer, or has not reached the highest feature level.
    Unfinished,
}

#[derive(Debug)]
pub(super) struct Outcome {
    members: Vec<(String, Role)>,
    /// The codes of the warnings and critical problems.
    problems: BTreeSet<String>,
    /// After a revision bump, this is the revision at which the member began.
    compacted_revision: i64,
    /// The entries of `member`, with the facts that a retry must record too.
    files: BTreeMap<String, Value>,
}

impl Outcome {
    /// Writes two keys once for each process of the subject, and returns the present state. Fails while the subject does not
    /// serve.
    ///
    /// # Panics
    /// If the subject serves without an acknowledged write.
    pub(super) async fn observe(scenario: &mut Scenario, history: &str) -> Result<Self, Status> {
        let mut client = scenario.subject().client();
        if !client.has_leader().await {
            return Err(Status::unavailable("the member has no leader"));
        }

        if !scenario.has_written {
            // The sync of the second write is a cut after an acknowledgement.
            for _ in 0..2 {
                let key = format!("k-written-{}", scenario.acknowledged.len());
                let writer = scenario.writer().client();
                let written = tokio::time::timeout(PUT_TIMEOUT, writer.put(&key, "v")).await;
                written.map_err(|_| Status::deadline_exceeded("the cluster takes no write"))??;
                scenario.acknowledged.insert(key, "v".to_owned());
            }
            scenario.has_written = true;
        }

        // A standby answers only from its own store, which may lag.
        let newest = scenario.writer().client().kv.range(kv::get("k")).await?.into_inner().header.unwrap().revision;
        let found = client.kv.range(pb::RangeRequest { serializable: true, ..kv::range("k", "l") }).await?.into_inner();
        if found.header.unwrap().revision < newest {
            return Err(Status::unavailable("the member lags"));
        }
        for (key, value) in &scenario.acknowledged {
            let is_kept = found.kvs.iter().any(|kv| kv.key == key.as_bytes() && kv.value == value.as_bytes());
            assert!(is_kept, "{history}: the acknowledged write of {key} is lost");
        }

        let status = status_of(scenario.writer()).await?;
        let subject = status.members.iter().find(|member| member.name == scenario.subject().name);
        let report = subject.and_then(|member| member.report.as_ref());
        let report = report.ok_or_else(|| Status::unavailable("the member reports nothing"))?;
        // A busy machine makes the disk seem slow.
        let is_warning = |problem: &&Problem| problem.severity() > Severity::Note && problem.code != "slow-disk";
        let warnings = status.problems.iter().filter(is_warning);
        let mut files = files_in(&scenario.subject().data_dir().join("member"));
        if scenario.may_come_late() {
            files.retain(|name, _| !OF_INITIAL_MEMBERS.contains(&name.as_str()));
        }
        Ok(Self {
            members: roles_in(&status),
            problems: warnings.map(|problem| problem.code.clone()).collect(),
            compacted_revision: report.compacted_revision,
            files,
        })
    }

    /// Checks that an uninterrupted start has come to its end, with these members.
    pub(super) fn is_complete(&self, members: &[(String, Role)]) -> Result<(), String> {
        if self.members != members {
            return Err(format!("the members are {:?}, and not {members:?}", self.members));
        }
        Ok(())
    }

    /// Checks that a retry has ended like the uninterrupted start.
    pub(super) fn ends_like(&self, expected: &Self, history: &str) -> Result<(), String> {
        self.is_complete(&expected.members)?;

        // No later write changes this revision, so there is nothing to wait for.
        assert!(
            self.compacted_revision >= expected.compacted_revision,
            "{history}: the retry began at revision {}, and the uninterrupted start at {}",
            self.compacted_revision,
            expected.compacted_revision
        );
        if !self.problems.is_subset(&expected.problems) {
            return Err(format!("the problems are {:?}, and not {:?}", self.problems, expected.problems));
        }
        if self.files != expected.files {
            return Err(format!("`member` has {}, and not {}", json!(self.files), json!(expected.files)));
        }
        Ok(())
    }
}

/// Returns the members of this member's cluster, sorted by their names.
pub(super) async fn members_of(member: &Member) -> Result<Vec<(String, Role)>, Status> {
    Ok(roles_in(&status_of(member).await?))
}

async fn status_of(member: &Member) -> Result<ClusterStatusResponse, Status> {
    Ok(MonitorClient::new(member.client().channel).status(ClusterStatusRequest::default()).await?.into_inner())
}

fn roles_in(status: &ClusterStatusResponse) -> Vec<(String, Role)> {
    let mut roles = Vec::new();
    for member in &status.members {
        let role = match (member.is_learner, member.is_standby) {
            _ if !member.is_reachable || member.level < member.level_max => Role::Unfinished,
            (false, _) => Role::Voter,
            (true, true) => Role::Standby,
            (true, false) => Role::Unfinished,
        };
        roles.push((member.name.clone(), role));
    }
    roles.sort_by(|one, other| one.0.cmp(&other.0));
    roles
}

fn files_in(member_dir: &Path) -> BTreeMap<String, Value> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(member_dir).unwrap() {
        let name = entry.unwrap().file_name().into_string().unwrap();
        let text = fs::read_to_string(member_dir.join(&name)).unwrap_or_default();
        let parsed: Value = serde_json::from_str(&text).unwrap_or_default();

        let facts = match name.as_str() {
            name if FIXED.contains(&name) => json!(text),
            "force-flag" => json!(text.split(' ').count()),
            "high-water" => parsed["revision"].clone(),
            "restored-from" => json!([parsed[0], parsed[1]["revision"], parsed[1]["bump"]]),
            "history" => {
                let history = &parsed["history"];
                json!([history["last_force"]["survivor"], history["last_force"]["fences"], history["ancestry"]])
            }
            // A store is named after the Raft snapshot that it came from.
            name if name == "store" || name.starts_with("store-") => continue,
            name if name.ends_with(".tmp") || VARYING.iter().any(|start| name.starts_with(start)) => continue,
            _ => Value::Null,
        };
        files.insert(name, facts);
    }
    files
}
