//! Starts the servers of every row. Both stores get the same flags, and the report names each that is not a default.

use kuorum_tests::certificates::Secured;
use kuorum_tests::cluster::Cluster;
use kuorum_tests::member::Member;
use kuorum_tests::subject::Subject;

/// The flags besides names, addresses and certificates. Some rows write far more than the default quota of 2 GiB.
pub(crate) const FLAGS: [&str; 1] = ["--quota-backend-bytes=100000000000"];

/// Starts a lone member, and waits until it answers.
pub(crate) fn member(subject: &Subject, secured: Option<&Secured>) -> Member {
    cluster(subject, 1, secured).members.remove(0)
}

/// Starts a cluster, and waits until it has a leader.
pub(crate) fn cluster(subject: &Subject, count: usize, secured: Option<&Secured>) -> Cluster {
    cluster_with(subject, count, secured, &[])
}

/// Like [`cluster`], with the further flags that the description of a row names.
pub(crate) fn cluster_with(subject: &Subject, count: usize, secured: Option<&Secured>, flags: &[&str]) -> Cluster {
    let mut cluster = configure(subject, count, secured, flags);
    kuorum_tests::block_on(cluster.start());
    cluster
}

/// [`Cluster::new`] would raise the election timeout, and with it the time of a failover.
fn configure(subject: &Subject, count: usize, secured: Option<&Secured>, flags: &[&str]) -> Cluster {
    Cluster::with_only(subject, count, &[&FLAGS, flags].concat(), secured)
}

/// The settings that are not defaults. The servers inherit the `environment`, in which `ETCD_*` variables set flags.
pub(crate) fn settings(environment: impl Iterator<Item = (String, String)>) -> Vec<String> {
    let variables = environment.filter(|(name, _)| name.starts_with("ETCD_") || name == "KUORUM_LIMITS");
    FLAGS.map(String::from).into_iter().chain(variables.map(|(name, value)| format!("{name}={value}"))).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_gets_no_flag_that_the_report_does_not_name() {
        let subject = Subject::shipped();
        for member in &mut configure(&subject, 3, None, &[]).members {
            member.flags.retain(|flag| !flag.starts_with("--initial-cluster="));
            assert_eq!(member.flags, settings(std::iter::empty()));
        }
    }

    #[test]
    fn the_report_names_flags_from_the_environment() {
        let environment = [("HOME", "/"), ("ETCD_ELECTION_TIMEOUT", "3000")];
        let named = settings(environment.into_iter().map(|(name, value)| (name.into(), value.into())));
        assert_eq!(named[FLAGS.len()..], ["ETCD_ELECTION_TIMEOUT=3000"]);
    }
}
