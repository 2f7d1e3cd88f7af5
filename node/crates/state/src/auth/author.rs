//! Who asks, and what that lets them do.

use super::permission::Permissions;
use super::{ROOT, Refused, State};

/// Who asks for something, as an entry of the log names them. By default that is nobody.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Author {
    pub user: String,
    /// The auth revision at which the user was known; 0 for nobody.
    pub revision: u64,
}

/// The revision of an author who may do something at any auth revision.
pub const ANY_REVISION: u64 = u64::MAX;

impl Author {
    /// The cluster itself, which may do everything at any auth revision: a lease has to end even while users change.
    pub fn cluster() -> Author {
        Author { user: ROOT.to_owned(), revision: ANY_REVISION }
    }

    pub fn is_nobody(&self) -> bool {
        self.user.is_empty()
    }
}

/// The rights of a user on keys.
#[derive(Clone, Copy, Debug)]
pub enum Rights<'a> {
    All,
    Some(&'a Permissions),
}

impl State {
    /// Returns the rights of an author on keys.
    ///
    /// # Errors
    /// `NoName`, `OldRevision`, or `Denied` for a user who is no more.
    pub fn rights(&self, author: &Author) -> Result<Rights<'_>, Refused> {
        if !self.is_enabled {
            return Ok(Rights::All);
        }
        if author.revision == 0 {
            return Err(Refused::NoName);
        }
        // A later one is from before a restore, or this member lags behind. Then the caller asks again behind a barrier.
        if author.revision != self.revision && author.revision != ANY_REVISION {
            return Err(Refused::OldRevision);
        }
        let user = self.users.get(&author.user).ok_or(Refused::Denied)?;
        Ok(if user.is_root() { Rights::All } else { Rights::Some(user.permissions()) })
    }

    /// Whether an author may do what only root may. The auth revision does not matter, in etcd as here.
    pub fn check_root(&self, author: &Author) -> Result<(), Refused> {
        if !self.is_enabled {
            return Ok(());
        }
        if author.is_nobody() {
            return Err(Refused::NoName);
        }
        let user = self.users.get(&author.user).ok_or(Refused::NoUser)?;
        if user.is_root() { Ok(()) } else { Err(Refused::Denied) }
    }

    /// Whether an author is anybody at all.
    pub fn check_named(&self, author: &Author) -> Result<(), Refused> {
        if self.is_enabled && author.revision == 0 { Err(Refused::NoName) } else { Ok(()) }
    }

    /// Whether an author may see which roles a user has: users see their own.
    pub fn check_sees_user(&self, author: &Author, user: &str) -> Result<(), Refused> {
        self.check_root(author).or_else(|refused| if author.user == user { Ok(()) } else { Err(refused) })
    }

    /// Whether an author may see what a role permits: users see that of their own.
    pub fn check_sees_role(&self, author: &Author, role: &str) -> Result<(), Refused> {
        let has_role = || self.users.get(&author.user).is_some_and(|user| user.has(role));
        self.check_root(author).or_else(|refused| if has_role() { Ok(()) } else { Err(refused) })
    }
}
