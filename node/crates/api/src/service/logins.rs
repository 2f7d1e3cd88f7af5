//! Fetches from the other members which simple tokens are in use.
//!
//! A client may use one member for days, and needs another when that one restarts. Without this, its token would have
//! expired there. It also gives a member the logins that it has missed through a Raft snapshot or a rebuild.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kuorum_base::clock::now_ms;
use kuorum_proto::kuorum::v1::{Logins, LoginsRequest};
use kuorum_state::auth::token::SimpleTokens;
use kuorum_state::cluster::{Level, MemberId};
use tokio::time::{sleep, timeout};

use super::peer_rpc::{PeerHandlers, PeerMethod, call_member};
use super::{Node, Result, upgrade};

/// How soon a member notices that a Raft snapshot has emptied its table, and how soon it asks again after a failure.
const POLL: Duration = Duration::from_millis(100);
/// The same while authentication is off.
const DISABLED_POLL: Duration = Duration::from_millis(500);
const ANSWER_TIMEOUT_MS: u64 = 1_000;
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
    let answer_timeout = Duration::from_millis(ANSWER_TIMEOUT_MS);
    let build = timeout(answer_timeout, upgrade::ask(node, member, Level(0))).await.ok()?.ok()?;
    if !build.is_some_and(|build| build.has_logins) {
        return Some(());
    }
    let mut next_index = Some(0);
    while let Some(from_index) = next_index {
        let asked_ms = now_ms(node.started);
        let idle_ms_max = since_ms.map_or(u64::MAX, |since_ms| asked_ms - since_ms + ANSWER_TIMEOUT_MS);
        let request = LoginsRequest { idle_ms_max, from_index };
        let call = call_member(node, member, PeerMethod::Logins, &request, list_local);
        let page = timeout(answer_timeout, call).await.ok()?.ok()?;
        next_index = page.next_index.filter(|next| *next > from_index);
        if !tokens.adopt(page, asked_ms) {
            return None;
        }
    }
    Some(())
}

async fn list_local(node: &Node, request: &LoginsRequest) -> Result<Logins> {
    let Some(tokens) = node.users.token_provider.tokens() else {
        return Ok(Logins { auth_revision: node.users.auth.view().revision(), ..Logins::default() });
    };
    Ok(tokens.list(request, now_ms(node.started), PAGE_BYTES_MAX))
}
