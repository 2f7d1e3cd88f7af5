//! A user: a password, roles, and what these permit together.

use bytes::Bytes;
use kuorum_proto::authpb::{self, UserAddOptions};
use prost::Message as _;

use super::permission::Permissions;
use super::{AuthError, ROOT};

#[derive(Clone, Debug)]
pub(crate) struct User {
    stored: authpb::User,
    /// The union of the roles' permissions.
    permissions: Permissions,
}

impl PartialEq for User {
    /// Ignores `permissions`, which is derived from the roles.
    fn eq(&self, other: &Self) -> bool {
        self.stored == other.stored
    }
}

impl User {
    pub(super) fn new(mut stored: authpb::User) -> Self {
        stored.roles.sort_unstable();
        Self { stored, permissions: Permissions::default() }
    }

    pub(super) fn named(name: &str, options: UserAddOptions, password: Bytes) -> Self {
        let name = Bytes::copy_from_slice(name.as_bytes());
        Self::new(authpb::User { name, password, roles: Vec::new(), options: Some(options) })
    }

    /// The role names, sorted.
    pub(crate) fn roles(&self) -> &[String] {
        &self.stored.roles
    }

    pub(super) fn is_root(&self) -> bool {
        self.has_role(ROOT)
    }

    pub(super) fn has_role(&self, role: &str) -> bool {
        self.stored.roles.binary_search_by(|known| known.as_str().cmp(role)).is_ok()
    }

    pub(super) fn has_no_password(&self) -> bool {
        self.stored.options.is_some_and(|options| options.no_password)
    }

    /// The bcrypt hash.
    pub(super) fn password(&self) -> Bytes {
        self.stored.password.clone()
    }

    pub(super) fn set_password(&mut self, hash: Bytes) {
        self.stored.password = hash;
    }

    pub(super) fn permissions(&self) -> &Permissions {
        &self.permissions
    }

    pub(super) fn set_permissions(&mut self, permissions: Permissions) {
        self.permissions = permissions;
    }

    /// Returns false if the user already had the role.
    pub(super) fn grant(&mut self, role: &str) -> bool {
        let Err(position) = self.stored.roles.binary_search_by(|known| known.as_str().cmp(role)) else { return false };
        self.stored.roles.insert(position, role.to_owned());
        true
    }

    pub(super) fn revoke(&mut self, role: &str) -> Result<(), AuthError> {
        let before = self.stored.roles.len();
        self.stored.roles.retain(|known| known != role);
        if self.stored.roles.len() < before { Ok(()) } else { Err(AuthError::RoleNotGranted) }
    }

    pub(super) fn to_record(&self) -> Vec<u8> {
        self.stored.encode_to_vec()
    }
}
