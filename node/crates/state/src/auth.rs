//! RBAC: users, roles and permissions.
//!
//! The rules are etcd's. A role grants read or write access to key ranges. A user has the union of the permissions of
//! their roles. The role `root` permits everything, and alone may change users and roles. Permissions are enforced only
//! while authentication is enabled.
//!
//! ```text
//! apply -> AuthWriter -> AuthState, after each commit -> Auth -> the API layer
//! ```
//!
//! Apply owns the [`AuthState`] and changes it entry by entry ([`change`]). Other threads read it through [`Auth`], as
//! of the last commit. Each change raises the *auth revision*. An entry names its user and the auth revision at which
//! that user was authenticated ([`Author`]). Apply authorizes the entry again and refuses an older auth revision, so a
//! revoked permission is never used.
//!
//! Nothing here reads a clock or draws a random number: [`token`] and [`password`] get both from their callers.

mod author;
pub mod change;
mod error;
pub mod password;
mod permission;
mod role;
#[cfg(test)]
mod tests;
pub mod token;
mod user;
mod view;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_proto::authpb;
use prost::Message as _;

pub use author::{ANY_REVISION, Author, KeyRights};
pub use error::AuthError;
pub use permission::KeyAccess;
pub use view::{Auth, AuthView, AuthWriter};

use self::permission::Permissions;
use self::role::Role;
use self::user::User;

/// The user and the role that may do everything.
pub(crate) const ROOT: &str = "root";
/// The role that opens the status of the cluster, without its secrets. An administrator adds it like any other role.
pub const MONITOR_ROLE: &str = "kuorum-monitor";
/// The longest user or role name. Names are part of record keys, which the storage engine bounds, and of keys in etcd's
/// snapshots, where the bound is 32 KiB.
pub const NAME_BYTES_MAX: usize = 30 << 10;

/// The auth revision of a cluster in which no user or role was ever changed, as in etcd.
const REVISION_INITIAL: u64 = 1;

/// Record keys in the store's `sys` keyspace. The name of a user or a role follows the prefix.
const STATE_KEY: &[u8] = b"auth-state";
const USER_PREFIX: &[u8] = b"auth-user/";
const ROLE_PREFIX: &[u8] = b"auth-role/";
/// The common prefix of the keys above.
pub const RECORD_PREFIX: &[u8] = b"auth-";

/// All users and roles, as of an entry.
#[derive(Clone, PartialEq, Debug)]
pub struct AuthState {
    is_enabled: bool,
    revision: u64,
    users: BTreeMap<String, Arc<User>>,
    roles: BTreeMap<String, Arc<Role>>,
}

impl Default for AuthState {
    fn default() -> Self {
        Self { is_enabled: false, revision: REVISION_INITIAL, users: BTreeMap::new(), roles: BTreeMap::new() }
    }
}

/// The contents of the auth buckets in etcd's database.
pub struct EtcdAuth {
    pub is_enabled: bool,
    pub revision: u64,
    pub users: Vec<authpb::User>,
    pub roles: Vec<authpb::Role>,
}

impl AuthState {
    pub fn is_enabled(&self) -> bool {
        self.is_enabled
    }

    pub fn revision(&self) -> u64 {
        self.revision
    }

    /// The names of all users, in order.
    pub fn users(&self) -> impl Iterator<Item = &String> {
        self.users.keys()
    }

    /// The names of all roles, in order.
    pub fn roles(&self) -> impl Iterator<Item = &String> {
        self.roles.keys()
    }

    /// The roles of a user, in order.
    pub fn roles_of(&self, user: &str) -> Result<&[String], AuthError> {
        self.users.get(user).map(|user| user.roles()).ok_or(AuthError::NoUser)
    }

    /// Returns the permissions of a role. Those of `root` are implicit, not stored.
    pub fn permissions_of(&self, role: &str) -> Result<Vec<authpb::Permission>, AuthError> {
        let known = self.roles.get(role).ok_or(AuthError::NoRole)?;
        if role == ROOT {
            return Ok(vec![authpb::Permission {
                perm_type: authpb::permission::Type::Readwrite.into(),
                key: Bytes::new(),
                range_end: Bytes::from_static(&[0]),
            }]);
        }
        Ok(known.permissions().to_vec())
    }

    /// The bcrypt hash of a user's password.
    ///
    /// # Errors
    /// The reason why this user can't log in with a password.
    pub fn password_of(&self, user: &str) -> Result<Bytes, AuthError> {
        if !self.is_enabled {
            return Err(AuthError::NotEnabled);
        }
        let user = self.users.get(user).ok_or(AuthError::WrongPassword)?;
        if user.has_no_password() { Err(AuthError::PasswordOfNone) } else { Ok(user.password()) }
    }

    /// The state as Kuorum 0.4.0 reads it for this user, where a range from the empty key permits its keys. `None` if
    /// the user has no such permission.
    pub(crate) fn with_empty_keys_permitted(&self, user: &str) -> Option<Self> {
        let mut widened = None;
        for name in self.roles_of(user).ok()? {
            if let Some(role) = self.roles.get(name).filter(|role| role.has_empty_key()) {
                let state = widened.get_or_insert_with(|| self.clone());
                state.roles.insert(name.clone(), Arc::new(role.with_empty_keys_as_smallest()));
                state.link_roles([user.to_owned()]);
            }
        }
        widened
    }

    // ---- records

    /// Loads the state from the records whose keys begin with [`RECORD_PREFIX`]. `None` if one is corrupt.
    pub fn from_records(records: impl IntoIterator<Item = (Bytes, Bytes)>) -> Option<Self> {
        let mut state = Self::default();
        for (name, record) in records {
            if let Some(name) = name.strip_prefix(USER_PREFIX) {
                let user = User::new(authpb::User::decode(record).ok()?);
                state.users.insert(String::from_utf8(name.to_vec()).ok()?, Arc::new(user));
            } else if let Some(name) = name.strip_prefix(ROLE_PREFIX) {
                let role = Role::new(authpb::Role::decode(record).ok()?);
                state.roles.insert(String::from_utf8(name.to_vec()).ok()?, Arc::new(role));
            } else if name == STATE_KEY {
                let (is_enabled, revision) = record.split_first()?;
                state.is_enabled = *is_enabled != 0;
                state.revision = u64::from_be_bytes(revision.try_into().ok()?);
            } else {
                return None;
            }
        }
        let users: Vec<String> = state.users.keys().cloned().collect();
        state.link_roles(users);
        Some(state)
    }

    /// Makes a state from etcd's users and roles.
    pub fn from_etcd(EtcdAuth { is_enabled, revision, users, roles }: EtcdAuth) -> Option<Self> {
        let name_of = |name: &Bytes| {
            let name = String::from_utf8(name.to_vec()).ok()?;
            (!name.is_empty() && name.len() <= NAME_BYTES_MAX).then_some(name)
        };
        let user = |user: authpb::User| Some((name_of(&user.name)?, Arc::new(User::new(user))));
        let role = |role: authpb::Role| Some((name_of(&role.name)?, Arc::new(Role::new(role))));
        let users = users.into_iter().map(user).collect::<Option<_>>()?;
        let roles = roles.into_iter().map(role).collect::<Option<_>>()?;
        // Users are linked to their roles when the records are loaded.
        Some(Self { is_enabled, revision: revision.max(REVISION_INITIAL), users, roles })
    }

    /// All records, in no order.
    pub fn to_records(&self) -> Vec<(Vec<u8>, Vec<u8>)> {
        let users = self.users.iter().map(|(name, user)| (record_key(USER_PREFIX, name), user.to_record()));
        let roles = self.roles.iter().map(|(name, role)| (record_key(ROLE_PREFIX, name), role.to_record()));
        users.chain(roles).chain([(STATE_KEY.to_vec(), self.state_record())]).collect()
    }

    /// The users and the roles in etcd's encoding, by name.
    pub fn to_etcd(&self) -> [Vec<(Vec<u8>, Vec<u8>)>; 2] {
        let users = self.users.iter().map(|(name, user)| (name.clone().into_bytes(), user.to_record()));
        let roles = self.roles.iter().map(|(name, role)| (name.clone().into_bytes(), role.to_record()));
        [users.collect(), roles.collect()]
    }

    fn state_record(&self) -> Vec<u8> {
        [&[u8::from(self.is_enabled)][..], &self.revision.to_be_bytes()].concat()
    }

    /// Links these users to their roles again, after a user or a role has changed.
    fn link_roles(&mut self, users: impl IntoIterator<Item = String>) {
        for name in users {
            let Some(user) = self.users.get_mut(&name) else { continue };
            let roles = user.roles().iter().filter_map(|role| self.roles.get(role));
            let permissions = Permissions::of(roles.cloned().collect());
            Arc::make_mut(user).set_permissions(permissions);
        }
    }
}

fn record_key(prefix: &[u8], name: &str) -> Vec<u8> {
    [prefix, name.as_bytes()].concat()
}
