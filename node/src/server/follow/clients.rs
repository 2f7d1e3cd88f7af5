//! Decides which clients of the running etcd may fail after the takeover. The migration guide has a row for each code.

use std::borrow::Cow;

use kuorum_member::follower::ClientWarning;
use serde::Deserialize;

/// The patch release of an etcd 3.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Release {
    minor: u32,
    patch: u32,
}

#[derive(Clone, Copy)]
pub(super) struct RunningEtcd {
    /// `None` if it does not answer. It then counts as the oldest.
    pub(super) release: Option<Release>,
    pub(super) has_auth: bool,
    pub(super) has_simple_tokens: bool,
}

const LOGIN_REQUIRED: ClientWarning = warning(
    "login-required",
    "with authentication, this etcd may serve the member list, status, alarms and leases without a login, and \
     let anybody compact. Kuorum does not. Patroni up to 4.1.0 then makes PostgreSQL read-only, or fails at its \
     next start: first update the clients, and etcd to its last patch release",
);
const STRICTER_PERMISSIONS: ClientWarning = warning(
    "stricter-permissions",
    "Kuorum checks permissions that this etcd may not: in transactions, for the keys of a lease, and for a \
     watch to the end of the keyspace. First grant each user the keys that it uses",
);
const TOKENS_END: ClientWarning = warning(
    "tokens-end",
    "the takeover ends all tokens. jetcd 0.8.6 and Patroni 3.0.2 do not log in again to renew a lease, and so \
     lose it. A jetcd watch may later get events twice. Update Patroni first, and restart jetcd programs right \
     after the takeover",
);
const OLDER_API: ClientWarning = warning(
    "older-api",
    "this etcd may be older than 3.6.6, and Kuorum answers some calls as 3.7 does: first check the clients for \
     the v2 API, the peer port, watches at a negative or future revision, and weak TLS",
);

const fn warning(code: &'static str, text: &'static str) -> ClientWarning {
    ClientWarning { code: Cow::Borrowed(code), text: Cow::Borrowed(text) }
}

impl Release {
    /// Reads the body of `/version`.
    pub(super) fn of_page(page: &[u8]) -> Option<Self> {
        #[derive(Deserialize)]
        struct Versions {
            etcdserver: String,
        }
        let Versions { etcdserver } = serde_json::from_slice(page).ok()?;
        let mut numbers = etcdserver.strip_prefix("3.")?.split(['.', '-', '+']);
        Some(Self { minor: numbers.next()?.parse().ok()?, patch: numbers.next()?.parse().ok()? })
    }
}

impl RunningEtcd {
    pub(super) fn warnings(self) -> Vec<ClientWarning> {
        let mut warnings = Vec::new();
        if self.has_auth && self.lacks_change(&[(4, 42), (5, 28), (6, 9)]) {
            warnings.push(LOGIN_REQUIRED);
        }
        if self.has_auth && self.lacks_change(&[(5, 33), (6, 14), (7, 1)]) {
            warnings.push(STRICTER_PERMISSIONS);
        }
        if self.has_auth && self.has_simple_tokens {
            warnings.push(TOKENS_END);
        }
        if self.lacks_change(&[(6, 6)]) {
            warnings.push(OLDER_API);
        }
        warnings
    }

    /// `since` has the minor and the patch number of the change's first release on each branch, the oldest first.
    fn lacks_change(self, since: &[(u32, u32)]) -> bool {
        let Some(release) = self.release else { return true };
        let first = since.iter().find(|(minor, _)| *minor >= release.minor);
        first.is_some_and(|&(minor, patch)| release < Release { minor, patch })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_release_is_warned_of_the_changes_that_it_lacks() {
        let all = [LOGIN_REQUIRED, STRICTER_PERMISSIONS, TOKENS_END, OLDER_API];
        for (version, has_auth, expected) in [
            ("unknown", true, &all[..]),
            ("3.4.23", true, &all),
            ("3.4.42", true, &all[1..]),
            ("3.5.27", true, &all),
            ("3.5.33", true, &all[2..]),
            ("3.6.8", true, &all[..3]),
            ("3.7.0-rc.1", true, &all[1..3]),
            ("3.7.3", true, &all[2..3]),
            ("3.4.23", false, &all[3..]),
            ("3.7.3", false, &[]),
        ] {
            let release = Release::of_page(format!(r#"{{"etcdserver":"{version}"}}"#).as_bytes());
            assert_eq!(RunningEtcd { release, has_auth, has_simple_tokens: true }.warnings(), expected, "{version}");
        }
        let guide = include_str!("../../../docs/migrating-from-etcd.md");
        assert!(all.iter().all(|warning| guide.contains(&format!("| `{}` |", warning.code))));
    }
}
