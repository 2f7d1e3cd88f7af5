//! Completes the commands in advice, so that they run where the operator has run `kuorum status`.

use kuorum_base::command::{self, PodName};
use kuorum_client::connection::ClusterEndpoints;
use kuorum_client::login::{Login, USER_VARIABLE};
use kuorum_diagnosis::state_of;
use kuorum_member::pod;
use kuorum_proto::kuorum::v1::ClusterStatusResponse;

/// The circumstances of this command.
struct Caller<'a> {
    members: &'a ClusterEndpoints,
    /// Reads a variable. An empty one counts as unset.
    variable: &'a dyn Fn(&str) -> Option<String>,
    /// Set if the command runs in the pod of a member. The operator's shell is then outside.
    pod: Option<PodName<'a>>,
}

pub(super) fn complete(status: &mut ClusterStatusResponse, members: &ClusterEndpoints) {
    let variable = |name: &str| std::env::var(name).ok().filter(|value| !value.is_empty());
    let name = variable(pod::NAME_VARIABLE).unwrap_or_default();
    let mut states = status.members.iter().filter_map(state_of);
    let sibling = states.find(|state| state.name == name || pod::are_siblings(&state.name, &name));
    let pod = sibling.and_then(|state| state.pod);
    let caller = Caller { members, variable: &variable, pod: pod.as_ref().map(|pod| pod.named(&name)) };

    for problem in &mut status.problems {
        for text in std::iter::once(&mut problem.advice).chain(&mut problem.steps) {
            *text = Vec::from_iter(text.split('`').map(|part| caller.complete(part))).join("`");
        }
    }
}

impl Caller<'_> {
    /// Gives a command that calls the cluster the credentials that this one had. Any other text stays as it is.
    fn complete(&self, part: &str) -> String {
        let Some((command, endpoints)) = part.rsplit_once(" --endpoints=") else { return part.to_owned() };
        let is_etcdctl = command.starts_with("etcdctl ");
        // etcdctl refuses a flag whose variable is set too.
        let is_taken = |flag: &str| {
            let name = format!("ETCDCTL_{}", flag.replace('-', "_").to_uppercase());
            is_etcdctl && (self.variable)(&name).is_some()
        };

        let tls = &self.members.access.tls;
        let calling = tls.when_calling.as_ref();
        let files = [
            ("cacert", tls.authorities.as_ref()),
            ("cert", calling.map(|files| &files.certificate)),
            ("key", calling.map(|files| &files.key)),
        ];
        let mut flags = String::new();
        for (flag, path) in files {
            let Some(path) = path.map(|path| path.to_string_lossy()) else { continue };
            let pod_variable = self.pod.and_then(|_| (self.variable)(&format!("KUORUM_{}", flag.to_uppercase())));
            let is_default = !is_etcdctl && pod_variable.as_deref() == Some(&path);
            if !is_taken(flag) && !is_default {
                flags += &format!(" {}", command::flag(flag, &path));
            }
        }
        let user = self.user_flag(is_etcdctl).filter(|_| !is_taken("user"));
        if let Some(user) = &user {
            flags += &format!(" {user}");
        }
        if tls.believes_anyone && !is_taken("insecure-skip-tls-verify") {
            flags += " --insecure-skip-tls-verify=true";
        }

        match self.pod {
            Some(pod) if !is_etcdctl && matches!(self.members.login, Login::User { .. }) => {
                pod.exec_with_terminal(format!("{part}{flags}"))
            }
            Some(pod) => pod.exec(format!("{part}{flags}")),
            // The variable may name another cluster.
            None if is_taken("endpoints") => format!("ETCDCTL_ENDPOINTS={endpoints} {command}{flags}"),
            None => format!("{part}{flags}"),
        }
    }

    /// The flag that names the user. It never has the password: the command asks for that, or the shell inserts it.
    fn user_flag(&self, is_etcdctl: bool) -> Option<String> {
        let name = match &self.members.login {
            Login::Anonymous => return (!is_etcdctl).then(|| "--user=".to_owned()),
            Login::Variable if !is_etcdctl || (self.variable)(USER_VARIABLE).is_none() => return None,
            Login::Variable => None,
            Login::User { name, .. } => Some(name),
        };
        // etcdctl needs stty to ask, which the image lacks. The operator's shell may lack the variable, and says so.
        if is_etcdctl && self.pod.is_some() {
            return Some(format!("--user=\"${{{USER_VARIABLE}:?set it to NAME:PASSWORD}}\""));
        }
        Some(name.map_or_else(|| format!("--user=\"${USER_VARIABLE}\""), |name| command::flag("user", name)))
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
