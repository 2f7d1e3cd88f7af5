//! The Auth service: users, roles and logins.
//!
//! Changes go through Raft. Queries are served locally after a read barrier. bcrypt takes tens of milliseconds by design, so it
//! runs on a thread pool. Only the hash of a password is kept, in the Raft log too.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kuorum_base::clock::unix_ms;
use kuorum_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse, AuthRoleAddRequest,
    AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse, AuthRoleGetRequest, AuthRoleGetResponse,
    AuthRoleGrantPermissionRequest, AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest, AuthStatusResponse,
    AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest, AuthUserChangePasswordResponse,
    AuthUserDeleteRequest, AuthUserDeleteResponse, AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest,
    AuthUserGrantRoleResponse, AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse, InternalAuthenticateRequest,
};
use kuorum_state::apply::Reply;
use kuorum_state::auth::change::Change;
use kuorum_state::auth::{Author, NAME_BYTES_MAX, Refused, Seen, State, password, token};
use kuorum_state::refusal::Refusal;

use super::caller::Caller;
use super::users::Logins;
use super::users::permit;
use super::{Node, unexpected};

/// Attempts of one login. It is retried if users or roles change while its password is verified.
const LOGINS_MAX: usize = 8;
/// Longer passwords are never valid.
const PASSWORD_BYTES_MAX: usize = 1 << 10;

/// Proposes a change, if the caller is root.
async fn change(node: &Node, caller: &Caller, change: Change) -> Result<(), Refusal> {
    let author = permit(node, caller, State::check_root).await?.author;
    match node.consensus.propose(node.gate.users(change)?.by(author)).await? {
        Reply::Auth(_) => Ok(()),
        other => Err(unexpected("a change of users", &other)),
    }
}

/// Reads users and roles linearizably, if the caller passes `check`.
async fn newest(
    node: &Node,
    caller: &Caller,
    check: impl Fn(&State, &Author) -> Result<(), Refused>,
) -> Result<Seen, Refusal> {
    node.consensus.read_barrier().await?;
    permit(node, caller, check).await?;
    Ok(node.users.auth.see())
}

/// Defines handlers that propose a change and respond with a header alone.
macro_rules! changes {
    ($($name:ident: $request:ident -> $response:ident, $change:expr;)*) => {$(
        pub async fn $name(
            node: Arc<Node>,
            caller: Arc<Caller>,
            request: $request,
        ) -> Result<$response, Refusal> {
            let make: fn($request) -> Change = $change;
            change(&node, &caller, make(request)).await?;
            Ok($response { header: Some(node.header()) })
        }
    )*};
}

changes! {
    enable: AuthEnableRequest -> AuthEnableResponse, |_| Change::Enable;
    disable: AuthDisableRequest -> AuthDisableResponse, |_| Change::Disable;
    user_delete: AuthUserDeleteRequest -> AuthUserDeleteResponse, Change::DeleteUser;
    user_grant_role: AuthUserGrantRoleRequest -> AuthUserGrantRoleResponse, Change::GrantRole;
    user_revoke_role: AuthUserRevokeRoleRequest -> AuthUserRevokeRoleResponse, Change::RevokeRole;
    role_add: AuthRoleAddRequest -> AuthRoleAddResponse, Change::AddRole;
    role_delete: AuthRoleDeleteRequest -> AuthRoleDeleteResponse, Change::DeleteRole;
    role_grant_permission: AuthRoleGrantPermissionRequest -> AuthRoleGrantPermissionResponse, Change::GrantPermission;
    role_revoke_permission: AuthRoleRevokePermissionRequest -> AuthRoleRevokePermissionResponse, Change::RevokePermission;
}

pub async fn status(
    node: Arc<Node>,
    caller: Arc<Caller>,
    _request: AuthStatusRequest,
) -> Result<AuthStatusResponse, Refusal> {
    let users = newest(&node, &caller, |_, _| Ok(())).await?;
    let (enabled, auth_revision) = (users.is_enabled(), users.revision());
    Ok(AuthStatusResponse { header: Some(node.header()), enabled, auth_revision })
}

// ---- passwords

pub(crate) async fn user_add(
    node: Arc<Node>,
    caller: Arc<Caller>,
    mut request: AuthUserAddRequest,
) -> Result<AuthUserAddResponse, Refusal> {
    let password = std::mem::take(&mut request.password);
    if !request.options.is_some_and(|options| options.no_password) {
        request.hashed_password = hash(&node, &caller, password).await?;
    }
    change(&node, &caller, Change::AddUser(request)).await?;
    Ok(AuthUserAddResponse { header: Some(node.header()) })
}

pub(crate) async fn user_change_password(
    node: Arc<Node>,
    caller: Arc<Caller>,
    mut request: AuthUserChangePasswordRequest,
) -> Result<AuthUserChangePasswordResponse, Refusal> {
    let password = std::mem::take(&mut request.password);
    // Without a password the client sends a hash, or an empty one that matches no password.
    if !password.is_empty() {
        request.hashed_password = hash(&node, &caller, password).await?;
    }
    change(&node, &caller, Change::SetPassword(request)).await?;
    Ok(AuthUserChangePasswordResponse { header: Some(node.header()) })
}

async fn hash(node: &Node, caller: &Caller, password: String) -> Result<String, Refusal> {
    let (cost, salt) = (node.users.bcrypt_cost, rand::random());
    let hash = node.lanes.passwords(caller).run(caller.peer, move || password::hash(&password, cost, salt));
    let hash = within(node, hash).await??;
    Ok(BASE64_STANDARD.encode(hash))
}

/// Applies the request timeout, since the password pool may be backed up.
async fn within<T>(node: &Node, work: impl Future<Output = Result<T, Refusal>>) -> Result<T, Refusal> {
    tokio::time::timeout(node.patience, work).await.map_err(|_| Refusal::Timeout)?
}

pub(crate) async fn authenticate(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse, Refusal> {
    let AuthenticateRequest { mut name, mut password } = request;
    if name.len() > NAME_BYTES_MAX || password.len() > PASSWORD_BYTES_MAX {
        // No user has such credentials, and many queued requests would hold them in memory.
        (name, password) = (String::new(), String::new());
    }
    node.consensus.read_barrier().await?;
    for _ in 0..LOGINS_MAX {
        let users = node.users.auth.see();
        let hash = users.password_of(&name);
        // An unknown user takes as long as a wrong password, so that timing does not reveal user names.
        let compared = hash.clone().or_else(|refused| match refused {
            Refused::WrongPassword => Ok(password::decoy(node.users.bcrypt_cost)),
            refused => Err(refused),
        })?;
        let given = password.clone();
        let fits = node.lanes.passwords(&caller).run(caller.peer, move || password::verify(&given, &compared));
        if !within(&node, fits).await? || hash.is_err() {
            return Err(Refused::WrongPassword.into());
        }
        let author = Author { user: name.clone(), revision: users.revision() };
        match log_in(&node, &caller, author).await {
            // The password may have changed since it was verified.
            Err(Refusal::Auth(Refused::OldRevision)) => {}
            token => return Ok(AuthenticateResponse { header: Some(node.header()), token: token? }),
        }
    }
    Err(Refused::OldRevision.into())
}

/// Issues a token to a user whose password is verified.
async fn log_in(node: &Node, caller: &Caller, author: Author) -> Result<String, Refusal> {
    match &node.users.logins {
        Logins::None => Err(Refused::WrongPassword.into()),
        Logins::Signed(jwt) => {
            let (jwt, now) = (Arc::clone(jwt), unix_ms() / 1_000);
            Ok(node.lanes.medium.run(caller.peer, move || jwt.sign(&author, now)).await??)
        }
        Logins::Simple(_) => {
            let simple_token = token::word(rand::random());
            let login =
                InternalAuthenticateRequest { name: author.user.clone(), password: String::new(), simple_token };
            let command = node.gate.users(Change::Authenticate(login))?.by(author);
            match node.consensus.propose(command).await? {
                Reply::Auth(Some(token)) => Ok(token),
                other => Err(unexpected("a login", &other)),
            }
        }
    }
}

// ---- queries

pub(crate) async fn user_get(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: AuthUserGetRequest,
) -> Result<AuthUserGetResponse, Refusal> {
    let users = newest(&node, &caller, |users, author| users.check_sees_user(author, &request.name)).await?;
    let roles = users.roles_of(&request.name)?.to_vec();
    Ok(AuthUserGetResponse { header: Some(node.header()), roles })
}

pub(crate) async fn user_list(
    node: Arc<Node>,
    caller: Arc<Caller>,
    _request: AuthUserListRequest,
) -> Result<AuthUserListResponse, Refusal> {
    let users = newest(&node, &caller, State::check_root).await?;
    Ok(AuthUserListResponse { header: Some(node.header()), users: users.users().cloned().collect() })
}

pub(crate) async fn role_get(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: AuthRoleGetRequest,
) -> Result<AuthRoleGetResponse, Refusal> {
    let users = newest(&node, &caller, |users, author| users.check_sees_role(author, &request.role)).await?;
    let perm = users.permissions_of(&request.role)?;
    Ok(AuthRoleGetResponse { header: Some(node.header()), perm })
}

pub(crate) async fn role_list(
    node: Arc<Node>,
    caller: Arc<Caller>,
    _request: AuthRoleListRequest,
) -> Result<AuthRoleListResponse, Refusal> {
    let users = newest(&node, &caller, State::check_root).await?;
    Ok(AuthRoleListResponse { header: Some(node.header()), roles: users.roles().cloned().collect() })
}
