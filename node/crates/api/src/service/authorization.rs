//! Authentication and authorization of callers.
//!
//! A caller is identified by an auth token, or by the common name of a client certificate. The method table says which
//! methods need root or an authenticated user. `admission::permission` checks access to keys.
//!
//! A refusal may be based on stale users and roles, so the check is repeated after a read barrier. While authentication
//! is off, each check only reads one number.
//!
//! A permission may be stale too. Apply checks writes and changes of users again. Other administrative calls go through
//! [`confirm_root`] or one of its variants, even while authentication seems to be off.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::clock::{now_ms, unix_ms};
use kuorum_base::command::Command;
use kuorum_base::method::{Method, MethodAccess};
use kuorum_proto::etcdserverpb::TxnRequest;
use kuorum_state::admission::WriteRequest;
use kuorum_state::admission::permission::PermissionCheck;
use kuorum_state::auth::token::{SimpleTokens, TokenStatus, TokenUse};
use kuorum_state::auth::{Auth, AuthError, AuthState, AuthView, Author, KeyAccess, KeyRights, MONITOR_ROLE};
use kuorum_state::lease::LeaseId;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::key_ranges::{KeyRanges, KeySet as _};
use tokio::sync::Semaphore;

use super::caller::Caller;
use super::jwt::Jwt;
use super::thread_pool::JobOwner;
use super::{Node, Result, logins};

/// How long a call that must work without a quorum waits for the current users and roles.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// A refusal repeats no longer user name, since its text travels in a header.
const QUOTED_NAME_BYTES_MAX: usize = 256;

#[derive(Clone)]
pub enum TokenProvider {
    /// Logins are disabled.
    None,
    Simple(SimpleTokens),
    Signed(Arc<Jwt>),
}

impl TokenProvider {
    /// The simple tokens, which apply maintains.
    pub fn tokens(&self) -> Option<&SimpleTokens> {
        match self {
            Self::Simple(tokens) => Some(tokens),
            Self::None | Self::Signed(_) => None,
        }
    }
}

/// Users and roles, and how they log in.
pub struct Users {
    pub auth: Auth,
    pub token_provider: TokenProvider,
    pub bcrypt_cost: u32,
    /// Whether a client without a token is authenticated by its certificate's common name.
    pub cert_auth: bool,
    /// One permit, for asking the other members about a token.
    pub confirmation_turn: Semaphore,
}

/// A passed permission check, and the user who passed it.
pub(super) struct Authorization {
    /// The users and roles that it is based on. `None` while authentication is off, and for the cluster itself.
    users: Option<AuthView>,
    pub(super) author: Author,
}

impl Authorization {
    /// Checks after a read that the permission held throughout.
    ///
    /// # Errors
    /// `OldRevision` when users or roles have changed meanwhile.
    pub(super) fn confirm(&self, node: &Node) -> Result<()> {
        let auth = &node.users.auth;
        let is_valid = self.users.as_ref().map_or_else(|| !auth.is_enabled(), |users| auth.is_current(users));
        if is_valid { Ok(()) } else { Err(AuthError::OldRevision.into()) }
    }

    /// Whether the caller may read all of these keys.
    pub(super) fn check_reads(&self, keys: &[Bytes]) -> Result<(), AuthError> {
        let Some(users) = &self.users else { return Ok(()) };
        if users.check_root(&self.author).is_ok() {
            return Ok(());
        }
        match users.rights(&self.author)? {
            KeyRights::All => Ok(()),
            KeyRights::Some(permissions) if permissions.keys(KeyAccess::Read).contains_all(keys) => Ok(()),
            KeyRights::Some(_) => Err(AuthError::Denied),
        }
    }

    /// The caller's user, unless the caller has all rights.
    pub(super) fn limited_user(&self) -> Option<&Author> {
        self.users.as_ref().filter(|users| users.check_root(&self.author).is_err()).map(|_| &self.author)
    }

    /// Whether the caller may ask for the status of the cluster.
    pub(super) fn may_monitor(&self) -> bool {
        self.users.as_ref().is_none_or(|users| users.check_monitor(&self.author).is_ok())
    }

    /// The keys that the caller may read. Takes time for each of the user's permissions.
    pub(super) fn readable(&self) -> Result<KeyRanges> {
        match (&self.users, self.limited_user()) {
            (Some(users), Some(author)) => readable(users, author),
            _ => Ok(KeyRanges::all()),
        }
    }

    pub(super) fn writable(&self) -> Result<KeyRanges> {
        Ok(
            match self
                .users
                .as_ref()
                .zip(self.limited_user())
                .map(|(users, author)| users.rights(author))
                .transpose()?
            {
                Some(KeyRights::Some(permissions)) => permissions.union(KeyAccess::Write),
                Some(KeyRights::All) | None => KeyRanges::all(),
            },
        )
    }

    /// The caller with user name and roles, as plugins see it. `None` for an anonymous caller.
    pub(super) fn named(&self, caller: &Caller) -> Option<Arc<Caller>> {
        let users = self.users.as_ref().filter(|_| !self.author.is_anonymous())?;
        let roles = users.roles_of(&self.author.user).unwrap_or_default().to_vec();
        Some(caller.with_user(self.author.user.clone(), roles))
    }
}

impl JobOwner {
    /// The caller's user if it is authenticated, else [`Self::of_connection`]. An invalid token counts as none.
    pub(crate) fn of(node: &Node, caller: &Caller) -> Self {
        let user = caller.user.clone().or_else(|| current_user(node, caller));
        user.map_or_else(|| Self::of_connection(caller), |user| Self::named(&user, caller))
    }
}

pub(super) fn readable(users: &AuthState, author: &Author) -> Result<KeyRanges> {
    Ok(match users.rights(author)? {
        KeyRights::All => KeyRanges::all(),
        KeyRights::Some(permissions) => permissions.union(KeyAccess::Read),
    })
}

/// Authenticates a caller whose answer will be cut down to the keys that it may read.
pub(super) async fn permit_browsing(node: &Node, caller: &Caller) -> Result<Authorization> {
    permit(node, caller, |users, author| users.check_root(author).or_else(|_| users.rights(author).map(drop))).await
}

/// Requires the role root or [`MONITOR_ROLE`]. The refusal says how to grant the latter.
pub(super) async fn permit_monitoring(node: &Node, caller: &Caller) -> Result<Authorization> {
    match permit(node, caller, AuthState::check_monitor).await {
        Err(Refusal::Auth(AuthError::Denied)) => Err(Refusal::MissingRole(monitor_role_advice(node, caller))),
        result => result,
    }
}

fn monitor_role_advice(node: &Node, caller: &Caller) -> String {
    let user = current_user(node, caller).filter(|user| user.len() <= QUOTED_NAME_BYTES_MAX);
    let grant = Command::RoleGrant { user: user.as_deref().unwrap_or("USER"), role: MONITOR_ROLE };

    // etcdctl fails to add a role that exists.
    let has_role = node.users.auth.view().roles().any(|role| role == MONITOR_ROLE);
    let add = Command::RoleAdd { role: MONITOR_ROLE };
    let commands = if has_role { format!("`{grant}`") } else { format!("`{add}` and `{grant}`") };
    format!("the status needs the role {MONITOR_ROLE}; to grant it, root runs {commands}")
}

/// Refuses a call that needs root or an authenticated user, if the caller is not. Runs before every handler.
pub(crate) async fn authorize_method(node: &Node, caller: &Caller, method: Method) -> Result<()> {
    let permit = match method.access() {
        MethodAccess::Anyone => return Ok(()),
        MethodAccess::Authenticated => permit(node, caller, AuthState::check_authenticated).await,
        MethodAccess::Root => permit(node, caller, AuthState::check_root).await,
    };
    permit.map(drop)
}

/// Like [`authorize_method`], but no method is open to a caller without a login.
pub(crate) async fn authorize_logged_in(node: &Node, caller: &Caller, method: Method) -> Result<()> {
    match method.access() {
        MethodAccess::Anyone => permit(node, caller, AuthState::check_authenticated).await.map(drop),
        MethodAccess::Authenticated | MethodAccess::Root => authorize_method(node, caller, method).await,
    }
}

/// Whether local state already shows that the caller is logged in, or need not be.
pub(crate) fn is_known(node: &Node, caller: &Caller) -> bool {
    !node.users.auth.is_enabled() || current_user(node, caller).is_some()
}

/// Waits for a read barrier, and then checks that the caller is root.
pub(super) async fn confirm_root(node: &Node, caller: &Caller) -> Result<Authorization> {
    node.consensus.read_barrier().await?;
    permit(node, caller, AuthState::check_root).await
}

/// [`confirm_root`] right before a proposal. Without a quorum it fails as the proposal would.
pub(super) async fn confirm_change(node: &Node, caller: &Caller) -> Result<Authorization> {
    confirm_root(node, caller).await.map_err(timeout_without_leader)
}

pub(super) fn timeout_without_leader(refusal: Refusal) -> Refusal {
    if refusal == Refusal::NoLeader { Refusal::Timeout } else { refusal }
}

/// [`confirm_root`] for a call that changes no replicated state, and that operators need when there is no quorum or a
/// disk hangs. Local state has to do then.
pub(super) async fn confirm_root_if_possible(node: &Node, caller: &Caller) -> Result<Authorization> {
    if node.consensus.status().leader.is_some() {
        tokio::time::timeout(CATCH_UP_TIMEOUT, node.consensus.read_barrier()).await.ok();
    }
    permit(node, caller, AuthState::check_root).await
}

/// Authenticates the caller and runs a permission check.
pub(super) async fn permit(
    node: &Node,
    caller: &Caller,
    check: impl Fn(&AuthState, &Author) -> Result<(), AuthError>,
) -> Result<Authorization> {
    if caller.has_cluster_rights() {
        return Ok(Authorization { users: None, author: Author::cluster() });
    }
    if !node.users.auth.is_enabled() {
        return Ok(Authorization { users: None, author: Author::default() });
    }
    match checked(node, caller, &check).await {
        Err(Refusal::Auth(_)) if node.consensus.status().leader.is_some() => {
            node.consensus.read_barrier().await?;
            Box::pin(logins::confirm(node, caller)).await;
            checked(node, caller, &check).await
        }
        result => result,
    }
}

async fn checked(
    node: &Node,
    caller: &Caller,
    check: &impl Fn(&AuthState, &Author) -> Result<(), AuthError>,
) -> Result<Authorization> {
    let users = node.users.auth.view();
    let author = match (&node.users.token_provider, &caller.token) {
        // Verifying a signature that is not cached may take milliseconds.
        (TokenProvider::Signed(jwt), Some(token)) if users.is_enabled() && !jwt.is_cached(token) => {
            let jwt = Arc::clone(jwt);
            let token = token.clone();
            let now = unix_ms() / 1_000;
            let verify = move || jwt.author_of(&token, now);
            let known = node.pools.medium.run(JobOwner::of_connection(caller), verify).await?;
            known.ok_or(AuthError::BadToken)?
        }
        _ => author_of(node, caller, &users)?,
    };
    check(&users, &author)?;
    Ok(Authorization { users: Some(users), author })
}

/// Whether the caller is root, by local state. Everybody is while authentication is off.
pub(super) fn is_root(node: &Node, caller: &Caller) -> bool {
    let users = node.users.auth.view();
    identify(node, caller, &users, TokenUse::Check).is_ok_and(|author| users.check_root(&author).is_ok())
}

/// The caller's user name, for the audit log. `None` for a JWT that is not verified yet.
pub(crate) fn name_of(node: &Node, caller: &Caller) -> Option<String> {
    known_name(node, caller, TokenUse::Refresh)
}

/// The caller's user name while authentication is on. This does not extend the life of its token.
pub(super) fn current_user(node: &Node, caller: &Caller) -> Option<String> {
    node.users.auth.is_enabled().then(|| known_name(node, caller, TokenUse::Check)).flatten()
}

pub(super) fn known_name(node: &Node, caller: &Caller, lookup: TokenUse) -> Option<String> {
    if let (TokenProvider::Signed(jwt), Some(token)) = (&node.users.token_provider, &caller.token)
        && !jwt.is_cached(token)
    {
        return None;
    }
    let author = identify(node, caller, &node.users.auth.view(), lookup).ok()?;
    Some(author.user).filter(|name| !name.is_empty())
}

/// The caller for cleanup after a call, when its token or user may be gone. It has the cluster's rights. Plugins are
/// still called, and see the caller's current name and roles.
pub(super) fn for_cleanup(node: &Node, caller: &Caller) -> Arc<Caller> {
    let user = node.users.auth.is_enabled().then(|| name_of(node, caller)).flatten();
    let roles = user.as_ref().and_then(|user| Some(node.users.auth.view().roles_of(user).ok()?.to_vec()));
    caller.with_cluster_rights(user, roles.unwrap_or_default())
}

/// Authenticates a caller from local state. This extends the life of a simple token.
fn author_of(node: &Node, caller: &Caller, users: &AuthState) -> Result<Author, AuthError> {
    identify(node, caller, users, TokenUse::Refresh)
}

pub(super) fn identify(node: &Node, caller: &Caller, users: &AuthState, lookup: TokenUse) -> Result<Author, AuthError> {
    let author_now = |user: &str| Author { user: user.to_owned(), revision: users.revision() };
    let Some(token) = caller.token.as_ref().filter(|_| users.is_enabled()) else {
        let name = caller.certificate.as_deref().filter(|_| node.users.cert_auth);
        return Ok(name.map(author_now).unwrap_or_default());
    };
    match &node.users.token_provider {
        TokenProvider::None => Err(AuthError::BadToken),
        TokenProvider::Signed(jwt) => jwt.author_of(token, unix_ms() / 1_000).ok_or(AuthError::BadToken),
        TokenProvider::Simple(tokens) => {
            match tokens.user_of(token, node.consensus.status().applied, now_ms(node.started), lookup) {
                TokenStatus::User(user) => Ok(author_now(&user)),
                // `permit` retries after a read barrier, and after it has asked the other members.
                TokenStatus::NotApplied | TokenStatus::Unconfirmed(_) | TokenStatus::Invalid => {
                    Err(AuthError::BadToken)
                }
            }
        }
    }
}

// ---- keys

pub(super) async fn permit_read(node: &Node, caller: &Caller, key: &[u8], range_end: &[u8]) -> Result<Authorization> {
    permit(node, caller, |users, author| {
        PermissionCheck::new(users, author, &node.leases).keys(KeyAccess::Read, key, range_end)
    })
    .await
}

pub(super) async fn permit_txn(node: &Node, caller: &Caller, txn: &TxnRequest) -> Result<Authorization> {
    permit(node, caller, |users, author| PermissionCheck::new(users, author, &node.leases).txn(txn)).await
}

/// Checks the permission for a write before it is proposed. Apply checks it again.
pub(super) async fn permit_write(node: &Node, caller: &Caller, write: &WriteRequest) -> Result<Authorization> {
    let check = |users: &AuthState, author: &Author| match write {
        WriteRequest::Put(put) => PermissionCheck::new(users, author, &node.leases).put(put),
        WriteRequest::DeleteRange(delete) => PermissionCheck::new(users, author, &node.leases).delete(delete),
        WriteRequest::Txn(txn) => PermissionCheck::new(users, author, &node.leases).txn(txn),
        WriteRequest::LeaseGrant { .. } => users.check_authenticated(author),
        WriteRequest::LeaseRevoke(revoke) => {
            PermissionCheck::new(users, author, &node.leases).lease(KeyAccess::Write, LeaseId(revoke.id))
        }
    };
    permit(node, caller, check).await
}

/// Counts the leading leases that the caller may renew.
///
/// # Errors
/// When the caller may not renew the first.
pub(super) async fn permit_renewals(node: &Node, caller: &Caller, ids: &[i64]) -> Result<usize> {
    if !node.users.auth.is_enabled() {
        return Ok(ids.len());
    }
    let first = ids.first().copied().unwrap_or_default();
    let renews = |users: &AuthState, author: &Author, id: i64| {
        // Root may renew even with an outdated token.
        if users.check_root(author).is_ok() {
            return Ok(());
        }
        users.check_authenticated(author)?;
        PermissionCheck::new(users, author, &node.leases).lease(KeyAccess::Write, LeaseId(id))
    };
    let Authorization { users, author } = permit(node, caller, |users, author| renews(users, author, first)).await?;
    let Some(users) = users else { return Ok(ids.len()) };
    Ok(ids.iter().take_while(|id| renews(&users, &author, **id).is_ok()).count().max(1))
}

/// Returns the refusal if the caller may not read these keys. Does not validate the range.
///
/// Uses local state without a read barrier, since it runs between two messages of a watch stream.
pub(super) fn refuse_read(node: &Node, caller: &Caller, key: &[u8], range_end: &[u8]) -> Option<Refusal> {
    if !node.users.auth.is_enabled() {
        return None;
    }
    let users = node.users.auth.view();
    let key = if key.is_empty() { &[0] } else { key };
    let author = author_of(node, caller, &users);
    let permitted = author
        .and_then(|author| PermissionCheck::new(&users, &author, &node.leases).keys(KeyAccess::Read, key, range_end));
    permitted.err().map(Refusal::from)
}

/// Whether local state shows that the caller is logged in at the current auth revision, or need not be.
pub(super) fn has_current_login(node: &Node, caller: &Caller) -> bool {
    let users = node.users.auth.view();
    identify(node, caller, &users, TokenUse::Check).is_ok_and(|author| users.rights(&author).is_ok())
}

/// Whether the caller has a valid JWT that was issued within the last seconds.
pub(super) fn has_fresh_jwt(node: &Node, caller: &Caller) -> bool {
    let (TokenProvider::Signed(jwt), Some(token)) = (&node.users.token_provider, &caller.token) else { return false };
    jwt.is_fresh(token, unix_ms() / 1_000) && current_user(node, caller).is_some()
}

/// Keeps the caller's simple token from expiring, for as long as this future is polled.
pub(crate) async fn keep_logged_in(node: &Node, caller: &Caller) -> Infallible {
    if let Some(tokens) = node.users.token_provider.tokens()
        && caller.token.is_some()
    {
        loop {
            tokio::time::sleep(Duration::from_millis(tokens.refresh_interval_ms())).await;
            known_name(node, caller, TokenUse::Refresh);
        }
    }
    std::future::pending().await
}

/// Authenticates the caller of a stream whose later checks use local state only. A token that is invalid here is never
/// verified again.
///
/// # Errors
/// `Timeout` if the token may be newer than this member's state. Clients log in again after that, but never after
/// `BadToken`.
pub(crate) async fn authenticate_stream(node: &Node, caller: &Arc<Caller>) -> Result<Arc<Caller>> {
    // The barrier brings in permissions that were granted through other members. Without a quorum, local state has to
    // do.
    let is_current = !node.users.auth.is_enabled()
        || (node.consensus.status().leader.is_some() && node.consensus.read_barrier().await.is_ok());
    match permit(node, caller, |_, _| Ok(())).await {
        Err(Refusal::Auth(AuthError::BadToken)) if !is_current => Err(Refusal::Timeout),
        Err(Refusal::Auth(AuthError::BadToken)) => Ok(caller.with_token(String::new())),
        _ => Ok(Arc::clone(caller)),
    }
}
