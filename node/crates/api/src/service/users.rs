//! Authentication and authorization of callers.
//!
//! A caller is identified by an auth token, or by the common name of a client certificate. The method table says which methods
//! need root or an authenticated user. `admission::permission` checks access to keys.
//!
//! A refusal may be based on stale users and roles, so the check is repeated after a read barrier. While authentication is off,
//! each check only reads one number.

use std::sync::Arc;

use bytes::Bytes;
use kuorum_base::clock::{now_ms, unix_ms};
use kuorum_base::method::{Asker, Method};
use kuorum_proto::etcdserverpb::{DeleteRangeRequest, TxnRequest};
use kuorum_state::admission::permission::Check;
use kuorum_state::admission::{Write, shape};
use kuorum_state::auth::token::Tokens;
use kuorum_state::auth::token::{Known, Lookup};
use kuorum_state::auth::{Access, Auth, Author, Refused, Rights, Seen, State};
use kuorum_state::lease::LeaseId;
use kuorum_state::refusal::Refusal;
use kuorum_store::mvcc::key_ranges::KeySet as _;

use super::Node;
use super::caller::Caller;
use super::jwt::Jwt;

/// The token provider.
#[derive(Clone)]
pub enum Logins {
    /// Logins are disabled.
    None,
    Simple(Tokens),
    Signed(Arc<Jwt>),
}

impl Logins {
    /// The simple tokens, which apply maintains.
    pub fn tokens(&self) -> Option<&Tokens> {
        match self {
            Logins::Simple(tokens) => Some(tokens),
            Logins::None | Logins::Signed(_) => None,
        }
    }
}

/// Users and roles, and how they log in.
pub struct Users {
    pub auth: Auth,
    pub logins: Logins,
    pub bcrypt_cost: u32,
    /// Whether a client without a token is authenticated by its certificate's common name.
    pub names_by_certificate: bool,
}

/// A passed permission check, and the user who passed it.
pub(super) struct Permit {
    /// The users and roles that it is based on. `None` while authentication is off, and for the cluster itself.
    users: Option<Seen>,
    pub(super) author: Author,
}

impl Permit {
    /// Checks after a read that the permission held throughout.
    ///
    /// # Errors
    /// `OldRevision` when users or roles have changed meanwhile.
    pub(super) fn confirm(&self, node: &Node) -> Result<(), Refusal> {
        let auth = &node.users.auth;
        let counts = self.users.as_ref().map_or_else(|| !auth.is_enabled(), |users| auth.still_counts(users));
        if counts { Ok(()) } else { Err(Refused::OldRevision.into()) }
    }

    /// Whether the caller may read all of these keys.
    pub(super) fn check_reads(&self, keys: &[Bytes]) -> Result<(), Refused> {
        let Some(users) = &self.users else { return Ok(()) };
        if users.check_root(&self.author).is_ok() {
            return Ok(());
        }
        match users.rights(&self.author)? {
            Rights::All => Ok(()),
            Rights::Some(permissions) if permissions.keys(Access::Read).contains_all(keys) => Ok(()),
            Rights::Some(_) => Err(Refused::Denied),
        }
    }

    /// The caller with user name and roles, as plugins see it. `None` for an anonymous caller.
    pub(super) fn named(&self, caller: &Caller) -> Option<Arc<Caller>> {
        let users = self.users.as_ref().filter(|_| !self.author.is_nobody())?;
        let roles = users.roles_of(&self.author.user).unwrap_or_default().to_vec();
        Some(caller.known_as(self.author.user.clone(), roles))
    }
}

/// Refuses a call that needs root or an authenticated user, if the caller is not. Runs before every handler.
pub async fn guard(node: &Node, caller: &Caller, method: Method) -> Result<(), Refusal> {
    let permit = match method.asker() {
        Asker::Anybody => return Ok(()),
        Asker::Named => permit(node, caller, State::check_named).await,
        Asker::Root => permit(node, caller, State::check_root).await,
    };
    permit.map(drop)
}

/// Authenticates the caller and runs a permission check.
pub(super) async fn permit(
    node: &Node,
    caller: &Caller,
    check: impl Fn(&State, &Author) -> Result<(), Refused>,
) -> Result<Permit, Refusal> {
    if caller.has_cluster_rights() {
        return Ok(Permit { users: None, author: Author::cluster() });
    }
    if !node.users.auth.is_enabled() {
        return Ok(Permit { users: None, author: Author::default() });
    }
    match checked(node, caller, &check).await {
        Err(Refusal::Auth(_)) if node.consensus.status().leader.is_some() => {
            node.consensus.read_barrier().await?;
            checked(node, caller, &check).await
        }
        answer => answer,
    }
}

async fn checked(
    node: &Node,
    caller: &Caller,
    check: &impl Fn(&State, &Author) -> Result<(), Refused>,
) -> Result<Permit, Refusal> {
    let users = node.users.auth.see();
    let author = match (&node.users.logins, &caller.token) {
        // Verifying a signature that is not cached may take milliseconds.
        (Logins::Signed(jwt), Some(token)) if users.is_enabled() && !jwt.remembers(token) => {
            let (jwt, token, now) = (Arc::clone(jwt), token.clone(), unix_ms() / 1_000);
            let known = node.lanes.medium.run(caller.peer, move || jwt.author_of(&token, now)).await?;
            known.ok_or(Refused::BadToken)?
        }
        _ => author_of(node, caller, &users)?,
    };
    check(&users, &author)?;
    Ok(Permit { users: Some(users), author })
}

/// The caller's user name, for the audit log. `None` for a JWT that is not verified yet.
pub fn name_of(node: &Node, caller: &Caller) -> Option<String> {
    if let (Logins::Signed(jwt), Some(token)) = (&node.users.logins, &caller.token)
        && !jwt.remembers(token)
    {
        return None;
    }
    let author = author_of(node, caller, &node.users.auth.see()).ok()?;
    Some(author.user).filter(|name| !name.is_empty())
}

/// The caller for cleanup after a call, when its token or user may be gone. It has the cluster's rights. Plugins are still
/// called, and see the caller's current name and roles.
pub(super) fn for_cleanup(node: &Node, caller: &Caller) -> Arc<Caller> {
    let user = node.users.auth.is_enabled().then(|| name_of(node, caller)).flatten();
    let roles = user.as_ref().and_then(|user| Some(node.users.auth.see().roles_of(user).ok()?.to_vec()));
    caller.with_cluster_rights(user, roles.unwrap_or_default())
}

/// Authenticates a caller from local state. This extends the life of a simple token.
fn author_of(node: &Node, caller: &Caller, users: &State) -> Result<Author, Refused> {
    identify(node, caller, users, Lookup::Use)
}

pub(super) fn identify(node: &Node, caller: &Caller, users: &State, lookup: Lookup) -> Result<Author, Refused> {
    let at_once = |user: &str| Author { user: user.to_owned(), revision: users.revision() };
    let Some(token) = caller.token.as_ref().filter(|_| users.is_enabled()) else {
        let name = caller.certificate.as_deref().filter(|_| node.users.names_by_certificate);
        return Ok(name.map(at_once).unwrap_or_default());
    };
    match &node.users.logins {
        Logins::None => Err(Refused::BadToken),
        Logins::Signed(jwt) => jwt.author_of(token, unix_ms() / 1_000).ok_or(Refused::BadToken),
        Logins::Simple(tokens) => {
            match tokens.user_of(token, node.consensus.status().applied, now_ms(node.started), lookup) {
                Known::User(user) => Ok(at_once(&user)),
                // `permit` retries after a read barrier.
                Known::NotYet | Known::Nobody => Err(Refused::BadToken),
            }
        }
    }
}

// ---- keys

pub(super) async fn permit_read(node: &Node, caller: &Caller, key: &[u8], range_end: &[u8]) -> Result<Permit, Refusal> {
    permit(node, caller, |users, author| Check::new(users, author, &node.leases).keys(Access::Read, key, range_end))
        .await
}

pub(super) async fn permit_txn(node: &Node, caller: &Caller, txn: &TxnRequest) -> Result<Permit, Refusal> {
    permit(node, caller, |users, author| Check::new(users, author, &node.leases).txn(txn)).await
}

/// Validates a delete request before checking permissions, as etcd does.
pub(super) async fn permit_delete(
    node: &Node,
    caller: &Caller,
    request: &DeleteRangeRequest,
) -> Result<Permit, Refusal> {
    shape::check_delete(request)?;
    permit(node, caller, |users, author| Check::new(users, author, &node.leases).delete(request)).await
}

/// Checks the permission for a write before it is proposed. Apply checks it again.
pub(super) async fn permit_write(node: &Node, caller: &Caller, write: &Write) -> Result<Permit, Refusal> {
    let check = |users: &State, author: &Author| match write {
        Write::Put(put) => Check::new(users, author, &node.leases).put(put),
        Write::Txn(txn) => Check::new(users, author, &node.leases).txn(txn),
        Write::LeaseGrant { .. } => users.check_named(author),
    };
    permit(node, caller, check).await
}

/// Counts the leading leases that the caller may renew.
///
/// # Errors
/// When the caller may not renew the first.
pub(super) async fn permit_renewals(node: &Node, caller: &Caller, ids: &[i64]) -> Result<usize, Refusal> {
    if !node.users.auth.is_enabled() {
        return Ok(ids.len());
    }
    let first = ids.first().copied().unwrap_or_default();
    let renews = |users: &State, author: &Author, id: i64| {
        // Root may renew even with an outdated token.
        if users.check_root(author).is_ok() {
            return Ok(());
        }
        users.check_named(author)?;
        Check::new(users, author, &node.leases).lease(Access::Write, LeaseId(id))
    };
    let Permit { users, author } = permit(node, caller, |users, author| renews(users, author, first)).await?;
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
    let users = node.users.auth.see();
    let key = if key.is_empty() { &[0] } else { key };
    let author = author_of(node, caller, &users);
    let permitted =
        author.and_then(|author| Check::new(&users, &author, &node.leases).keys(Access::Read, key, range_end));
    permitted.err().map(Refusal::from)
}

/// Authenticates the caller of a stream whose later checks use local state only. A token that is invalid here is never verified
/// again.
///
/// # Errors
/// `Timeout` if the token may be newer than this member's state. Clients log in again after that, but never after `BadToken`.
pub async fn settled(node: &Node, caller: &Arc<Caller>) -> Result<Arc<Caller>, Refusal> {
    // The barrier brings in permissions that were granted through other members. Without a quorum, local state has to do.
    let is_newest = !node.users.auth.is_enabled()
        || (node.consensus.status().leader.is_some() && node.consensus.read_barrier().await.is_ok());
    match permit(node, caller, |_, _| Ok(())).await {
        Err(Refusal::Auth(Refused::BadToken)) if !is_newest => Err(Refusal::Timeout),
        Err(Refusal::Auth(Refused::BadToken)) => Ok(caller.with_token(String::new())),
        _ => Ok(Arc::clone(caller)),
    }
}
