//! Completes the commands in advice, so that they run where the operator has run `kuorum status`.
//!
//! Advice arrives as text, also from members of older releases, and has its commands in backticks.

use std::collections::BTreeSet;

use kuorum_base::command::{self, CalledMembers, ClusterCall, PodName};
use kuorum_base::environment::nonempty_variable;
use kuorum_client::access::DEFAULT_ENDPOINT;
use kuorum_client::connection::ClusterEndpoints;
use kuorum_client::login::{Login, USER_VARIABLE};
use kuorum_client::output::OutputFormat;
use kuorum_client::tls::ClientTls;
use kuorum_diagnosis::state_of;
use kuorum_member::pod;
use kuorum_proto::kuorum::v1::ClusterStatusResponse;

/// How and where the operator has run `kuorum status`.
#[derive(Clone, Copy)]
struct Caller<'a> {
    members: &'a ClusterEndpoints,
    /// The user who is to run the commands.
    login: &'a Login,
    /// Reads an environment variable. An empty one counts as unset.
    variable: &'a dyn Fn(&str) -> Option<String>,
    /// Set if the command runs in the pod of a member. The operator's shell is then outside.
    pod: Option<PodName<'a>>,
    flags: Flags,
}

/// Which flags a command gets.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flags {
    /// Only those that the operator's environment does not supply.
    Missing,
    /// Also its endpoints and TLS files, since a program may run the command in another environment.
    All,
}

/// Adds the operator's TLS flags and user to the commands in all problems. In a pod, wraps them in `kubectl exec`.
pub(super) fn complete(status: &mut ClusterStatusResponse, members: &ClusterEndpoints, format: OutputFormat) {
    // The monitoring role can run none of the commands, so they ask for root's password.
    let root = Login::User { name: "root".to_owned(), password: String::new() };
    let login = if status.is_redacted { &root } else { &members.login };

    // This command runs in a member's pod if a member of the same StatefulSet reports a pod.
    let pod_name = nonempty_variable(pod::NAME_VARIABLE).unwrap_or_default();
    let mut states = status.members.iter().filter_map(state_of);
    let sibling = states.find(|state| state.name == pod_name || pod::are_siblings(&state.name, &pod_name));
    let pod = sibling.and_then(|state| state.pod);
    let pod = pod.as_ref().map(|pod| pod.named(&pod_name));
    let caller = Caller { members, login, variable: &nonempty_variable, pod, flags: Flags::Missing };
    let advice_flags = if format == OutputFormat::Json { Flags::All } else { Flags::Missing };

    for problem in &mut status.problems {
        problem.fix = caller.complete_all(&problem.fix);
        problem.advice = Caller { flags: advice_flags, ..caller }.complete_all(&problem.advice);
        // The steps of a recovery are taken on several machines.
        for step in &mut problem.steps {
            *step = Caller { flags: Flags::All, ..caller }.complete_all(step);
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

        let part = if self.supplies_endpoints(&call) { call.command } else { part };
        let asks_for_password = !call.is_etcdctl && matches!(self.login, Login::User { .. });
        match self.pod {
            Some(pod) if asks_for_password => pod.exec_with_terminal(format!("{part}{flags}")),
            Some(pod) => pod.exec(format!("{part}{flags}")),
            // The variable may name another cluster, so the command overrides it.
            None if self.is_set_by_variable(&call, "endpoints") && !self.supplies_endpoints(&call) => {
                format!("ETCDCTL_ENDPOINTS={} {}{flags}", call.endpoints, call.command)
            }
            None => format!("{part}{flags}"),
        }
    }

    /// Returns true if the call reaches the right member without `--endpoints`, by a variable or by the default.
    fn supplies_endpoints(&self, call: &ClusterCall<'_>) -> bool {
        if self.flags == Flags::All {
            return false;
        }
        let variable = (self.variable)(if call.is_etcdctl { "ETCDCTL_ENDPOINTS" } else { "KUORUM_ENDPOINTS" });
        let listed = variable.as_deref().unwrap_or(DEFAULT_ENDPOINT);

        // Without a scheme, an endpoint uses TLS only if the command has a TLS flag.
        let tls = &self.members.access.tls;
        let has_tls_flag = tls.authorities.is_some() || tls.when_calling.is_some() || tls.believes_anyone;
        let access = ClientTls { tls: tls.clone(), uses_tls: has_tls_flag };
        let supplied: Vec<_> = listed.split(',').map(|endpoint| access.url(endpoint)).collect();

        let named = BTreeSet::from_iter(call.endpoints.split(','));
        match call.members() {
            CalledMembers::Any if supplied == self.members.endpoints => true,
            CalledMembers::Any | CalledMembers::First => named.contains(supplied[0].as_str()),
            CalledMembers::All => named == supplied.iter().map(String::as_str).collect(),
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
            let reads_variables = !call.is_etcdctl && (self.flags == Flags::Missing || self.pod.is_some());
            let kuorum_default = (self.variable)(&format!("KUORUM_{}", flag.to_uppercase()));
            let is_supplied = reads_variables && kuorum_default.as_deref() == Some(&path);
            if !is_supplied && !self.is_set_by_variable(call, flag) {
                flags += &format!(" {}", command::flag(flag, &path));
            }
        }
        flags
    }

    /// Returns the flag that names the user, or `None` if the call needs none. The flag never has the password: the
    /// command asks for that, or the shell inserts it.
    fn user_flag(&self, call: &ClusterCall<'_>) -> Option<String> {
        let flag = match self.login {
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
    use kuorum_config::SecurityConfig;

    use super::*;

    const POD: Option<PodName<'static>> = Some(PodName { namespace: Some("shop"), name: "kuorum-1" });

    fn check(login: Login, pod: Option<PodName<'_>>, set: &[&str]) -> [String; 2] {
        let tls = SecurityConfig { authorities: Some("my ca".into()), ..Default::default() };
        let access = ClientTls { tls, uses_tls: true };
        let members = ClusterEndpoints { endpoints: Vec::new(), access, login, timeout: Default::default() };
        let value = |name: &str| if name == USER_VARIABLE { "root:secret" } else { "my ca" }.to_owned();
        let variable = |name: &str| set.contains(&name).then(|| value(name));
        let caller = Caller { members: &members, login: &members.login, variable: &variable, pod, flags: Flags::All };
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

    /// Completes a command for an operator who has named `endpoints`, in a shell with these variables.
    fn in_shell(endpoints: &[&str], variables: &[(&str, &str)], command: &str) -> String {
        let authorities = variables.iter().find(|(name, _)| *name == "KUORUM_CACERT").map(|(_, file)| file.into());
        let uses_tls = authorities.is_some();
        let access = ClientTls { tls: SecurityConfig { authorities, ..Default::default() }, uses_tls };
        let endpoints = endpoints.iter().map(|endpoint| access.url(endpoint)).collect();
        let members = ClusterEndpoints { endpoints, access, login: Login::Variable, timeout: Default::default() };
        let variable =
            |wanted: &str| variables.iter().find(|(name, _)| *name == wanted).map(|(_, value)| value.to_string());
        Caller { members: &members, login: &members.login, variable: &variable, pod: None, flags: Flags::Missing }
            .complete(command)
    }

    #[test]
    fn a_command_repeats_nothing_that_the_environment_supplies() {
        let top = "kuorum top --endpoints=https://b:1";
        let variables = [("KUORUM_ENDPOINTS", "a:1,b:1"), ("KUORUM_CACERT", "ca.pem")];
        assert_eq!(in_shell(&["a:1", "b:1"], &variables, top), "kuorum top");
        let backup = "kuorum backup now --endpoints=https://a:1";
        assert_eq!(in_shell(&["a:1", "b:1"], &variables, backup), "kuorum backup now");
        let disarm = "etcdctl alarm disarm --endpoints=http://127.0.0.1:2379";
        assert_eq!(in_shell(&["127.0.0.1:2379"], &[], disarm), "etcdctl alarm disarm");
        let variables = [("ETCDCTL_ENDPOINTS", "127.0.0.1:2379")];
        assert_eq!(in_shell(&["127.0.0.1:2379"], &variables, disarm), "etcdctl alarm disarm");
    }

    #[test]
    fn a_command_keeps_endpoints_that_the_environment_would_get_wrong() {
        let variables = [("KUORUM_ENDPOINTS", "a:1,b:1")];
        for (endpoints, command) in [
            (&["other:1"][..], "kuorum top --endpoints=http://other:1"),
            (&["a:1", "b:1"], "kuorum backup now --endpoints=http://b:1"),
            (&["a:1", "b:1"], "etcdctl alarm disarm --endpoints=http://a:1"),
        ] {
            assert_eq!(in_shell(endpoints, &variables, command), command);
        }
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
