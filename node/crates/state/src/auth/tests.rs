//! The rules that etcd's answers don't show, or that differ from etcd's.

use kuorum_proto::authpb::{Permission, permission::Type};

use super::change::Change;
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
fn names_that_no_row_can_have_are_refused() {
    let mut state = State::default();
    let add = |name: String| Change::AddRole(kuorum_proto::etcdserverpb::AuthRoleAddRequest { name });
    assert!(state.change(&add("x".repeat(NAME_BYTES_MAX))).is_ok());
    assert_eq!(state.change(&add("x".repeat(NAME_BYTES_MAX + 1))), Err(Refused::NameTooLong));
    assert_eq!(state.revision(), REVISION_INITIAL + 1);
}

#[test]
fn rows_that_can_not_be_read_are_seen() {
    let row = |name: &'static [u8], value: &'static [u8]| vec![(Bytes::from_static(name), Bytes::from_static(value))];
    for damaged in [row(b"auth-state", b"1"), row(b"auth-user/a", b"\xff"), row(b"auth-other", b"")] {
        assert_eq!(State::from_rows(damaged), None);
    }
}

#[test]
fn users_share_the_permissions_of_a_role_and_see_its_changes() {
    use kuorum_proto::etcdserverpb as pb;
    use kuorum_store::mvcc::key_ranges::KeySet as _;

    let mut state = State::default();
    let grant = |role: &str, key, end| {
        let perm = Some(permission(Type::Read, key, end));
        Change::GrantPermission(pb::AuthRoleGrantPermissionRequest { name: role.to_owned(), perm })
    };
    let mut changes =
        vec![Change::AddRole(pb::AuthRoleAddRequest { name: "shared".to_owned() }), grant("shared", "b", "c")];
    for name in ["ann", "bob"] {
        let has = |role: &str| {
            Change::GrantRole(pb::AuthUserGrantRoleRequest { user: name.to_owned(), role: role.to_owned() })
        };
        changes.push(Change::AddUser(pb::AuthUserAddRequest { name: name.to_owned(), ..Default::default() }));
        changes.push(Change::AddRole(pb::AuthRoleAddRequest { name: name.to_owned() }));
        changes.extend([grant(name, "a", "b"), has(name), has("shared")]);
    }
    for change in &changes {
        state.change(change).unwrap();
    }
    let end_in_memory =
        |user: &str| state.users[user].permissions().keys(Access::Read).end_around(b"b").unwrap().unwrap().as_ptr();
    assert_eq!(end_in_memory("ann"), end_in_memory("bob"));
    let reads = |state: &State, end: &[u8]| state.users["bob"].permissions().permit(Access::Read, b"a", end);
    assert!(reads(&state, b"c") && !reads(&state, b"d"));
    let before = state.clone();
    state.change(&grant("shared", "c", "d")).unwrap();
    assert!(reads(&state, b"d") && !reads(&before, b"d"));
    state.change(&Change::DeleteRole(pb::AuthRoleDeleteRequest { role: "shared".to_owned() })).unwrap();
    assert!(reads(&state, b"b") && !reads(&state, b"c"));
}
