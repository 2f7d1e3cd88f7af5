//! Who a caller is, and whether they may have what they ask for.
//!
//! A caller is known by the token of a login, or by the common name of a certificate. What only root may call, or only somebody
//! with a name, stands in the table of methods. Keys are checked by `admission::permission`.
//!
//! A refusal may rest on users and roles that have changed elsewhere, so it is told once this member knows the newest. While
//! authentication is off each check is one look at a number.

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

/// The tokens of users who have logged in.
#[derive(Clone)]
pub enum Logins {
    /// Nobody can log in.
    None,
    Simple(Tokens),
    Signed(Arc<Jwt>),
}

impl Logins {
    /// The tokens that apply keeps.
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
    /// Whether a client without a token is the user whose name its certificate has.
    pub names_by_certificate: bool,
}

/// The leave to do something, and who has it.
pub(super) struct Permit {
    /// The state of users and roles that it rests on. `None` while authentication is off, and for the cluster.
    users: Option<Seen>,
    pub(super) author: Author,
}

impl Permit {
    /// To be asked after a read: whether all of it was permitted.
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

    /// The caller with name and roles, as policies are told of them. `None` where the caller has no name.
    pub(super) fn named(&self, caller: &Caller) -> Option<Arc<Caller>> {
        let users = self.users.as_ref().filter(|_| !self.author.is_nobody())?;
        let roles = users.roles_of(&self.author.user).unwrap_or_default().to_vec();
        Some(caller.known_as(self.author.user.clone(), roles))
    }
}

/// Refuses a call that only root, or only somebody with a name, may make. For every way in, before the service is called.
pub async fn guard(node: &Node, caller: &Caller, method: Method) -> Result<(), Refusal> {
    let permit = match method.asker() {
        Asker::Anybody => return Ok(()),
        Asker::Named => permit(node, caller, State::check_named).await,
        Asker::Root => permit(node, caller, State::check_root).await,
    };
    permit.map(drop)
}

/// Asks whether a caller may do something.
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
        // The first look at a signature may take milliseconds.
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

/// The name of a caller, for those who write down who did what. `None` for a signature that nobody has checked yet.
pub fn name_of(node: &Node, caller: &Caller) -> Option<String> {
    if let (Logins::Signed(jwt), Some(token)) = (&node.users.logins, &caller.token)
        && !jwt.remembers(token)
    {
        return None;
    }
    let author = author_of(node, caller, &node.users.auth.see()).ok()?;
    Some(author.user).filter(|name| !name.is_empty())
}

/// The caller in whose name this member cleans up after a call, when the login or the user may be gone. It has the cluster's
/// rights. Policies are still asked, and see the name and the roles that the caller has now.
pub(super) fn for_cleanup(node: &Node, caller: &Caller) -> Arc<Caller> {
    let user = node.users.auth.is_enabled().then(|| name_of(node, caller)).flatten();
    let roles = user.as_ref().and_then(|user| Some(node.users.auth.see().roles_of(user).ok()?.to_vec()));
    caller.with_cluster_rights(user, roles.unwrap_or_default())
}

/// Who a caller is, as far as this member knows. It counts as a use of a simple token.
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
                // The caller asks again behind a barrier.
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

/// Checks the shape of a deletion before anybody's rights, as etcd does.
pub(super) async fn permit_delete(
    node: &Node,
    caller: &Caller,
    request: &DeleteRangeRequest,
) -> Result<Permit, Refusal> {
    shape::check_delete(request)?;
    permit(node, caller, |users, author| Check::new(users, author, &node.leases).delete(request)).await
}

/// Asks whether a caller may have a write proposed. Apply asks again.
pub(super) async fn permit_write(node: &Node, caller: &Caller, write: &Write) -> Result<Permit, Refusal> {
    let check = |users: &State, author: &Author| match write {
        Write::Put(put) => Check::new(users, author, &node.leases).put(put),
        Write::Txn(txn) => Check::new(users, author, &node.leases).txn(txn),
        Write::LeaseGrant { .. } => users.check_named(author),
    };
    permit(node, caller, check).await
}

/// How many of these leases a caller may renew, from the first on.
///
/// # Errors
/// Why not even the first.
pub(super) async fn permit_renewals(node: &Node, caller: &Caller, ids: &[i64]) -> Result<usize, Refusal> {
    if !node.users.auth.is_enabled() {
        return Ok(ids.len());
    }
    let first = ids.first().copied().unwrap_or_default();
    let renews = |users: &State, author: &Author, id: i64| {
        // Root may with an old token, too.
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

/// Why a caller may not read keys; `None` if they may. The shape of the range is not checked.
///
/// It does not wait, as between two messages of a watch stream. So it rests on what this member knows.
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

/// The caller of a stream that will ask again and again, by what this member knows from now on. A token that is found bad is never
/// looked at again.
///
/// # Errors
/// `Timeout`, where the token may be one that this member is yet to hear of. Clients then log in again, and never after `BadToken`.
pub async fn settled(node: &Node, caller: &Arc<Caller>) -> Result<Arc<Caller>, Refusal> {
    // What was permitted by way of another member counts here, too. Without a quorum what is known has to do.
    let is_newest = !node.users.auth.is_enabled()
        || (node.consensus.status().leader.is_some() && node.consensus.read_barrier().await.is_ok());
    match permit(node, caller, |_, _| Ok(())).await {
        Err(Refusal::Auth(Refused::BadToken)) if !is_newest => Err(Refusal::Timeout),
        Err(Refusal::Auth(Refused::BadToken)) => Ok(caller.with_token(String::new())),
        _ => Ok(Arc::clone(caller)),
    }
}
