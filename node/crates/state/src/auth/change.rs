//! RBAC changes: their encoding in an entry, and the rules that apply them.
//!
//! The rules are pure. Apply calls them in entry order, and writes the records that they return.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use kuorum_proto::authpb::Permission;
use kuorum_proto::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest,
    AuthRoleRevokePermissionRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest, InternalAuthenticateRequest, InternalRaftRequest,
};

use super::role::Role;
use super::user::User;
use super::{Author, NAME_BYTES_MAX, ROLE_ROWS, ROOT, Refused, RowChange, STATE_ROW, State, USER_ROWS, row_name};

/// A change of users or roles, or a login. The messages are etcd's, and never hold a password in plain text.
#[derive(Clone, PartialEq, Debug)]
pub enum Change {
    Enable,
    Disable,
    /// Issues a token. No record changes.
    Authenticate(InternalAuthenticateRequest),
    AddUser(AuthUserAddRequest),
    DeleteUser(AuthUserDeleteRequest),
    SetPassword(AuthUserChangePasswordRequest),
    GrantRole(AuthUserGrantRoleRequest),
    RevokeRole(AuthUserRevokeRoleRequest),
    AddRole(AuthRoleAddRequest),
    DeleteRole(AuthRoleDeleteRequest),
    GrantPermission(AuthRoleGrantPermissionRequest),
    RevokePermission(AuthRoleRevokePermissionRequest),
}

/// The tokens that a change invalidates.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Ended {
    Nobody,
    User(String),
    All,
}

/// The result of a change.
#[derive(Clone, PartialEq, Debug)]
pub struct Changed {
    pub rows: Vec<RowChange>,
    pub ended: Ended,
}

impl Changed {
    /// There was nothing to do.
    fn nothing() -> Changed {
        Changed { rows: Vec::new(), ended: Ended::Nobody }
    }
}

impl Change {
    /// Sets the field of the request that etcd uses for this change.
    pub(crate) fn put_into(self, request: &mut InternalRaftRequest) {
        match self {
            Change::Enable => request.auth_enable = Some(Box::new(AuthEnableRequest {})),
            Change::Disable => request.auth_disable = Some(Box::new(AuthDisableRequest {})),
            Change::Authenticate(login) => request.authenticate = Some(Box::new(login)),
            Change::AddUser(add) => request.auth_user_add = Some(Box::new(add)),
            Change::DeleteUser(delete) => request.auth_user_delete = Some(Box::new(delete)),
            Change::SetPassword(change) => request.auth_user_change_password = Some(Box::new(change)),
            Change::GrantRole(grant) => request.auth_user_grant_role = Some(Box::new(grant)),
            Change::RevokeRole(revoke) => request.auth_user_revoke_role = Some(Box::new(revoke)),
            Change::AddRole(add) => request.auth_role_add = Some(Box::new(add)),
            Change::DeleteRole(delete) => request.auth_role_delete = Some(Box::new(delete)),
            Change::GrantPermission(grant) => request.auth_role_grant_permission = Some(Box::new(grant)),
            Change::RevokePermission(revoke) => request.auth_role_revoke_permission = Some(Box::new(revoke)),
        }
    }

    /// The label of the change in etcd's metrics.
    pub fn name(&self) -> &'static str {
        match self {
            Change::Enable => "AuthEnable",
            Change::Disable => "AuthDisable",
            Change::Authenticate(_) => "Authenticate",
            Change::AddUser(_) => "AuthUserAdd",
            Change::DeleteUser(_) => "AuthUserDelete",
            Change::SetPassword(_) => "AuthUserChangePassword",
            Change::GrantRole(_) => "AuthUserGrantRole",
            Change::RevokeRole(_) => "AuthUserRevokeRole",
            Change::AddRole(_) => "AuthRoleAdd",
            Change::DeleteRole(_) => "AuthRoleDelete",
            Change::GrantPermission(_) => "AuthRoleGrantPermission",
            Change::RevokePermission(_) => "AuthRoleRevokePermission",
        }
    }

    /// Takes the change out of a request. `None` if it has none.
    pub(crate) fn take_from(request: &mut InternalRaftRequest) -> Option<Change> {
        if request.auth_enable.is_some() {
            return Some(Change::Enable);
        }
        if request.auth_disable.is_some() {
            return Some(Change::Disable);
        }
        let login = request.authenticate.take().map(|login| Change::Authenticate(*login));
        login
            .or_else(|| request.auth_user_add.take().map(|add| Change::AddUser(*add)))
            .or_else(|| request.auth_user_delete.take().map(|delete| Change::DeleteUser(*delete)))
            .or_else(|| request.auth_user_change_password.take().map(|change| Change::SetPassword(*change)))
            .or_else(|| request.auth_user_grant_role.take().map(|grant| Change::GrantRole(*grant)))
            .or_else(|| request.auth_user_revoke_role.take().map(|revoke| Change::RevokeRole(*revoke)))
            .or_else(|| request.auth_role_add.take().map(|add| Change::AddRole(*add)))
            .or_else(|| request.auth_role_delete.take().map(|delete| Change::DeleteRole(*delete)))
            .or_else(|| request.auth_role_grant_permission.take().map(|grant| Change::GrantPermission(*grant)))
            .or_else(|| request.auth_role_revoke_permission.take().map(|revoke| Change::RevokePermission(*revoke)))
    }

    /// Bytes of the request in the entry.
    pub fn encoded_len(&self) -> usize {
        use prost::Message as _;
        let mut request = InternalRaftRequest::default();
        self.clone().put_into(&mut request);
        request.encoded_len()
    }
}

impl State {
    /// Applies or refuses a change, deterministically. The caller has authorized it.
    ///
    /// # Errors
    /// The refusal. The state is then unchanged.
    pub(super) fn change(&mut self, change: &Change) -> Result<Changed, Refused> {
        match change {
            Change::Enable => self.enable(),
            Change::Disable => Ok(self.disable()),
            // A login only issues a token.
            Change::Authenticate(_) => Ok(Changed::nothing()),
            Change::AddUser(request) => self.add_user(request),
            Change::DeleteUser(request) => self.delete_user(&request.name),
            Change::SetPassword(request) => self.change_password(request),
            Change::GrantRole(request) => self.grant_role(&request.user, &request.role),
            Change::RevokeRole(request) => self.revoke_role(&request.name, &request.role),
            Change::AddRole(request) => self.add_role(&request.name),
            Change::DeleteRole(request) => self.delete_role(&request.role),
            Change::GrantPermission(request) => self.grant_permission(&request.name, request.perm.as_ref()),
            Change::RevokePermission(request) => {
                self.change_role(&request.role, |role| role.revoke(&request.key, &request.range_end))
            }
        }
    }

    /// Authorizes a change.
    pub(super) fn check_change(&self, change: &Change, author: &Author) -> Result<(), Refused> {
        match change {
            Change::Authenticate(login) => self.check_login(login, author),
            _ => self.check_root(author),
        }
    }

    /// The password was checked before, at the author's auth revision.
    fn check_login(&self, login: &InternalAuthenticateRequest, author: &Author) -> Result<(), Refused> {
        match self.password_of(&login.name) {
            Err(Refused::PasswordOfNone) => Err(Refused::WrongPassword),
            Err(refused) => Err(refused),
            Ok(_) if author.revision != 0 && author.revision < self.revision => Err(Refused::OldRevision),
            Ok(_) => Ok(()),
        }
    }

    fn enable(&mut self) -> Result<Changed, Refused> {
        if self.is_enabled {
            return Ok(Changed::nothing());
        }
        let root = self.users.get(ROOT).ok_or(Refused::NoRootUser)?;
        if !root.is_root() {
            return Err(Refused::NoRootRole);
        }
        self.is_enabled = true;
        // As in etcd, the auth revision is not raised.
        Ok(Changed { rows: vec![(STATE_ROW.to_vec(), Some(self.state_row()))], ended: Ended::Nobody })
    }

    fn disable(&mut self) -> Changed {
        if !self.is_enabled {
            return Changed::nothing();
        }
        self.is_enabled = false;
        self.changed(Vec::new(), Ended::All)
    }

    // ---- users

    fn add_user(&mut self, request: &AuthUserAddRequest) -> Result<Changed, Refused> {
        let name = &request.name;
        check_name(name, Refused::NoName)?;
        if self.users.contains_key(name) {
            return Err(Refused::UserExists);
        }
        let options = request.options.unwrap_or_default();
        let password = if options.no_password { Bytes::new() } else { hash_of(&request.hashed_password)? };
        self.users.insert(name.clone(), Arc::new(User::named(name, options, password)));
        Ok(self.changed(vec![self.user_row(name)], Ended::Nobody))
    }

    fn delete_user(&mut self, name: &str) -> Result<Changed, Refused> {
        if self.is_enabled && name == ROOT {
            return Err(Refused::BadChange);
        }
        self.users.remove(name).ok_or(Refused::NoUser)?;
        Ok(self.changed(vec![self.user_row(name)], Ended::User(name.to_owned())))
    }

    fn change_password(&mut self, request: &AuthUserChangePasswordRequest) -> Result<Changed, Refused> {
        let user = self.users.get_mut(&request.name).ok_or(Refused::NoUser)?;
        let hash = if user.has_no_password() { Bytes::new() } else { hash_of(&request.hashed_password)? };
        Arc::make_mut(user).set_password(hash);
        Ok(self.changed(vec![self.user_row(&request.name)], Ended::User(request.name.clone())))
    }

    fn grant_role(&mut self, name: &str, role: &str) -> Result<Changed, Refused> {
        let user = self.users.get_mut(name).ok_or(Refused::NoUser)?;
        // The root role exists implicitly.
        if role != ROOT && !self.roles.contains_key(role) {
            return Err(Refused::NoRole);
        }
        if !Arc::make_mut(user).grant(role) {
            return Ok(Changed::nothing());
        }
        self.link_roles([name.to_owned()]);
        Ok(self.changed(vec![self.user_row(name)], Ended::Nobody))
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<Changed, Refused> {
        if self.is_enabled && name == ROOT && role == ROOT {
            return Err(Refused::BadChange);
        }
        let user = self.users.get_mut(name).ok_or(Refused::NoUser)?;
        Arc::make_mut(user).revoke(role)?;
        self.link_roles([name.to_owned()]);
        Ok(self.changed(vec![self.user_row(name)], Ended::Nobody))
    }

    // ---- roles

    fn add_role(&mut self, name: &str) -> Result<Changed, Refused> {
        check_name(name, Refused::NoRoleName)?;
        if self.roles.contains_key(name) {
            return Err(Refused::RoleExists);
        }
        self.roles.insert(name.to_owned(), Arc::new(Role::named(name)));
        Ok(self.changed(vec![self.role_row(name)], Ended::Nobody))
    }

    fn delete_role(&mut self, name: &str) -> Result<Changed, Refused> {
        if self.is_enabled && name == ROOT {
            return Err(Refused::BadChange);
        }
        self.roles.remove(name).ok_or(Refused::NoRole)?;
        let mut rows = vec![self.role_row(name)];
        for user in self.users_with(name) {
            let known = self.users.get_mut(&user).expect("it was found a line above");
            Arc::make_mut(known).revoke(name)?;
            rows.push(self.user_row(&user));
            self.link_roles([user]);
        }
        Ok(self.changed(rows, Ended::Nobody))
    }

    fn grant_permission(&mut self, name: &str, permission: Option<&Permission>) -> Result<Changed, Refused> {
        let permission = permission.ok_or(Refused::NoPermission)?;
        // An empty range is refused whether the role exists or not.
        Role::named(name).grant(permission)?;
        self.change_role(name, |role| role.grant(permission))
    }

    fn change_role(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Role) -> Result<(), Refused>,
    ) -> Result<Changed, Refused> {
        change(Arc::make_mut(self.roles.get_mut(name).ok_or(Refused::NoRole)?))?;
        self.link_roles(self.users_with(name));
        Ok(self.changed(vec![self.role_row(name)], Ended::Nobody))
    }

    fn users_with(&self, role: &str) -> Vec<String> {
        self.users.iter().filter(|(_, user)| user.has(role)).map(|(name, _)| name.clone()).collect()
    }

    // ---- records

    /// Raises the auth revision, and adds its record to the changed ones.
    fn changed(&mut self, mut rows: Vec<RowChange>, ended: Ended) -> Changed {
        self.revision += 1;
        rows.push((STATE_ROW.to_vec(), Some(self.state_row())));
        Changed { rows, ended }
    }

    fn user_row(&self, name: &str) -> RowChange {
        (row_name(USER_ROWS, name), self.users.get(name).map(|user| user.to_row()))
    }

    fn role_row(&self, name: &str) -> RowChange {
        (row_name(ROLE_ROWS, name), self.roles.get(name).map(|role| role.to_row()))
    }
}

fn check_name(name: &str, empty: Refused) -> Result<(), Refused> {
    match name.len() {
        0 => Err(empty),
        1..=NAME_BYTES_MAX => Ok(()),
        _ => Err(Refused::NameTooLong),
    }
}

/// Decodes a base64 hash for storage. An empty hash matches no password.
fn hash_of(text: &str) -> Result<Bytes, Refused> {
    BASE64_STANDARD.decode(text).map(Bytes::from).map_err(|_| Refused::BadHash)
}
