//! Carries tokens to other members, and across a restart.
//!
//! A list of tokens names its auth revision, and a table adopts it only at exactly that revision. Every change that
//! ends tokens raises the revision. So neither a stale file nor a member that lags brings an ended token back.
//!
//! A list gives the time since each token's last use. So the members' clocks need not agree.

use std::cmp::Reverse;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kuorum_proto::kuorum::v1::{Login, Logins, LoginsRequest, SavedLogins};
use kuorum_wal::Index;
use prost::Message as _;

use super::{SecretHash, SimpleToken, SimpleTokens, TOKENS_MAX, TokenTable, UNTIMED};

/// Uses are passed on this often per TTL, within the bounds below.
const SHARES_PER_TTL: u64 = 4;
const SHARE_INTERVAL_MS_MIN: u64 = 100;
const SHARE_INTERVAL_MS_MAX: u64 = 5_000;

pub(super) struct SavedTokens {
    list: Logins,
    /// The expiry of a token that was used at the time of the save.
    expiry_ms: u64,
    /// As in [`SavedLogins`].
    behind_ms: u64,
}

impl SimpleTokens {
    /// How often uses must be passed on, so that a token in use expires nowhere.
    pub fn share_interval_ms(&self) -> u64 {
        (self.0.read().ttl_ms / SHARES_PER_TTL).clamp(SHARE_INTERVAL_MS_MIN, SHARE_INTERVAL_MS_MAX)
    }

    /// How often an open call must use its token, so that the token expires nowhere.
    pub fn refresh_interval_ms(&self) -> u64 {
        (self.0.read().ttl_ms / SHARES_PER_TTL).max(SHARE_INTERVAL_MS_MIN)
    }

    /// Changes with each login, and with each change of users or roles. `None` until the table is settled.
    pub fn version(&self) -> Option<(u64, Index)> {
        let table = self.0.read();
        table.is_settled.then_some((table.auth_revision, table.last_index))
    }

    /// Changes when the table needs all tokens of the other members, and not only their latest uses.
    pub fn resets(&self) -> u64 {
        self.0.read().resets
    }

    pub fn list_all(&self, now_ms: u64) -> Logins {
        self.list(&LoginsRequest { idle_ms_max: u64::MAX, from_index: 0 }, now_ms, usize::MAX)
    }

    /// Lists valid tokens, up to about `bytes_max`.
    pub fn list(&self, request: &LoginsRequest, now_ms: u64, bytes_max: usize) -> Logins {
        let table = self.0.read();
        let mut list =
            Logins { auth_revision: table.auth_revision, last_index: table.last_index.get(), ..Logins::default() };
        let mut bytes = 0;
        for (index, token) in table.tokens.range(Index::new(request.from_index)..) {
            let expiry_ms = token.expiry_ms.load(Ordering::Relaxed);
            if expiry_ms <= now_ms {
                continue;
            }
            let idle_ms = table.ttl_ms.saturating_sub(expiry_ms - now_ms);
            if idle_ms > request.idle_ms_max {
                continue;
            }
            if bytes >= bytes_max {
                list.next_index = Some(index.get());
                break;
            }
            let hash = Bytes::copy_from_slice(&token.hash);
            let login = Login { index: index.get(), hash, user: token.user.to_string(), idle_ms };
            bytes += login.encoded_len();
            list.logins.push(login);
        }
        list
    }

    /// Adopts another member's list. Returns false if that is of another auth revision. `asked_ms` must precede the
    /// request: otherwise each exchange would extend the tokens by its latency.
    pub fn adopt(&self, list: Logins, asked_ms: u64) -> bool {
        let mut table = self.0.write();
        if list.auth_revision != table.auth_revision {
            return false;
        }
        let expiry_ms = asked_ms.saturating_add(table.ttl_ms);
        table.merge(list.logins, expiry_ms);
        true
    }

    /// Returns what the next process needs. The caller adds the data directory and the time.
    pub fn save(&self, now_ms: u64) -> SavedLogins {
        // Read first, so that the list has all logins from before that time.
        let behind_ms = now_ms.saturating_sub(self.0.read().current_ms);
        SavedLogins { logins: Some(self.list_all(now_ms)), behind_ms, ..SavedLogins::default() }
    }

    /// Takes what the last process saved `age_ms` ago. Call it before any entry is applied.
    pub fn restore(&self, saved: SavedLogins, age_ms: u64, now_ms: u64) {
        let list = saved.logins.unwrap_or_default();
        let mut table = self.0.write();
        assert!(!table.is_settled && table.tokens.is_empty(), "tokens are restored after the start");
        table.last_index = Index::new(list.last_index);
        let expiry_ms = now_ms.saturating_add(table.ttl_ms).saturating_sub(age_ms);
        table.saved = Some(SavedTokens { list, expiry_ms, behind_ms: saved.behind_ms });
    }

    /// Ends the start. A replayed login that the last save had not seen counts from the time up to which that process
    /// was current. Any other whose age is still unknown has expired.
    pub fn settle(&self, applied: Index) {
        let mut table = self.0.write();
        table.last_index = table.last_index.max(applied);
        if let Some(saved) = table.saved.take() {
            let expiry_ms = saved.expiry_ms.saturating_sub(saved.behind_ms);
            for (_, token) in table.tokens.range(Index::new(saved.list.last_index).next()..) {
                token.expiry_ms.fetch_max(expiry_ms, Ordering::Relaxed);
            }
        }
        table.tokens.retain(|_, token| *token.expiry_ms.get_mut() != UNTIMED);
        table.is_settled = true;
    }
}

impl TokenTable {
    /// Adopts the saved list once the replay has reached its auth revision.
    pub(super) fn adopt_saved(&mut self) {
        let Some(saved) = self.saved.as_mut().filter(|saved| saved.list.auth_revision == self.auth_revision) else {
            return;
        };
        let logins = std::mem::take(&mut saved.list.logins);
        let expiry_ms = saved.expiry_ms;
        self.merge(logins, expiry_ms);
    }

    /// `fresh_expiry_ms` is the expiry of a listed token without idle time.
    fn merge(&mut self, mut logins: Vec<Login>, fresh_expiry_ms: u64) {
        // Eviction follows this order.
        logins.sort_by_key(|login| Reverse(login.idle_ms));
        for login in logins {
            let index = Index::new(login.index);
            let expiry_ms = fresh_expiry_ms.saturating_sub(login.idle_ms);
            let Ok(hash) = SecretHash::try_from(&login.hash[..]) else { continue };
            let has_room = self.tokens.len() < TOKENS_MAX || self.tokens.contains_key(&index);
            if expiry_ms == UNTIMED || !has_room {
                continue;
            }
            let last_use = self.next_use();
            let token = self.tokens.entry(index).or_insert_with(|| SimpleToken::new(hash, &login.user, last_use));
            if token.hash == hash && *token.expiry_ms.get_mut() < expiry_ms {
                *token.expiry_ms.get_mut() = expiry_ms;
                *token.last_use.get_mut() = last_use;
            }
        }
    }
}
