//! Gets the status from the endpoint that knows best. A member that is cut off sees a lost quorum where there is none.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Result, anyhow, ensure};
use kuorum_api::service::monitor::shell_word;
use kuorum_proto::kuorum::v1::monitor_client::MonitorClient;
use kuorum_proto::kuorum::v1::{ClusterStatusRequest, ClusterStatusResponse, Problem, Severity};
use tonic::Code;

use crate::client::connection::{ClusterEndpoints, MemberConnection, NoLogin};
use crate::client::login::USER_VARIABLE;
use crate::client::output;
use crate::client::race::{Candidate, race};

/// The time after which the wait for a first answer is explained.
const SILENCE_MAX: Duration = Duration::from_secs(4);
/// The wait for a named endpoint that no member advertises. It may itself wait a second for its peers.
const UNLISTED_TIMEOUT: Duration = Duration::from_secs(2);

struct View {
    status: ClusterStatusResponse,
    /// The client URLs of the members that it does not reach.
    unreached: Vec<String>,
}

impl Candidate for View {
    fn is_good(&self) -> bool {
        !self
            .status
            .problems
            .iter()
            .any(|problem| ["no-quorum", "no-leader", "stalled"].contains(&problem.code.as_str()))
    }

    fn others(&self) -> Vec<String> {
        self.unreached.clone()
    }
}

/// The status, and why other endpoints could not confirm that no write commits.
pub(super) async fn survey(members: &ClusterEndpoints) -> Result<(ClusterStatusResponse, Vec<String>)> {
    let cluster_id = Cell::new(0);
    let attempt = async |url: &str| {
        let status = ask(members, url).await?;
        if members.endpoints.iter().any(|endpoint| endpoint == url) && cluster_id.get() == 0 {
            cluster_id.set(status.cluster_id);
        }
        ensure!([0, cluster_id.get()].contains(&status.cluster_id), "{url} belongs to another cluster");
        let unreached = status.members.iter().filter(|member| !member.is_reachable);
        Ok(View { unreached: unreached.flat_map(|member| members.usable(&member.client_urls)).collect(), status })
    };
    let mut racing = std::pin::pin!(race(&members.endpoints, attempt));
    let mut finish = match tokio::time::timeout(SILENCE_MAX, &mut racing).await {
        Ok(finish) => finish,
        Err(_) => {
            if cluster_id.get() == 0 {
                output::say(
                    "no answer yet: a member may be paused, or have had no quorum since its start, as the first one of a \
                     takeover. Then only its log and --listen-metrics-urls tell more: start the other members",
                );
            }
            racing.await
        }
    };
    finish
        .answers
        .sort_by_key(|view| std::cmp::Reverse(view.status.members.iter().filter(|it| it.is_reachable).count()));
    let (unknown, mut status) = (finish.failures.clone(), finish.first()?.status);
    if let Some(problem) = split_brain(members, &status).await {
        status.health = problem.severity;
        status.problems.insert(0, problem);
    }
    let is_set = |name: &str| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    status.problems.iter_mut().for_each(|problem| problem.advice = for_this_shell(&problem.advice, members, is_set));
    Ok((status, unknown))
}

/// Finds a named endpoint that serves under this cluster's ID, but is no member. Only a client can see both sides.
async fn split_brain(members: &ClusterEndpoints, status: &ClusterStatusResponse) -> Option<Problem> {
    let is_listed = |url: &String| status.members.iter().any(|member| member.client_urls.contains(url));
    let unlisted = members.endpoints.iter().filter(|url| members.endpoints.len() > 1 && !is_listed(url));
    let views = unlisted.map(async |url| {
        let other = tokio::time::timeout(UNLISTED_TIMEOUT, ask(members, url)).await.ok()?.ok()?;
        let leader = other.members.iter().find(|member| member.is_leader && member.is_reachable)?.id;
        (other.cluster_id == status.cluster_id && status.members.iter().all(|member| member.id != leader))
            .then_some(url)
    });
    let url = futures::future::join_all(views).await.into_iter().flatten().next()?;
    Some(Problem {
        severity: Severity::Critical.into(),
        code: "split-brain".to_owned(),
        member: String::new(),
        text: format!("{url} has the same cluster ID, but other members and another leader: both sides take writes"),
        advice: "save a snapshot of each side, then stop the side that was started with --force-new-cluster".to_owned(),
        steps: Vec::new(),
    })
}

async fn ask(members: &ClusterEndpoints, url: &str) -> Result<ClusterStatusResponse> {
    let connection = match MemberConnection::to(members, url).await {
        Err(error) if error.is::<NoLogin>() => return Ok(without_login(error.to_string())),
        connected => connected?,
    };
    let request = ClusterStatusRequest { with_events: true, endpoint: url.to_owned(), ..Default::default() };
    match connection.in_time(MonitorClient::new(connection.service.clone()).status(request)).await? {
        Ok(response) => Ok(response.into_inner()),
        Err(status) if status.code() == Code::Unimplemented => {
            Err(anyhow!("{url} runs a build without this command, or etcd: upgrade it, or name an upgraded member"))
        }
        Err(status) => Err(connection.error_of(&status)),
    }
}

/// All that a member without a quorum tells a caller who can't log in.
fn without_login(text: String) -> ClusterStatusResponse {
    let advice = "name all members in --endpoints, since others may serve; if none does, start those that are down, and check the \
        network and the disks; the metric kuorum_problem names the cause, and root's client certificate needs no login";
    let (severity, code) = (Severity::Critical.into(), "no-quorum".to_owned());
    let problem = Problem { severity, code, member: String::new(), text, advice: advice.to_owned(), steps: Vec::new() };
    ClusterStatusResponse { health: severity, problems: vec![problem], ..Default::default() }
}

/// Gives the commands in advice the credentials that this command had. etcdctl refuses a flag whose variable is set too.
fn for_this_shell(advice: &str, members: &ClusterEndpoints, is_set: impl Fn(&str) -> bool) -> String {
    let (tls, calling) = (&members.access.tls, members.access.tls.when_calling.as_ref());
    let files = [
        ("cacert", tls.authorities.as_ref()),
        ("cert", calling.map(|it| &it.certificate)),
        ("key", calling.map(|it| &it.key)),
    ];
    let files = files.map(|(flag, path)| (flag, path.map(|path| shell_word(&path.to_string_lossy()).into_owned())));
    let complete = |part: &str| {
        let Some((command, endpoints)) = part.rsplit_once(" --endpoints=") else { return part.to_owned() };
        let is_etcdctl = command.starts_with("etcdctl ");
        let is_taken = |flag: &str| is_etcdctl && is_set(&format!("ETCDCTL_{}", flag.replace('-', "_").to_uppercase()));
        let user = ("user", (is_etcdctl && is_set(USER_VARIABLE)).then(|| format!("\"${USER_VARIABLE}\"")));
        let flags = files
            .iter()
            .cloned()
            .chain([user, ("insecure-skip-tls-verify", tls.believes_anyone.then(|| "true".to_owned()))]);
        let flags: String = flags
            .filter(|(flag, _)| !is_taken(flag))
            .filter_map(|(flag, value)| Some(format!(" --{flag}={}", value?)))
            .collect();
        // The variable may name another cluster.
        if is_taken("endpoints") {
            format!("ETCDCTL_ENDPOINTS={endpoints} {command}{flags}")
        } else {
            format!("{part}{flags}")
        }
    };
    advice.split('`').map(complete).collect::<Vec<_>>().join("`")
}

#[cfg(test)]
mod tests {
    use kuorum_config::SecurityConfig;

    use super::*;
    use crate::client::tls::ClientTls;

    #[test]
    fn commands_get_the_credentials_but_no_password_and_no_flag_twice() {
        let tls = SecurityConfig { authorities: Some("my ca".into()), ..Default::default() };
        let members = ClusterEndpoints {
            endpoints: Vec::new(),
            access: ClientTls { tls, uses_tls: true },
            timeout: Default::default(),
        };
        let check = |set: &[&str]| {
            for_this_shell("`etcdctl a --endpoints=e`, `kuorum b --endpoints=e`", &members, |it| set.contains(&it))
        };
        assert_eq!(
            check(&["KUORUM_USER"]),
            "`etcdctl a --endpoints=e --cacert='my ca' --user=\"$KUORUM_USER\"`, `kuorum b --endpoints=e --cacert='my ca'`"
        );
        assert!(check(&["ETCDCTL_ENDPOINTS", "ETCDCTL_CACERT"]).starts_with("`ETCDCTL_ENDPOINTS=e etcdctl a`,"));
    }
}
