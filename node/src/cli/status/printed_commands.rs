//! Completes the commands in advice, so that they run where the operator has run `kuorum status`.
//!
//! Advice arrives as text, also from members of older releases, and has its commands in backticks.

use kuorum_base::command::{self, ClusterCall, PodName};
use kuorum_base::environment::nonempty_variable;
use kuorum_client::connection::ClusterEndpoints;
use kuorum_client::login::{Login, USER_VARIABLE};
use kuorum_diagnosis::state_of;
use kuorum_member::pod;
use kuorum_proto::kuorum::v1::ClusterStatusResponse;

/// How and where the operator has run `kuorum status`.
struct Caller<'a> {
    members: &'a ClusterEndpoints,
    /// Reads an environment variable. An empty one counts as unset.
    variable: &'a dyn Fn(&str) -> Option<String>,
    /// Set if the command runs in the pod of a member. The operator's shell is then outside.
    pod: Option<PodName<'a>>,
}

/// Adds the operator's TLS flags and user to the commands in all problems. In a pod, wraps them in `kubectl exec`.
pub(super) fn complete(status: &mut ClusterStatusResponse, members: &ClusterEndpoints) {
    // This command runs in a member's pod if a member of the same StatefulSet reports a pod.
    let pod_name = nonempty_variable(pod::NAME_VARIABLE).unwrap_or_default();
    let mut states = status.members.iter().filter_map(state_of);
    let sibling = states.find(|state| state.name == pod_name || pod::are_siblings(&state.name, &pod_name));
    let pod = sibling.and_then(|state| state.pod);
    let caller = Caller { members, variable: &nonempty_variable, pod: pod.as_ref().map(|pod| pod.named(&pod_name)) };

    for problem in &mut status.problems {
        problem.advice = caller.complete_all(&problem.advice);
        for step in &mut problem.steps {
            *step = caller.complete_all(step);
        }
    }
}

impl Caller<'_> {
    /// Completes each command that stands in backticks in a text.
    fn complete_all(&self, text: &str) -> String {
        let parts: Vec<_> = text.split('`').map(|part| self.complete(part)).collect();
        parts.join("`")
    }

    /// Gives a command that calls the cluster the credentials that `kuorum status` had. Any other text stays as it is.
    fn complete(&self, part: &str) -> String {
        let Some(call) = ClusterCall::parse(part) else { return part.to_owned() };

        let mut flags = self.tls_file_flags(&call);
        if !self.is_set_by_variable(&call, "user")
            && let Some(user) = self.user_flag(&call)
        {
            flags += &format!(" {user}");
        }
        if self.members.access.tls.believes_anyone && !self.is_set_by_variable(&call, "insecure-skip-tls-verify") {
            flags += " --insecure-skip-tls-verify=true";
        }

        let asks_for_password = !call.is_etcdctl && matches!(self.members.login, Login::User { .. });
        match self.pod {
            Some(pod) if asks_for_password => pod.exec_with_terminal(format!("{part}{flags}")),
            Some(pod) => pod.exec(format!("{part}{flags}")),
            // The variable may name another cluster, so the command overrides it.
            None if self.is_set_by_variable(&call, "endpoints") => {
                format!("ETCDCTL_ENDPOINTS={} {}{flags}", call.endpoints, call.command)
            }
            None => format!("{part}{flags}"),
        }
    }

    /// Returns true if the call is to etcdctl, and the variable for this flag is set. etcdctl then refuses the flag.
    fn is_set_by_variable(&self, call: &ClusterCall<'_>, flag: &str) -> bool {
        let name = format!("ETCDCTL_{}", flag.replace('-', "_").to_uppercase());
        call.is_etcdctl && (self.variable)(&name).is_some()
    }

    /// Returns those of `--cacert`, `--cert` and `--key` that the call needs, each after a space.
    fn tls_file_flags(&self, call: &ClusterCall<'_>) -> String {
        let tls = &self.members.access.tls;
        let client_files = tls.when_calling.as_ref();
        let files = [
            ("cacert", tls.authorities.as_ref()),
            ("cert", client_files.map(|files| &files.certificate)),
            ("key", client_files.map(|files| &files.key)),
        ];

        let mut flags = String::new();
        for (flag, path) in files {
            let Some(path) = path else { continue };
            let path = path.to_string_lossy();

            // A pod sets these variables for every `kuorum` command in it.
            let kuorum_default = (self.variable)(&format!("KUORUM_{}", flag.to_uppercase()));
            let is_pod_default = self.pod.is_some() && !call.is_etcdctl && kuorum_default.as_deref() == Some(&path);
            if !is_pod_default && !self.is_set_by_variable(call, flag) {
                flags += &format!(" {}", command::flag(flag, &path));
            }
        }
        flags
    }

    /// Returns the flag that names the user, or `None` if the call needs none. The flag never has the password: the
    /// command asks for that, or the shell inserts it.
    fn user_flag(&self, call: &ClusterCall<'_>) -> Option<String> {
        let flag = match &self.members.login {
            Login::Anonymous if call.is_etcdctl => return None,
            // The empty flag keeps `kuorum` from reading the variable.
            Login::Anonymous => return Some("--user=".to_owned()),
            // `kuorum` reads the variable by itself.
            Login::Variable if !call.is_etcdctl || (self.variable)(USER_VARIABLE).is_none() => return None,
            Login::Variable => format!("--user=\"${USER_VARIABLE}\""),
            Login::User { name, .. } => command::flag("user", name),
        };

        // etcdctl needs stty to ask for a password, and the image has none. So the operator's shell must insert the
        // variable, and complains if that is not set.
        if call.is_etcdctl && self.pod.is_some() {
            return Some(format!("--user=\"${{{USER_VARIABLE}:?set it to NAME:PASSWORD}}\""));
        }
        Some(flag)
    }
}

#[cfg(test)]
mod tests {
    use kuorum_client::tls::ClientTls;
    use kuorum_config::SecurityConfig;

    use super::*;

    const POD: Option<PodName<'static>> = Some(PodName { namespace: Some("shop"), name: "kuorum-1" });

    fn check(login: Login, pod: Option<PodName<'_>>, set: &[&str]) -> [String; 2] {
        let tls = SecurityConfig { authorities: Some("my ca".into()), ..Default::default() };
        let access = ClientTls { tls, uses_tls: true };
        let members = ClusterEndpoints { endpoints: Vec::new(), access, login, timeout: Default::default() };
        let value = |name: &str| if name == USER_VARIABLE { "root:secret" } else { "my ca" }.to_owned();
        let variable = |name: &str| set.contains(&name).then(|| value(name));
        let caller = Caller { members: &members, variable: &variable, pod };
        ["etcdctl a --endpoints=e", "kuorum b --endpoints=e"].map(|command| caller.complete(command))
    }

    #[test]
    fn commands_get_the_credentials_but_no_password_and_no_flag_twice() {
        assert_eq!(
            check(Login::Variable, None, &["KUORUM_USER"]),
            [
                "etcdctl a --endpoints=e --cacert='my ca' --user=\"$KUORUM_USER\"",
                "kuorum b --endpoints=e --cacert='my ca'"
            ]
        );
        let [etcdctl, _] = check(Login::Variable, None, &["ETCDCTL_ENDPOINTS", "ETCDCTL_CACERT"]);
        assert_eq!(etcdctl, "ETCDCTL_ENDPOINTS=e etcdctl a");
        let login = Login::User { name: "ann".to_owned(), password: "secret".to_owned() };
        assert!(check(login, None, &[]).iter().all(|command| command.ends_with("'my ca' --user=ann")));
    }

    #[test]
    fn commands_from_a_pod_need_no_shell_there() {
        assert_eq!(
            check(Login::Variable, POD, &["KUORUM_USER", "KUORUM_CACERT", "ETCDCTL_CACERT"]),
            [
                "kubectl exec -n shop kuorum-1 -- etcdctl a --endpoints=e --user=\"${KUORUM_USER:?set it to \
                 NAME:PASSWORD}\"",
                "kubectl exec -n shop kuorum-1 -- kuorum b --endpoints=e"
            ]
        );
    }
}
