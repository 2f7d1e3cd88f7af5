//! The Auth service: users, roles and logins.
//!
//! Changes go through Raft. Queries are served locally after a read barrier. bcrypt takes tens of milliseconds by
//! design, so it runs on a thread pool. Only the hash of a password is kept, in the Raft log too.

use std::sync::Arc;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kuorum_base::clock::{now_ms, unix_ms};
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
use kuorum_state::auth::change::AuthChange;
use kuorum_state::auth::{AuthError, AuthState, AuthView, Author, NAME_BYTES_MAX, password, token};
use kuorum_state::refusal::Refusal;

use super::authorization::{TokenProvider, permit};
use super::caller::Caller;
use super::thread_pool::JobOwner;
use super::{Node, Result, unexpected};

/// Attempts of one login. It is retried if users or roles change while its password is verified.
const LOGIN_ATTEMPTS_MAX: usize = 8;
/// Longer passwords are never valid.
const PASSWORD_BYTES_MAX: usize = 1 << 10;

/// Proposes a change, if the caller is root.
async fn change(node: &Node, caller: &Caller, change: AuthChange) -> Result<()> {
    match change_once(node, caller, change.clone()).await {
        // Authentication was enabled in between, and the change was proposed without its user.
        Err(Refusal::Auth(AuthError::NoName)) if caller.has_credentials() => change_once(node, caller, change).await,
        result => result,
    }
}

async fn change_once(node: &Node, caller: &Caller, change: AuthChange) -> Result<()> {
    let author = permit(node, caller, AuthState::check_root).await?.author;
    match node.consensus.propose(node.admitter.auth_change(change)?.with_author(author)).await? {
        Reply::Auth(_) => Ok(()),
        other => Err(unexpected("a change of users", &other)),
    }
}

/// Reads users and roles linearizably, if the caller passes `check`.
async fn read_latest(
    node: &Node,
    caller: &Caller,
    check: impl Fn(&AuthState, &Author) -> Result<(), AuthError>,
) -> Result<AuthView> {
    node.consensus.read_barrier().await?;
    permit(node, caller, check).await?;
    Ok(node.users.auth.view())
}

/// Defines handlers that propose a change and respond with a header alone.
macro_rules! changes {
    ($($name:ident: $request:ident -> $response:ident, $change:expr;)*) => {$(
        pub async fn $name(
            node: Arc<Node>,
            caller: Arc<Caller>,
            request: $request,
        ) -> Result<$response> {
            let make: fn($request) -> AuthChange = $change;
            change(&node, &caller, make(request)).await?;
            Ok($response { header: Some(node.header()) })
        }
    )*};
}

changes! {
    enable: AuthEnableRequest -> AuthEnableResponse, |_| AuthChange::Enable;
    disable: AuthDisableRequest -> AuthDisableResponse, |_| AuthChange::Disable;
    user_delete: AuthUserDeleteRequest -> AuthUserDeleteResponse, AuthChange::DeleteUser;
    user_grant_role: AuthUserGrantRoleRequest -> AuthUserGrantRoleResponse, AuthChange::GrantRole;
    user_revoke_role: AuthUserRevokeRoleRequest -> AuthUserRevokeRoleResponse, AuthChange::RevokeRole;
    role_add: AuthRoleAddRequest -> AuthRoleAddResponse, AuthChange::AddRole;
    role_delete: AuthRoleDeleteRequest -> AuthRoleDeleteResponse, AuthChange::DeleteRole;
    role_grant_permission: AuthRoleGrantPermissionRequest -> AuthRoleGrantPermissionResponse,
        AuthChange::GrantPermission;
    role_revoke_permission: AuthRoleRevokePermissionRequest -> AuthRoleRevokePermissionResponse,
        AuthChange::RevokePermission;
}

pub(crate) async fn status(node: Arc<Node>, caller: Arc<Caller>, _: AuthStatusRequest) -> Result<AuthStatusResponse> {
    let users = read_latest(&node, &caller, |_, _| Ok(())).await?;
    let (enabled, auth_revision) = (users.is_enabled(), users.revision());
    Ok(AuthStatusResponse { header: Some(node.header()), enabled, auth_revision })
}

// ---- passwords

pub(crate) async fn user_add(
    node: Arc<Node>,
    caller: Arc<Caller>,
    mut request: AuthUserAddRequest,
) -> Result<AuthUserAddResponse> {
    let password = std::mem::take(&mut request.password);
    if !request.options.is_some_and(|options| options.no_password) {
        request.hashed_password = hash(&node, &caller, password).await?;
    }
    change(&node, &caller, AuthChange::AddUser(request)).await?;
    Ok(AuthUserAddResponse { header: Some(node.header()) })
}

pub(crate) async fn user_change_password(
    node: Arc<Node>,
    caller: Arc<Caller>,
    mut request: AuthUserChangePasswordRequest,
) -> Result<AuthUserChangePasswordResponse> {
    let password = std::mem::take(&mut request.password);
    // Without a password the client sends a hash, or an empty one that matches no password.
    if !password.is_empty() {
        request.hashed_password = hash(&node, &caller, password).await?;
    }
    change(&node, &caller, AuthChange::SetPassword(request)).await?;
    Ok(AuthUserChangePasswordResponse { header: Some(node.header()) })
}

async fn hash(node: &Node, caller: &Caller, password: String) -> Result<String> {
    let (cost, salt) = (node.users.bcrypt_cost, rand::random());
    let hash =
        node.pools.passwords(caller).run(JobOwner::of(node, caller), move || password::hash(&password, cost, salt));
    let hash = with_timeout(node, hash).await??;
    Ok(BASE64_STANDARD.encode(hash))
}

/// Applies the request timeout, since the password pool may be backed up.
async fn with_timeout<T>(node: &Node, work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::time::timeout(node.request_timeout, work).await.map_err(|_| Refusal::Timeout)?
}

pub(crate) async fn authenticate(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: AuthenticateRequest,
) -> Result<AuthenticateResponse> {
    let AuthenticateRequest { mut name, mut password } = request;
    if name.len() > NAME_BYTES_MAX || password.len() > PASSWORD_BYTES_MAX {
        // No user has such credentials, and many queued requests would hold them in memory.
        (name, password) = (String::new(), String::new());
    }
    node.consensus.read_barrier().await?;
    for _ in 0..LOGIN_ATTEMPTS_MAX {
        let users = node.users.auth.view();
        let hash = users.password_of(&name);
        // An unknown user takes as long as a wrong password, so that timing does not reveal user names.
        let compared = hash.clone().or_else(|refused| match refused {
            AuthError::WrongPassword => Ok(password::decoy(node.users.bcrypt_cost)),
            refused => Err(refused),
        })?;
        let candidate = password.clone();
        let verify = move || password::verify(&candidate, &compared);
        let is_valid = node.pools.passwords(&caller).run(JobOwner::of(&node, &caller), verify);
        if !with_timeout(&node, is_valid).await? || hash.is_err() {
            return Err(AuthError::WrongPassword.into());
        }
        let author = Author { user: name.clone(), revision: users.revision() };
        match log_in(&node, &caller, author).await {
            // The password may have changed since it was verified.
            Err(Refusal::Auth(AuthError::OldRevision)) => {}
            token => return Ok(AuthenticateResponse { header: Some(node.header()), token: token? }),
        }
    }
    Err(AuthError::OldRevision.into())
}

/// Issues a token to a user whose password is verified.
async fn log_in(node: &Node, caller: &Caller, author: Author) -> Result<String> {
    match &node.users.token_provider {
        TokenProvider::None => Err(AuthError::WrongPassword.into()),
        TokenProvider::Signed(jwt) => {
            let (jwt, now) = (Arc::clone(jwt), unix_ms() / 1_000);
            Ok(node.pools.medium.run(JobOwner::of(node, caller), move || jwt.sign(&author, now)).await??)
        }
        TokenProvider::Simple(tokens) => {
            let secret = token::secret(rand::random());
            let simple_token = token::for_entry(&secret, node.members.level());
            let login =
                InternalAuthenticateRequest { name: author.user.clone(), password: String::new(), simple_token };
            let command = node.admitter.auth_change(AuthChange::Authenticate(login))?.with_author(author);
            match node.consensus.propose(command).await? {
                Reply::Auth(Some(index)) => {
                    tokens.issue(index, now_ms(node.started));
                    Ok(token::text(&secret, index))
                }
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
) -> Result<AuthUserGetResponse> {
    let users = read_latest(&node, &caller, |users, author| users.check_may_get_user(author, &request.name)).await?;
    let roles = users.roles_of(&request.name)?.to_vec();
    Ok(AuthUserGetResponse { header: Some(node.header()), roles })
}

pub(crate) async fn user_list(
    node: Arc<Node>,
    caller: Arc<Caller>,
    _: AuthUserListRequest,
) -> Result<AuthUserListResponse> {
    let users = read_latest(&node, &caller, AuthState::check_root).await?;
    Ok(AuthUserListResponse { header: Some(node.header()), users: users.users().cloned().collect() })
}

pub(crate) async fn role_get(
    node: Arc<Node>,
    caller: Arc<Caller>,
    request: AuthRoleGetRequest,
) -> Result<AuthRoleGetResponse> {
    let users = read_latest(&node, &caller, |users, author| users.check_may_get_role(author, &request.role)).await?;
    let perm = users.permissions_of(&request.role)?;
    Ok(AuthRoleGetResponse { header: Some(node.header()), perm })
}

pub(crate) async fn role_list(
    node: Arc<Node>,
    caller: Arc<Caller>,
    _: AuthRoleListRequest,
) -> Result<AuthRoleListResponse> {
    let users = read_latest(&node, &caller, AuthState::check_root).await?;
    Ok(AuthRoleListResponse { header: Some(node.header()), roles: users.roles().cloned().collect() })
}
