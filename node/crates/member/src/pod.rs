//! The pod of a member that runs in a StatefulSet, as in the Helm chart.
//!
//! Advice for such a member has no shell, and no flags of that member alone. So the member says where it runs.

use kuorum_base::command::PodName;
use kuorum_base::environment::nonempty_variable;
use kuorum_config::{Config, Options};
use serde::{Deserialize, Serialize};

/// The variables that the chart sets. Older charts set only the first.
pub const NAME_VARIABLE: &str = "POD_NAME";
const NAMESPACE_VARIABLE: &str = "KUORUM_POD_NAMESPACE";
const CHECKSUM_VARIABLE: &str = "KUORUM_POD_CHECKSUM";

#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Pod {
    pub namespace: Option<String>,
    /// Identifies the pod template that this pod was made from.
    pub checksum: Option<String>,
    /// The client URLs of the StatefulSet's other pods. A member without data has no member list to take them from.
    pub sibling_urls: Vec<String>,
}

impl Pod {
    /// Describes this member's pod from the chart's environment variables. Returns `None` unless the member has
    /// `--auto-join`, and is named like its pod.
    pub fn of(config: &Config, options: &Options) -> Option<Self> {
        let name = &config.member.name;
        if !options.auto_join || nonempty_variable(NAME_VARIABLE)? != *name {
            return None;
        }

        // The pods of a StatefulSet have the URLs SCHEME://POD.DOMAIN:PORT, which differ only in POD.
        let own_url = config.cluster.advertise_client_urls.first().map_or("", |url| url.text());
        let mut sibling_urls = Vec::new();
        if let Some((scheme, domain_and_port)) = own_url.split_once(&format!("://{name}.")) {
            for other in config.cluster.initial.keys().filter(|other| are_siblings(name, other)) {
                sibling_urls.push(format!("{scheme}://{other}.{domain_and_port}"));
            }
        }

        Some(Self {
            namespace: nonempty_variable(NAMESPACE_VARIABLE),
            checksum: nonempty_variable(CHECKSUM_VARIABLE),
            sibling_urls,
        })
    }

    /// Returns the full name of the pod `name` in this pod's namespace.
    pub fn named<'a>(&'a self, name: &'a str) -> PodName<'a> {
        PodName { namespace: self.namespace.as_deref(), name }
    }
}

/// Returns true if these are the names of two different pods of one StatefulSet.
pub fn are_siblings(one: &str, other: &str) -> bool {
    one != other && stateful_set_of(one).is_some() && stateful_set_of(one) == stateful_set_of(other)
}

/// Returns the StatefulSet of a pod named `SET-ORDINAL`, or `None` for any other name.
fn stateful_set_of(pod: &str) -> Option<&str> {
    let (stateful_set, ordinal) = pod.rsplit_once('-')?;
    ordinal.parse::<u32>().is_ok().then_some(stateful_set)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn siblings_differ_only_in_their_ordinal() {
        assert!(are_siblings("shop-kuorum-0", "shop-kuorum-12"));
        assert!(!are_siblings("kuorum-0", "kuorum-0") && !are_siblings("kuorum-0", "kuorum-standby-0"));
        assert!(!are_siblings("a", "b") && !are_siblings("node-a", "node-b"));
    }
}
