//! A user's key permissions: the union of the permissions of the user's roles.
//!
//! Each role merges its own ranges, and its users share them. A check looks into a few roles one by one. For a user
//! with more, those are the largest, and the others are merged once. So a lookup's cost does not grow with the roles,
//! and a large role is not copied for each of its users.

use std::cmp::Reverse;
use std::sync::{Arc, OnceLock};

use kuorum_proto::authpb::{Permission, permission};
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::key_ranges::{KeyRanges, KeySet};

use super::role::Role;

/// The roles of a user that are looked up one by one.
const SEPARATE_ROLES_MAX: usize = 8;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum KeyAccess {
    Read,
    Write,
}

/// The permissions of a user. A request may span adjacent ranges, even of different roles.
#[derive(Clone, Default, Debug)]
pub struct Permissions {
    /// The largest first.
    roles: Vec<Arc<Role>>,
    /// The keys of the roles after [`SEPARATE_ROLES_MAX`], merged at the first check that needs them.
    merged: OnceLock<Arc<RoleKeys>>,
}

/// The keys to which a user has one kind of access.
struct PermittedKeys<'a> {
    permissions: &'a Permissions,
    access: KeyAccess,
}

/// The keys that one role may read, and those that it may write.
#[derive(Default, Debug)]
pub(super) struct RoleKeys {
    read: KeyRanges,
    write: KeyRanges,
}

impl Permissions {
    pub(super) fn of(mut roles: Vec<Arc<Role>>) -> Self {
        roles.sort_by_key(|role| Reverse(role.permissions().len()));
        Self { roles, merged: OnceLock::new() }
    }

    /// Whether `access` is permitted for every key in the range.
    pub(crate) fn permits(&self, access: KeyAccess, key: &[u8], range_end: &[u8]) -> bool {
        self.keys(access).covers(range_of(key, range_end))
    }

    /// The union of all roles' ranges. Takes time for each range, so it is not for checks.
    pub fn union(&self, access: KeyAccess) -> KeyRanges {
        let mut union = KeyRanges::default();
        self.roles.iter().flat_map(|role| role.keys().for_access(access).iter()).for_each(|range| union.insert(range));
        union
    }

    pub fn keys(&self, access: KeyAccess) -> impl KeySet {
        PermittedKeys { permissions: self, access }
    }

    /// The sets that a lookup searches.
    fn sets(&self) -> impl Iterator<Item = &RoleKeys> {
        let (separate, others) = self.roles.split_at(self.roles.len().min(SEPARATE_ROLES_MAX));
        let merge = || Arc::new(RoleKeys::of(others.iter().flat_map(|role| role.permissions())));
        let merged = (!others.is_empty()).then(|| &**self.merged.get_or_init(merge));
        separate.iter().map(|role| role.keys()).chain(merged)
    }
}

impl KeySet for PermittedKeys<'_> {
    fn containing_end(&self, key: &[u8]) -> Option<Option<&[u8]>> {
        self.permissions.sets().find_map(|keys| keys.for_access(self.access).containing_end(key))
    }
}

impl RoleKeys {
    pub(super) fn of<'a>(permissions: impl IntoIterator<Item = &'a Permission>) -> Self {
        let mut keys = Self::default();
        for permission in permissions {
            // etcd stored such permissions until 3.4.25 and 3.5.8. They permit nothing there.
            if permission.key.is_empty() {
                continue;
            }
            let range = range_of(&permission.key, &permission.range_end);
            // As in etcd, an unknown permission type permits nothing.
            let kind = permission::Type::try_from(permission.perm_type);
            if matches!(kind, Ok(permission::Type::Read | permission::Type::Readwrite)) {
                keys.read.insert(range);
            }
            if matches!(kind, Ok(permission::Type::Write | permission::Type::Readwrite)) {
                keys.write.insert(range);
            }
        }
        keys
    }

    fn for_access(&self, access: KeyAccess) -> &KeyRanges {
        match access {
            KeyAccess::Read => &self.read,
            KeyAccess::Write => &self.write,
        }
    }
}

/// Parses a wire range. The smallest key is a single zero byte, so "all keys" begins there.
fn range_of<'a>(key: &'a [u8], range_end: &'a [u8]) -> KeyRange<'a> {
    match KeyRange::from_wire(key, range_end) {
        KeyRange::From([]) => KeyRange::From(&[0]),
        range => range,
    }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::authpb;
    use proptest::prelude::*;

    use super::*;

    /// A user with one role for each list.
    fn with_roles(lists: &[&[Permission]]) -> Permissions {
        let role =
            |list: &&[Permission]| Role::new(authpb::Role { key_permission: list.to_vec(), ..Default::default() });
        Permissions::of(lists.iter().map(role).map(Arc::new).collect())
    }

    fn permission(kind: permission::Type, key: &str, range_end: &str) -> Permission {
        Permission { perm_type: kind.into(), key: key.to_owned().into(), range_end: range_end.to_owned().into() }
    }

    #[test]
    fn a_request_may_span_adjacent_permissions() {
        use permission::Type::{Read, Readwrite, Write};
        let permissions = [
            permission(Read, "a", "b"),
            permission(Readwrite, "b", "d"),
            permission(Write, "e", ""),
            permission(Read, "x", "\0"),
            permission(Read, "\0", "a"),
        ];
        let permissions = with_roles(&[&permissions[..1], &permissions[1..]]);
        let reads = |key: &str, end: &str| permissions.permits(KeyAccess::Read, key.as_bytes(), end.as_bytes());
        let writes = |key: &str, end: &str| permissions.permits(KeyAccess::Write, key.as_bytes(), end.as_bytes());
        assert!(reads("a", "d") && reads("\0", "d") && reads("c", "") && reads("z", "\0"));
        assert!(!reads("a", "e") && !reads("d", "") && !reads("e", "") && !reads("c", "\0") && !reads("\0", "\0"));
        assert!(writes("b", "d") && writes("e", "") && writes("e", "e\0"));
        assert!(!writes("a", "") && !writes("e", "f") && !writes("e\0", "") && !writes("x", ""));
    }

    #[test]
    fn permissions_may_add_up_to_all_keys() {
        let halves = [permission(permission::Type::Read, "\0", "m"), permission(permission::Type::Read, "m", "\0")];
        assert!(with_roles(&[&halves]).permits(KeyAccess::Read, b"\0", b"\0"));
        assert!(!with_roles(&[&halves[1..]]).permits(KeyAccess::Read, b"\0", b"\0"));
    }

    #[test]
    fn a_lookup_searches_few_sets_however_many_roles_there_are() {
        let tenants =
            Vec::from_iter((0..1_000).map(|tenant| [permission(permission::Type::Read, &format!("{tenant}"), "")]));
        let user = with_roles(&Vec::from_iter(tenants.iter().map(|list| &list[..])));
        assert_eq!(user.sets().count(), SEPARATE_ROLES_MAX + 1);
        for tenant in 0..=1_000 {
            assert_eq!(user.permits(KeyAccess::Read, format!("{tenant}").as_bytes(), b""), tenant < 1_000);
        }
    }

    proptest! {
        #[test]
        fn several_roles_permit_what_their_permissions_permit_when_joined(
            roles in prop::collection::vec(prop::collection::vec((0..3, "[\0ab]{1,2}", "[\0ab]{0,2}"), 0..3), 0..14),
            asked in prop::collection::vec(("[\0ab]{0,3}", "[\0ab]{0,3}"), 32),
        ) {
            let granted = |(kind, key, end): &(i32, String, String)| permission((*kind).try_into().unwrap(), key, end);
            let lists: Vec<Vec<Permission>> = roles.iter().map(|list| list.iter().map(granted).collect()).collect();
            let user = with_roles(&lists.iter().map(Vec::as_slice).collect::<Vec<_>>());
            let joined = RoleKeys::of(&lists.concat());
            for (key, end) in &asked {
                for access in [KeyAccess::Read, KeyAccess::Write] {
                    let (range, keys) = (range_of(key.as_bytes(), end.as_bytes()), joined.for_access(access));
                    let is_one = matches!(range, KeyRange::One(_)) || range.is_empty();
                    let expected = if is_one { keys.contains(range.start()) } else { keys.uncovered(range).is_empty() };
                    prop_assert_eq!(user.permits(access, key.as_bytes(), end.as_bytes()), expected, "{:?}", range);
                }
            }
        }
    }
}
