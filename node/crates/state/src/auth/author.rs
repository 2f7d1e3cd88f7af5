//! The user behind a request, and that user's rights.

use super::permission::Permissions;
use super::{AuthError, AuthState, ROOT};

/// The user behind a request, as recorded in its Raft entry. The default is anonymous.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Author {
    pub user: String,
    /// The auth revision at which the user was authenticated. 0 if anonymous.
    pub revision: u64,
}

/// An auth revision that is never stale.
pub const ANY_REVISION: u64 = u64::MAX;

impl Author {
    /// The cluster itself, which is root at any auth revision: a lease must expire even while users change.
    pub fn cluster() -> Self {
        Self { user: ROOT.to_owned(), revision: ANY_REVISION }
    }

    pub fn is_anonymous(&self) -> bool {
        self.user.is_empty()
    }
}

#[derive(Clone, Copy, Debug)]
pub enum KeyRights<'a> {
    All,
    Some(&'a Permissions),
}

impl AuthState {
    /// Returns the rights of an author on keys.
    ///
    /// # Errors
    /// `NoName`, `OldRevision`, or `Denied` for a deleted user.
    pub fn rights(&self, author: &Author) -> Result<KeyRights<'_>, AuthError> {
        if !self.is_enabled {
            return Ok(KeyRights::All);
        }
        if author.revision == 0 {
            return Err(AuthError::NoName);
        }
        // A later revision predates a restore, or this member lags. The caller then retries after a read barrier.
        if author.revision != self.revision && author.revision != ANY_REVISION {
            return Err(AuthError::OldRevision);
        }
        let user = self.users.get(&author.user).ok_or(AuthError::Denied)?;
        Ok(if user.is_root() { KeyRights::All } else { KeyRights::Some(user.permissions()) })
    }

    /// Requires the root role. As in etcd, the auth revision is not checked.
    pub fn check_root(&self, author: &Author) -> Result<(), AuthError> {
        if !self.is_enabled {
            return Ok(());
        }
        if author.is_anonymous() {
            return Err(AuthError::NoName);
        }
        let user = self.users.get(&author.user).ok_or(AuthError::NoUser)?;
        if user.is_root() { Ok(()) } else { Err(AuthError::Denied) }
    }

    /// Requires the root role or [`super::MONITOR_ROLE`]. The user's present roles count, whatever the age of its token.
    pub fn check_monitor(&self, author: &Author) -> Result<(), AuthError> {
        let has_role = self.users.get(&author.user).is_some_and(|user| user.has_role(super::MONITOR_ROLE));
        if has_role { Ok(()) } else { self.check_root(author) }
    }

    pub fn check_authenticated(&self, author: &Author) -> Result<(), AuthError> {
        if self.is_enabled && author.revision == 0 { Err(AuthError::NoName) } else { Ok(()) }
    }

    /// Checks that an author may list a user's roles. Users may list their own.
    pub fn check_may_get_user(&self, author: &Author, user: &str) -> Result<(), AuthError> {
        self.check_root(author).or_else(|refused| if author.user == user { Ok(()) } else { Err(refused) })
    }

    /// Checks that an author may list a role's permissions. Users may list those of their own roles.
    pub fn check_may_get_role(&self, author: &Author, role: &str) -> Result<(), AuthError> {
        let has_role = || self.users.get(&author.user).is_some_and(|user| user.has_role(role));
        self.check_root(author).or_else(|refused| if has_role() { Ok(()) } else { Err(refused) })
    }
}
