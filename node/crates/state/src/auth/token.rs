//! Simple tokens: random strings that identify a logged-in user.
//!
//! A login goes through the Raft log, so every member knows its token. A token is a random string plus the index of
//! that entry. The index tells a member whether it has yet to apply the login. Each member expires tokens by its own
//! clock, passed in as `now_ms`: a token expires when it is unused on that member for its TTL. Tokens live only in
//! memory, so clients log in again after a restart.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kuorum_wal::Index;
use parking_lot::RwLock;
use subtle::ConstantTimeEq as _;

use super::change::InvalidatedTokens;

/// Tokens that a member keeps: about 20 MB. The least recently used is evicted, and its client logs in again.
const TOKENS_MAX: usize = 100_000;
/// How often expired tokens are swept.
const SWEEP_INTERVAL_MS: u64 = 1_000;
/// The length of the random part, as in etcd.
pub(crate) const SECRET_CHARS: usize = 16;
const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// Makes the random part of a token, one character from each number.
pub fn secret(random: [u32; SECRET_CHARS]) -> String {
    // 2^32 is no multiple of 52, which biases some characters by a hundred-millionth.
    random.iter().map(|number| char::from(ALPHABET[*number as usize % ALPHABET.len()])).collect()
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TokenStatus {
    User(Arc<str>),
    /// This member has not applied the token's entry yet.
    NotApplied,
    Invalid,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TokenUse {
    /// A client sent the token, which refreshes its TTL.
    Refresh,
    /// The member checks that the token is still valid, without refreshing it.
    Check,
}

/// The tokens of this member. Cheap to clone.
// A lock, because I/O workers look tokens up while apply adds them. It is held only for map operations.
#[derive(Clone)]
pub struct SimpleTokens(Arc<RwLock<TokenTable>>);

#[derive(Default)]
struct TokenTable {
    ttl_ms: u64,
    /// Keyed by the index of the login entry.
    tokens: BTreeMap<Index, SimpleToken>,
    next_sweep_ms: u64,
    /// Numbers the logins and the uses of tokens.
    uses: AtomicU64,
    /// The tokens as of the last sort, the least recently used at the end. A token that was added or used since then is
    /// more recent than all others in here.
    eviction_order: Vec<TokenAge>,
}

struct TokenAge {
    index: Index,
    last_use: u64,
}

struct SimpleToken {
    secret: String,
    user: Arc<str>,
    /// 0 until the first use or sweep, because apply has no clock.
    expiry_ms: AtomicU64,
    /// The number of its last use, or of its login.
    last_use: AtomicU64,
}

impl SimpleTokens {
    pub fn new(ttl_ms: u64) -> Self {
        Self(Arc::new(RwLock::new(TokenTable { ttl_ms, ..TokenTable::default() })))
    }

    // ---- applied commands

    /// Stores the token of a login, and returns the text for the client.
    pub(crate) fn add(&self, index: Index, secret: String, user: &str) -> String {
        let text = format!("{secret}.{index}");
        let mut table = self.0.write();
        if table.tokens.len() == TOKENS_MAX {
            table.evict();
        }
        let last_use = AtomicU64::new(table.next_use());
        table.tokens.insert(index, SimpleToken { secret, user: user.into(), expiry_ms: AtomicU64::new(0), last_use });
        text
    }

    pub fn invalidate(&self, invalidated: &InvalidatedTokens) {
        match invalidated {
            InvalidatedTokens::Nobody => {}
            InvalidatedTokens::User(user) => self.0.write().tokens.retain(|_, token| *token.user != **user),
            InvalidatedTokens::All => self.0.write().tokens.clear(),
        }
    }

    /// Invalidates the tokens of every user for whom `keep` is false.
    pub(crate) fn retain_users(&self, keep: impl Fn(&str) -> bool) {
        self.0.write().tokens.retain(|_, token| keep(&token.user));
    }

    // ---- requests

    /// Looks a token up. `applied` is the last entry that this member has applied.
    pub fn user_of(&self, text: &str, applied: Index, now_ms: u64, lookup: TokenUse) -> TokenStatus {
        let Some((secret, index)) = text.split_once('.') else { return TokenStatus::Invalid };
        let Ok(index) = index.parse().map(Index::new) else { return TokenStatus::Invalid };
        let table = self.0.read();
        let Some(token) = table.tokens.get(&index) else {
            return if index > applied { TokenStatus::NotApplied } else { TokenStatus::Invalid };
        };
        let expiry_ms = token.expiry_ms.load(Ordering::Relaxed);
        let is_expired = expiry_ms != 0 && expiry_ms <= now_ms;
        if is_expired || !bool::from(token.secret.as_bytes().ct_eq(secret.as_bytes())) {
            return TokenStatus::Invalid;
        }
        if lookup == TokenUse::Refresh {
            token.expiry_ms.store(now_ms.saturating_add(table.ttl_ms), Ordering::Relaxed);
            token.last_use.fetch_max(table.next_use(), Ordering::Relaxed);
        }
        TokenStatus::User(Arc::clone(&token.user))
    }

    /// Starts the TTL of new tokens and removes expired ones. A thread with a clock must call it periodically.
    pub fn sweep(&self, now_ms: u64) {
        if now_ms < self.0.read().next_sweep_ms {
            return;
        }
        let mut table = self.0.write();
        table.next_sweep_ms = now_ms + SWEEP_INTERVAL_MS;
        let first_expiry_ms = now_ms.saturating_add(table.ttl_ms);
        table.tokens.retain(|_, token| match token.expiry_ms.get_mut() {
            0 => {
                *token.expiry_ms.get_mut() = first_expiry_ms;
                true
            }
            expiry_ms => *expiry_ms > now_ms,
        });
    }
}

impl TokenTable {
    fn next_use(&self) -> u64 {
        self.uses.fetch_add(1, Ordering::Relaxed)
    }

    /// Removes the least recently used token. It sorts them again only after each has been used or removed.
    fn evict(&mut self) {
        while !self.tokens.is_empty() {
            while let Some(TokenAge { index, last_use }) = self.eviction_order.pop() {
                if self.tokens.get(&index).is_some_and(|token| token.last_use.load(Ordering::Relaxed) == last_use) {
                    self.tokens.remove(&index);
                    return;
                }
            }
            let age = |(index, token): (&Index, &SimpleToken)| TokenAge {
                index: *index,
                last_use: token.last_use.load(Ordering::Relaxed),
            };
            self.eviction_order.extend(self.tokens.iter().map(age));
            self.eviction_order.sort_unstable_by_key(|age| Reverse(age.last_use));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens() -> (SimpleTokens, String) {
        let tokens = SimpleTokens::new(1_000);
        let text = tokens.add(Index::new(7), "abc".to_owned(), "ann");
        (tokens, text)
    }

    #[test]
    fn a_token_lasts_while_it_is_used() {
        let (tokens, text) = tokens();
        let ann = TokenStatus::User("ann".into());
        assert_eq!(text, "abc.7");
        for now_ms in [5_000, 5_999, 6_998] {
            assert_eq!(tokens.user_of(&text, Index::new(7), now_ms, TokenUse::Refresh), ann);
        }
        assert_eq!(tokens.user_of(&text, Index::new(7), 7_998, TokenUse::Refresh), TokenStatus::Invalid);
        tokens.sweep(8_000);
        assert!(tokens.0.read().tokens.is_empty());
    }

    #[test]
    fn an_unused_token_expires() {
        let (tokens, text) = tokens();
        tokens.sweep(5_000);
        tokens.sweep(5_900);
        assert_eq!(tokens.user_of(&text, Index::new(7), 6_000, TokenUse::Refresh), TokenStatus::Invalid);
        tokens.sweep(6_000);
        assert!(tokens.0.read().tokens.is_empty());
    }

    #[test]
    fn forged_tokens_are_invalid() {
        let (tokens, _) = tokens();
        for forged in ["abd.7", "abc.6", "abc", "abc.x", "abc.7.7", ".7", "", "ab.7", "abc.-7"] {
            assert_eq!(tokens.user_of(forged, Index::new(7), 1, TokenUse::Refresh), TokenStatus::Invalid, "{forged:?}");
        }
        assert_eq!(tokens.user_of("abc.8", Index::new(7), 1, TokenUse::Refresh), TokenStatus::NotApplied);
    }

    #[test]
    fn tokens_end_with_their_user() {
        let (tokens, ann) = tokens();
        let bob = tokens.add(Index::new(8), "xyz".to_owned(), "bob");
        tokens.invalidate(&InvalidatedTokens::User("ann".to_owned()));
        assert_eq!(tokens.user_of(&ann, Index::new(8), 1, TokenUse::Refresh), TokenStatus::Invalid);
        assert_eq!(tokens.user_of(&bob, Index::new(8), 1, TokenUse::Refresh), TokenStatus::User("bob".into()));
        tokens.invalidate(&InvalidatedTokens::All);
        assert_eq!(tokens.user_of(&bob, Index::new(8), 1, TokenUse::Refresh), TokenStatus::Invalid);
    }

    #[test]
    fn the_least_recently_used_token_is_evicted() {
        let tokens = SimpleTokens::new(1_000);
        let add = |index| drop(tokens.add(Index::new(index), "a".to_owned(), "ann"));
        let has = |index: u64, lookup| {
            tokens.user_of(&format!("a.{index}"), Index::new(u64::MAX), 1, lookup) != TokenStatus::Invalid
        };
        let full = TOKENS_MAX as u64;
        (0..full).for_each(add);
        assert!(has(0, TokenUse::Refresh) && has(1, TokenUse::Check));
        add(full);
        assert!(has(2, TokenUse::Refresh));
        add(full + 1);
        assert_eq!([0, 1, 2, 3, 4].map(|index| has(index, TokenUse::Check)), [true, false, true, false, true]);
        for index in full + 2..3 * full {
            add(index);
            assert!(index % 50_000 != 0 || has(0, TokenUse::Refresh), "after {index} logins");
        }
        assert_eq!([0, 2, 3 * full - 1].map(|index| has(index, TokenUse::Check)), [true, false, true]);
        assert_eq!(tokens.0.read().tokens.len(), TOKENS_MAX);
    }

    #[test]
    fn secrets_are_alphabetic() {
        assert_eq!(secret([0; SECRET_CHARS]), "aaaaaaaaaaaaaaaa");
        assert_eq!(secret([u32::MAX; SECRET_CHARS]).len(), SECRET_CHARS);
    }
}
