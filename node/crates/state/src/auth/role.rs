//! A role: a list of permissions under a name.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kuorum_proto::authpb::{self, Permission};
use prost::Message as _;

use super::AuthError;
use super::permission::RoleKeys;

#[derive(Clone, Debug)]
pub(crate) struct Role {
    stored: authpb::Role,
    /// The merged ranges, built at the first check after a change. So a series of grants merges them once.
    keys: OnceLock<Arc<RoleKeys>>,
}

impl PartialEq for Role {
    /// Ignores `keys`, which is derived from the permissions.
    fn eq(&self, other: &Self) -> bool {
        self.stored == other.stored
    }
}

impl Role {
    pub(super) fn new(stored: authpb::Role) -> Self {
        Self { stored, keys: OnceLock::new() }
    }

    pub(super) fn named(name: &str) -> Self {
        Self::new(authpb::Role { name: Bytes::copy_from_slice(name.as_bytes()), key_permission: Vec::new() })
    }

    /// The permissions, sorted by key.
    pub(crate) fn permissions(&self) -> &[Permission] {
        &self.stored.key_permission
    }

    pub(super) fn keys(&self) -> &RoleKeys {
        self.keys.get_or_init(|| Arc::new(RoleKeys::of(self.permissions())))
    }

    pub(super) fn has_empty_key(&self) -> bool {
        self.permissions().iter().any(|permission| permission.key.is_empty())
    }

    /// The role with the smallest key in place of each empty one that begins a range.
    pub(super) fn with_empty_keys_as_smallest(&self) -> Self {
        let mut role = self.clone();
        for permission in role.permissions_mut() {
            if permission.key.is_empty() && !permission.range_end.is_empty() {
                permission.key = Bytes::from_static(&[0]);
            }
        }
        role
    }

    fn permissions_mut(&mut self) -> &mut Vec<Permission> {
        self.keys.take();
        &mut self.stored.key_permission
    }

    /// Adds a permission, or changes the one for the same range.
    ///
    /// # Errors
    /// `BadChange` when the range is empty.
    pub(super) fn grant(&mut self, permission: &Permission) -> Result<(), AuthError> {
        let Permission { key, range_end, perm_type } = permission;
        if key.is_empty() || !(range_end.is_empty() || range_end[..] == [0] || key < range_end) {
            return Err(AuthError::BadChange);
        }
        let permissions = self.permissions_mut();
        // etcd finds an existing permission for the range only if it is the first with that key. Otherwise it keeps
        // both, and the permission can't be narrowed.
        match permissions.iter_mut().find(|known| known.key == *key && known.range_end == *range_end) {
            Some(known) => known.perm_type = *perm_type,
            None => {
                let position = permissions.partition_point(|known| known.key <= *key);
                // Copies, since a slice would keep the whole entry in memory.
                let (key, range_end) = (Bytes::copy_from_slice(key), Bytes::copy_from_slice(range_end));
                permissions.insert(position, Permission { perm_type: *perm_type, key, range_end });
            }
        }
        Ok(())
    }

    pub(super) fn revoke(&mut self, key: &[u8], range_end: &[u8]) -> Result<(), AuthError> {
        let permissions = self.permissions_mut();
        let before = permissions.len();
        permissions.retain(|known| known.key != key || known.range_end != range_end);
        if permissions.len() < before { Ok(()) } else { Err(AuthError::PermissionNotGranted) }
    }

    pub(super) fn to_record(&self) -> Vec<u8> {
        self.stored.encode_to_vec()
    }
}
