//! A user: a password, roles, and what these permit together.

use bytes::Bytes;
use kuorum_proto::authpb::{self, UserAddOptions};
use prost::Message as _;

use super::permission::Permissions;
use super::{ROOT, Refused};

#[derive(Clone, Debug)]
pub(crate) struct User {
    kept: authpb::User,
    /// The union of the roles' permissions.
    permissions: Permissions,
}

impl PartialEq for User {
    /// Ignores `permissions`, which is derived from the roles.
    fn eq(&self, other: &User) -> bool {
        self.kept == other.kept
    }
}

impl User {
    pub(super) fn new(mut kept: authpb::User) -> User {
        kept.roles.sort_unstable();
        User { kept, permissions: Permissions::default() }
    }

    pub(super) fn named(name: &str, options: UserAddOptions, password: Bytes) -> User {
        let name = Bytes::copy_from_slice(name.as_bytes());
        User::new(authpb::User { name, password, roles: Vec::new(), options: Some(options) })
    }

    /// The role names, sorted.
    pub(crate) fn roles(&self) -> &[String] {
        &self.kept.roles
    }

    pub(super) fn is_root(&self) -> bool {
        self.has(ROOT)
    }

    pub(super) fn has(&self, role: &str) -> bool {
        self.kept.roles.iter().any(|known| known == role)
    }

    pub(super) fn has_no_password(&self) -> bool {
        self.kept.options.is_some_and(|options| options.no_password)
    }

    /// The bcrypt hash.
    pub(super) fn password(&self) -> Bytes {
        self.kept.password.clone()
    }

    pub(super) fn set_password(&mut self, hash: Bytes) {
        self.kept.password = hash;
    }

    pub(super) fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    pub(super) fn set_permissions(&mut self, permissions: Permissions) {
        self.permissions = permissions;
    }

    /// Returns false if the user already had the role.
    pub(super) fn grant(&mut self, role: &str) -> bool {
        match self.kept.roles.binary_search_by(|known| known.as_str().cmp(role)) {
            Ok(_) => false,
            Err(place) => {
                self.kept.roles.insert(place, role.to_owned());
                true
            }
        }
    }

    pub(super) fn revoke(&mut self, role: &str) -> Result<(), Refused> {
        let before = self.kept.roles.len();
        self.kept.roles.retain(|known| known != role);
        if self.kept.roles.len() < before { Ok(()) } else { Err(Refused::RoleNotGranted) }
    }

    pub(super) fn to_row(&self) -> Vec<u8> {
        self.kept.encode_to_vec()
    }
}
