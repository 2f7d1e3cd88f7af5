//! The rules that etcd's answers don't show, or that differ from etcd's.

use kuorum_proto::authpb::{Permission, permission::Type};

use super::change::AuthChange;
use super::*;

fn permission(kind: Type, key: &str, range_end: &str) -> Permission {
    Permission { perm_type: kind.into(), key: key.to_owned().into(), range_end: range_end.to_owned().into() }
}

#[test]
fn a_permission_is_narrowed_by_granting_it_again() {
    let mut role = Role::named("a");
    for granted in [permission(Type::Readwrite, "k", ""), permission(Type::Readwrite, "k", "m")] {
        role.grant(&granted).unwrap();
    }
    // etcd keeps both permissions for the second range, and so the wider one.
    role.grant(&permission(Type::Read, "k", "m")).unwrap();
    assert_eq!(role.permissions(), [permission(Type::Readwrite, "k", ""), permission(Type::Read, "k", "m")]);
}

#[test]
fn overlong_names_are_refused() {
    let mut state = AuthState::default();
    let add = |name: String| AuthChange::AddRole(kuorum_proto::etcdserverpb::AuthRoleAddRequest { name });
    assert!(state.change(&add("x".repeat(NAME_BYTES_MAX))).is_ok());
    assert_eq!(state.change(&add("x".repeat(NAME_BYTES_MAX + 1))), Err(AuthError::NameTooLong));
    assert_eq!(state.revision(), REVISION_INITIAL + 1);
}

#[test]
fn corrupt_records_are_detected() {
    let record =
        |name: &'static [u8], value: &'static [u8]| vec![(Bytes::from_static(name), Bytes::from_static(value))];
    for corrupt in [record(b"auth-state", b"1"), record(b"auth-user/a", b"\xff"), record(b"auth-other", b"")] {
        assert_eq!(AuthState::from_records(corrupt), None);
    }
}

#[test]
fn users_share_the_permissions_of_a_role_and_see_its_changes() {
    use kuorum_proto::etcdserverpb as pb;
    use kuorum_store::mvcc::key_ranges::KeySet as _;

    let mut state = AuthState::default();
    let grant = |role: &str, key, end| {
        let perm = Some(permission(Type::Read, key, end));
        AuthChange::GrantPermission(pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm })
    };
    let mut changes =
        vec![AuthChange::AddRole(pb::AuthRoleAddRequest { name: "shared".to_owned() }), grant("shared", "b", "c")];
    for name in ["ann", "bob"] {
        let has = |role: &str| {
            AuthChange::GrantRole(pb::AuthUserGrantRoleRequest { user: name.to_owned(), role: role.to_owned() })
        };
        changes.push(AuthChange::AddUser(pb::AuthUserAddRequest { name: name.to_owned(), ..Default::default() }));
        changes.push(AuthChange::AddRole(pb::AuthRoleAddRequest { name: name.to_owned() }));
        changes.extend([grant(name, "a", "b"), has(name), has("shared")]);
    }
    for change in &changes {
        state.change(change).unwrap();
    }
    let end_in_memory = |user: &str| {
        state.users[user].permissions().keys(KeyAccess::Read).containing_end(b"b").unwrap().unwrap().as_ptr()
    };
    assert_eq!(end_in_memory("ann"), end_in_memory("bob"));
    let reads = |state: &AuthState, end: &[u8]| state.users["bob"].permissions().permits(KeyAccess::Read, b"a", end);
    assert!(reads(&state, b"c") && !reads(&state, b"d"));
    let before = state.clone();
    state.change(&grant("shared", "c", "d")).unwrap();
    assert!(reads(&state, b"d") && !reads(&before, b"d"));
    state.change(&AuthChange::DeleteRole(pb::AuthRoleDeleteRequest { role: "shared".to_owned() })).unwrap();
    assert!(reads(&state, b"b") && !reads(&state, b"c"));
}

#[test]
fn a_permission_from_the_empty_key_permits_nothing_as_in_etcd() {
    let permission = authpb::Permission { range_end: "m".into(), ..Default::default() };
    let roles = vec![authpb::Role { name: "old".into(), key_permission: vec![permission] }];
    let users = vec![authpb::User { name: "ann".into(), roles: vec!["old".into()], ..Default::default() }];
    let records = AuthState::from_etcd(EtcdAuth { is_enabled: true, revision: 5, users, roles }).unwrap().to_records();
    let state = AuthState::from_records(records.into_iter().map(|(name, value)| (name.into(), value.into()))).unwrap();
    let reads =
        |state: &AuthState| [b"a", b"z"].map(|key| state.users["ann"].permissions().permits(KeyAccess::Read, key, b""));
    assert_eq!(reads(&state), [false, false]);
    assert_eq!(reads(&state.with_empty_keys_permitted("ann").unwrap()), [true, false]);
}
