//! Fetches from the other members which simple tokens are in use.
//!
//! A client may use one member for days, and needs another when that one restarts. Without this, its token would have
//! expired there. It also gives a member the logins that it has missed through a Raft snapshot or a rebuild.
//!
//! A regular read barrier bounds the age of the logins that this member applies after it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use kuorum_base::clock::now_ms;
use kuorum_proto::kuorum::v1::{Logins, LoginsRequest};
use kuorum_state::auth::token::{SimpleTokens, TokenStatus, TokenUse};
use kuorum_state::cluster::{Level, MemberId};
use tokio::time::{sleep, timeout};

use super::caller::Caller;
use super::peer_rpc::{PeerHandlers, PeerMethod, call_member};
use super::{Node, Result, member_build};

/// How soon a member notices that a Raft snapshot has emptied its table, and how soon it asks again after a failure.
const POLL: Duration = Duration::from_millis(100);
/// The same while authentication is off.
const DISABLED_POLL: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT_MS: u64 = 1_000;
const ANSWER_TIMEOUT: Duration = Duration::from_millis(ANSWER_TIMEOUT_MS);
/// About 4,000 tokens. Lease renewals share the connection.
const PAGE_BYTES_MAX: usize = 256 << 10;

/// For each member, the time up to which its uses are known.
type KnownUntil = HashMap<MemberId, u64>;

pub(super) fn register_peer_handlers(handlers: &mut PeerHandlers) {
    handlers.register(PeerMethod::Logins, |node, request| Box::pin(list_local(node, request)));
}

/// Fetches all tokens of the members that are connected.
pub async fn fetch_all(node: &Node, tokens: &SimpleTokens) {
    fetch_due(node, tokens, &mut KnownUntil::new()).await;
}

/// Runs on one I/O worker until the node stops. It also runs while authentication is off, because a member can't know
/// that it is about to miss `auth enable` and the first logins.
pub(crate) async fn keep_current(node: Arc<Node>) {
    let Some(tokens) = node.users.token_provider.tokens() else { return };
    loop {
        let begun_ms = now_ms(node.started);
        if node.consensus.status().leader.is_some() && node.consensus.read_barrier().await.is_ok() {
            tokens.mark_current(begun_ms);
            sleep(Duration::from_millis(tokens.share_interval_ms())).await;
        } else {
            sleep(POLL).await;
        }
    }
}

/// Asks the other members about the caller's token, if this member may have applied its login late.
pub(super) async fn confirm(node: &Node, caller: &Caller) {
    let Some((tokens, token)) = node.users.token_provider.tokens().zip(caller.token.as_ref()) else { return };
    let unconfirmed =
        || match tokens.user_of(token, node.consensus.status().applied, now_ms(node.started), TokenUse::Check) {
            TokenStatus::Unconfirmed(index) => Some(index),
            TokenStatus::User(_) | TokenStatus::NotApplied | TokenStatus::Invalid => None,
        };
    if unconfirmed().is_none() {
        return;
    }

    // One answer usually confirms the tokens of all callers that wait here.
    let Ok(_turn) = timeout(node.request_timeout, node.users.confirmation_turn.acquire()).await else { return };
    let Some(index) = unconfirmed() else { return };
    let request = LoginsRequest { idle_ms_max: u64::MAX, from_index: index.get() };
    let mut answers = FuturesUnordered::new();
    for member in node.members.list() {
        if node.peers.transport.connected_for(member.id).is_some() {
            answers.push(async move {
                if has_logins(node, member.id).await == Some(true) {
                    fetch_page(node, tokens, member.id, request).await;
                }
            });
        }
    }
    while unconfirmed().is_some() && answers.next().await.is_some() {}
    tokens.end_doubt(index);
}

/// Runs on one I/O worker until the node stops.
pub(crate) async fn keep_fetching(node: Arc<Node>) {
    let Some(tokens) = node.users.token_provider.tokens() else { return };
    let mut known = KnownUntil::new();
    let mut resets = tokens.resets();
    loop {
        sleep(if node.users.auth.is_enabled() { POLL } else { DISABLED_POLL }).await;
        if resets != tokens.resets() {
            resets = tokens.resets();
            known.clear();
        }
        fetch_due(&node, tokens, &mut known).await;
    }
}

async fn fetch_due(node: &Node, tokens: &SimpleTokens, known: &mut KnownUntil) {
    if !node.users.auth.is_enabled() {
        return;
    }
    let is_connected = |member: MemberId| node.peers.transport.connected_for(member).is_some();
    // A member that comes back may bring older uses from its file.
    known.retain(|member, _| is_connected(*member));
    let begun_ms = now_ms(node.started);
    let mut fetches = Vec::new();
    for member in node.members.list() {
        let since_ms = known.get(&member.id).copied();
        let is_due = since_ms.is_none_or(|since_ms| begun_ms - since_ms >= tokens.share_interval_ms());
        if is_due && is_connected(member.id) {
            fetches.push(async move { fetch(node, tokens, member.id, since_ms).await.map(|()| member.id) });
        }
    }
    for member in join_all(fetches).await.into_iter().flatten() {
        known.insert(member, begun_ms);
    }
}

/// `None` if the member does not answer, or is at another auth revision.
async fn fetch(node: &Node, tokens: &SimpleTokens, member: MemberId, since_ms: Option<u64>) -> Option<()> {
    if !has_logins(node, member).await? {
        return Some(());
    }
    let mut from_index = 0;
    loop {
        let idle_ms_max = since_ms.map_or(u64::MAX, |since_ms| now_ms(node.started) - since_ms + ANSWER_TIMEOUT_MS);
        match fetch_page(node, tokens, member, LoginsRequest { idle_ms_max, from_index }).await? {
            Page::Last => return Some(()),
            Page::FollowedBy(next_index) => from_index = next_index,
        }
    }
}

/// Whether a member's build knows the peer RPC. `None` if the member does not answer.
async fn has_logins(node: &Node, member: MemberId) -> Option<bool> {
    let build = timeout(ANSWER_TIMEOUT, member_build::ask(node, member, Level(0))).await.ok()?.ok()?;
    Some(build.is_some_and(|build| build.has_logins))
}

enum Page {
    Last,
    FollowedBy(u64),
}

/// Adopts one page of a member's tokens. `None` if the member does not answer, or is at another auth revision.
async fn fetch_page(node: &Node, tokens: &SimpleTokens, member: MemberId, request: LoginsRequest) -> Option<Page> {
    let asked_ms = now_ms(node.started);
    let call = call_member(node, member, PeerMethod::Logins, &request, list_local);
    let list = timeout(ANSWER_TIMEOUT, call).await.ok()?.ok()?;
    let page = match list.next_index {
        Some(next_index) if next_index > request.from_index => Page::FollowedBy(next_index),
        Some(_) | None => Page::Last,
    };
    tokens.adopt(list, asked_ms).then_some(page)
}

async fn list_local(node: &Node, request: &LoginsRequest) -> Result<Logins> {
    let Some(tokens) = node.users.token_provider.tokens() else {
        return Ok(Logins { auth_revision: node.users.auth.view().revision(), ..Logins::default() });
    };
    Ok(tokens.list(request, now_ms(node.started), PAGE_BYTES_MAX))
}
