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
use super::{AuthError, AuthState, Author, NAME_BYTES_MAX, ROLE_PREFIX, ROOT, STATE_KEY, USER_PREFIX, record_key};
use crate::RecordChange;

/// A change of users or roles, or a login. The messages are etcd's, and never hold a password in plain text.
#[derive(Clone, PartialEq, Debug)]
pub enum AuthChange {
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
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub enum InvalidatedTokens {
    #[default]
    Nobody,
    User(String),
    All,
}

/// The result of a change. The default changes nothing.
#[derive(Clone, Default, PartialEq, Debug)]
pub struct AuthOutcome {
    pub(crate) records: Vec<RecordChange>,
    pub(crate) invalidated: InvalidatedTokens,
}

impl AuthChange {
    /// Sets the field of the request that etcd uses for this change.
    pub(crate) fn put_into(self, request: &mut InternalRaftRequest) {
        match self {
            Self::Enable => request.auth_enable = Some(Box::new(AuthEnableRequest {})),
            Self::Disable => request.auth_disable = Some(Box::new(AuthDisableRequest {})),
            Self::Authenticate(login) => request.authenticate = Some(Box::new(login)),
            Self::AddUser(add) => request.auth_user_add = Some(Box::new(add)),
            Self::DeleteUser(delete) => request.auth_user_delete = Some(Box::new(delete)),
            Self::SetPassword(change) => request.auth_user_change_password = Some(Box::new(change)),
            Self::GrantRole(grant) => request.auth_user_grant_role = Some(Box::new(grant)),
            Self::RevokeRole(revoke) => request.auth_user_revoke_role = Some(Box::new(revoke)),
            Self::AddRole(add) => request.auth_role_add = Some(Box::new(add)),
            Self::DeleteRole(delete) => request.auth_role_delete = Some(Box::new(delete)),
            Self::GrantPermission(grant) => request.auth_role_grant_permission = Some(Box::new(grant)),
            Self::RevokePermission(revoke) => request.auth_role_revoke_permission = Some(Box::new(revoke)),
        }
    }

    /// The label of the change in etcd's metrics.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Enable => "AuthEnable",
            Self::Disable => "AuthDisable",
            Self::Authenticate(_) => "Authenticate",
            Self::AddUser(_) => "AuthUserAdd",
            Self::DeleteUser(_) => "AuthUserDelete",
            Self::SetPassword(_) => "AuthUserChangePassword",
            Self::GrantRole(_) => "AuthUserGrantRole",
            Self::RevokeRole(_) => "AuthUserRevokeRole",
            Self::AddRole(_) => "AuthRoleAdd",
            Self::DeleteRole(_) => "AuthRoleDelete",
            Self::GrantPermission(_) => "AuthRoleGrantPermission",
            Self::RevokePermission(_) => "AuthRoleRevokePermission",
        }
    }

    /// Takes the change out of a request. `None` if it has none.
    pub(crate) fn take_from(request: &mut InternalRaftRequest) -> Option<Self> {
        if request.auth_enable.is_some() {
            return Some(Self::Enable);
        }
        if request.auth_disable.is_some() {
            return Some(Self::Disable);
        }
        let login = request.authenticate.take().map(|login| Self::Authenticate(*login));
        login
            .or_else(|| request.auth_user_add.take().map(|add| Self::AddUser(*add)))
            .or_else(|| request.auth_user_delete.take().map(|delete| Self::DeleteUser(*delete)))
            .or_else(|| request.auth_user_change_password.take().map(|change| Self::SetPassword(*change)))
            .or_else(|| request.auth_user_grant_role.take().map(|grant| Self::GrantRole(*grant)))
            .or_else(|| request.auth_user_revoke_role.take().map(|revoke| Self::RevokeRole(*revoke)))
            .or_else(|| request.auth_role_add.take().map(|add| Self::AddRole(*add)))
            .or_else(|| request.auth_role_delete.take().map(|delete| Self::DeleteRole(*delete)))
            .or_else(|| request.auth_role_grant_permission.take().map(|grant| Self::GrantPermission(*grant)))
            .or_else(|| request.auth_role_revoke_permission.take().map(|revoke| Self::RevokePermission(*revoke)))
    }

    /// Bytes of the request in the entry.
    pub(crate) fn encoded_len(&self) -> usize {
        use prost::Message as _;
        let mut request = InternalRaftRequest::default();
        self.clone().put_into(&mut request);
        request.encoded_len()
    }
}

impl AuthState {
    /// Applies or refuses a change, deterministically. The caller has authorized it.
    ///
    /// # Errors
    /// The refusal. The state is then unchanged.
    pub(super) fn change(&mut self, change: &AuthChange) -> Result<AuthOutcome, AuthError> {
        match change {
            AuthChange::Enable => self.enable(),
            AuthChange::Disable => Ok(self.disable()),
            // A login only issues a token.
            AuthChange::Authenticate(_) => Ok(AuthOutcome::default()),
            AuthChange::AddUser(request) => self.add_user(request),
            AuthChange::DeleteUser(request) => self.delete_user(&request.name),
            AuthChange::SetPassword(request) => self.change_password(request),
            AuthChange::GrantRole(request) => self.grant_role(&request.user, &request.role),
            AuthChange::RevokeRole(request) => self.revoke_role(&request.name, &request.role),
            AuthChange::AddRole(request) => self.add_role(&request.name),
            AuthChange::DeleteRole(request) => self.delete_role(&request.role),
            AuthChange::GrantPermission(request) => self.grant_permission(&request.name, request.perm.as_ref()),
            AuthChange::RevokePermission(request) => {
                self.change_role(&request.role, |role| role.revoke(&request.key, &request.range_end))
            }
        }
    }

    /// Authorizes a change.
    pub(super) fn check_change(&self, change: &AuthChange, author: &Author) -> Result<(), AuthError> {
        match change {
            AuthChange::Authenticate(login) => self.check_login(login, author),
            _ => self.check_root(author),
        }
    }

    /// The password was checked before, at the author's auth revision.
    fn check_login(&self, login: &InternalAuthenticateRequest, author: &Author) -> Result<(), AuthError> {
        match self.password_of(&login.name) {
            Err(AuthError::PasswordOfNone) => Err(AuthError::WrongPassword),
            Err(refused) => Err(refused),
            Ok(_) if author.revision != 0 && author.revision < self.revision => Err(AuthError::OldRevision),
            Ok(_) => Ok(()),
        }
    }

    fn enable(&mut self) -> Result<AuthOutcome, AuthError> {
        if self.is_enabled {
            return Ok(AuthOutcome::default());
        }
        let root = self.users.get(ROOT).ok_or(AuthError::NoRootUser)?;
        if !root.is_root() {
            return Err(AuthError::NoRootRole);
        }
        self.is_enabled = true;
        // As in etcd, the auth revision is not raised.
        Ok(AuthOutcome { records: vec![(STATE_KEY.to_vec(), Some(self.state_record()))], ..AuthOutcome::default() })
    }

    fn disable(&mut self) -> AuthOutcome {
        if !self.is_enabled {
            return AuthOutcome::default();
        }
        self.is_enabled = false;
        self.raise_revision(Vec::new(), InvalidatedTokens::All)
    }

    // ---- users

    fn add_user(&mut self, request: &AuthUserAddRequest) -> Result<AuthOutcome, AuthError> {
        let name = &request.name;
        check_name(name, AuthError::NoName)?;
        if self.users.contains_key(name) {
            return Err(AuthError::UserExists);
        }
        let options = request.options.unwrap_or_default();
        let password = if options.no_password { Bytes::new() } else { decode_hash(&request.hashed_password)? };
        self.users.insert(name.clone(), Arc::new(User::named(name, options, password)));
        Ok(self.raise_revision(vec![self.user_record(name)], InvalidatedTokens::Nobody))
    }

    fn delete_user(&mut self, name: &str) -> Result<AuthOutcome, AuthError> {
        if self.is_enabled && name == ROOT {
            return Err(AuthError::BadChange);
        }
        self.users.remove(name).ok_or(AuthError::NoUser)?;
        Ok(self.raise_revision(vec![self.user_record(name)], InvalidatedTokens::User(name.to_owned())))
    }

    fn change_password(&mut self, request: &AuthUserChangePasswordRequest) -> Result<AuthOutcome, AuthError> {
        let user = self.users.get_mut(&request.name).ok_or(AuthError::NoUser)?;
        let hash = if user.has_no_password() { Bytes::new() } else { decode_hash(&request.hashed_password)? };
        Arc::make_mut(user).set_password(hash);
        Ok(self.raise_revision(vec![self.user_record(&request.name)], InvalidatedTokens::User(request.name.clone())))
    }

    fn grant_role(&mut self, name: &str, role: &str) -> Result<AuthOutcome, AuthError> {
        let user = self.users.get_mut(name).ok_or(AuthError::NoUser)?;
        // The root role exists implicitly.
        if role != ROOT && !self.roles.contains_key(role) {
            return Err(AuthError::NoRole);
        }
        if !Arc::make_mut(user).grant(role) {
            return Ok(AuthOutcome::default());
        }
        self.link_roles([name.to_owned()]);
        Ok(self.raise_revision(vec![self.user_record(name)], InvalidatedTokens::Nobody))
    }

    fn revoke_role(&mut self, name: &str, role: &str) -> Result<AuthOutcome, AuthError> {
        if self.is_enabled && name == ROOT && role == ROOT {
            return Err(AuthError::BadChange);
        }
        let user = self.users.get_mut(name).ok_or(AuthError::NoUser)?;
        Arc::make_mut(user).revoke(role)?;
        self.link_roles([name.to_owned()]);
        Ok(self.raise_revision(vec![self.user_record(name)], InvalidatedTokens::Nobody))
    }

    // ---- roles

    fn add_role(&mut self, name: &str) -> Result<AuthOutcome, AuthError> {
        check_name(name, AuthError::NoRoleName)?;
        if self.roles.contains_key(name) {
            return Err(AuthError::RoleExists);
        }
        self.roles.insert(name.to_owned(), Arc::new(Role::named(name)));
        Ok(self.raise_revision(vec![self.role_record(name)], InvalidatedTokens::Nobody))
    }

    fn delete_role(&mut self, name: &str) -> Result<AuthOutcome, AuthError> {
        if self.is_enabled && name == ROOT {
            return Err(AuthError::BadChange);
        }
        self.roles.remove(name).ok_or(AuthError::NoRole)?;
        let mut records = vec![self.role_record(name)];
        for user in self.users_with(name) {
            let known = self.users.get_mut(&user).expect("it was found a line above");
            Arc::make_mut(known).revoke(name)?;
            records.push(self.user_record(&user));
            self.link_roles([user]);
        }
        Ok(self.raise_revision(records, InvalidatedTokens::Nobody))
    }

    fn grant_permission(&mut self, name: &str, permission: Option<&Permission>) -> Result<AuthOutcome, AuthError> {
        let permission = permission.ok_or(AuthError::NoPermission)?;
        // An empty range is refused whether the role exists or not.
        Role::named(name).grant(permission)?;
        self.change_role(name, |role| role.grant(permission))
    }

    fn change_role(
        &mut self,
        name: &str,
        change: impl FnOnce(&mut Role) -> Result<(), AuthError>,
    ) -> Result<AuthOutcome, AuthError> {
        change(Arc::make_mut(self.roles.get_mut(name).ok_or(AuthError::NoRole)?))?;
        self.link_roles(self.users_with(name));
        Ok(self.raise_revision(vec![self.role_record(name)], InvalidatedTokens::Nobody))
    }

    fn users_with(&self, role: &str) -> Vec<String> {
        self.users.iter().filter(|(_, user)| user.has_role(role)).map(|(name, _)| name.clone()).collect()
    }

    // ---- records

    /// Raises the auth revision, and adds its record to the changed ones.
    fn raise_revision(&mut self, mut records: Vec<RecordChange>, invalidated: InvalidatedTokens) -> AuthOutcome {
        self.revision += 1;
        records.push((STATE_KEY.to_vec(), Some(self.state_record())));
        AuthOutcome { records, invalidated }
    }

    fn user_record(&self, name: &str) -> RecordChange {
        (record_key(USER_PREFIX, name), self.users.get(name).map(|user| user.to_record()))
    }

    fn role_record(&self, name: &str) -> RecordChange {
        (record_key(ROLE_PREFIX, name), self.roles.get(name).map(|role| role.to_record()))
    }
}

fn check_name(name: &str, empty: AuthError) -> Result<(), AuthError> {
    match name.len() {
        0 => Err(empty),
        1..=NAME_BYTES_MAX => Ok(()),
        _ => Err(AuthError::NameTooLong),
    }
}

/// Decodes a base64 hash for storage. An empty hash matches no password.
fn decode_hash(text: &str) -> Result<Bytes, AuthError> {
    BASE64_STANDARD.decode(text).map(Bytes::from).map_err(|_| AuthError::BadHash)
}
