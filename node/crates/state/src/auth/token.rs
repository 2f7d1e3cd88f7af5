//! Simple tokens: random strings that identify a logged-in user.
//!
//! A login goes through the Raft log, so every member knows its token. A token is a random string plus the index of
//! that entry. The index tells a member whether it has yet to apply the login. A token expires when it is unused
//! for its TTL. Each member measures that by its own clock, passed in as `now_ms`. [`sharing`] carries tokens and their
//! uses to other members, and across a restart. Only hashes leave this table.
//!
//! An entry has no time, and a member may apply it long after the login. So only the member that served a login starts
//! its TTL at the present. All others start it at a time that is known to precede the login, until they hear better.
//! No member's expiry of a token is therefore later than the true one, and members may adopt each other's.

#[cfg(test)]
mod model;
mod sharing;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use kuorum_wal::Index;
use parking_lot::RwLock;
use sha2::{Digest as _, Sha256};
use subtle::ConstantTimeEq as _;

use super::change::InvalidatedTokens;
use crate::cluster::{Feature, Level};

/// Tokens that a member keeps: about 25 MB. The least recently used is evicted, and its client logs in again.
const TOKENS_MAX: usize = 100_000;
/// How often expired tokens are swept.
const SWEEP_INTERVAL_MS: u64 = 1_000;
/// The length of the random part, as in etcd.
pub(crate) const SECRET_CHARS: usize = 16;
const ALPHABET: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";
/// Marks a hash in a login's entry. A random part has only letters.
pub(crate) const HASH_PREFIX: &str = "sha256:";
/// A time that is not set yet, because apply has no clock.
const UNTIMED: u64 = 0;
/// A time that has always passed.
const LONG_AGO: u64 = 1;

/// A random part has 91 bits, so a fast hash is safe.
type SecretHash = [u8; 32];

/// Makes the random part of a token, one character from each number.
pub fn secret(random: [u32; SECRET_CHARS]) -> String {
    // 2^32 is no multiple of 52, which biases some characters by a hundred-millionth.
    random.iter().map(|number| char::from(ALPHABET[*number as usize % ALPHABET.len()])).collect()
}

/// The token that the client of the login at `index` gets.
pub fn text(secret: &str, index: Index) -> String {
    format!("{secret}.{index}")
}

/// The random part as the entry of its login has it.
pub fn for_entry(secret: &str, level: Level) -> String {
    if level.require(Feature::HashedTokens).is_err() {
        return secret.to_owned();
    }
    format!("{HASH_PREFIX}{}", BASE64_STANDARD.encode(hash_of(secret)))
}

/// Reads the result of [`for_entry`], of any level.
fn hash_in_entry(logged: &str) -> SecretHash {
    let hash = logged.strip_prefix(HASH_PREFIX).and_then(|hash| BASE64_STANDARD.decode(hash).ok());
    hash.and_then(|hash| hash.try_into().ok()).unwrap_or_else(|| hash_of(logged))
}

fn hash_of(secret: &str) -> SecretHash {
    Sha256::digest(secret).into()
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TokenStatus {
    User(Arc<str>),
    /// This member has not applied the token's entry yet.
    NotApplied,
    /// The token has expired for all that this member knows, but it may have applied the login late. Another member
    /// may know when that took place.
    Unconfirmed(Index),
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
    /// The auth revision of the last applied entry.
    auth_revision: u64,
    /// No applied login has a higher index.
    last_index: Index,
    /// This member has applied all entries that were committed before this time.
    current_ms: u64,
    /// False until the start has replayed the Raft log, whose logins may have expired long ago.
    is_settled: bool,
    /// The tokens of the last process, until the table is settled.
    saved: Option<sharing::SavedTokens>,
    /// How often a Raft snapshot has emptied the table.
    resets: u64,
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
    hash: SecretHash,
    /// The random part, once a client has sent it. It saves a hash for each request.
    verified: OnceLock<Box<str>>,
    user: Arc<str>,
    /// [`UNTIMED`] for a login that the start has replayed, until the table is settled.
    expiry_ms: AtomicU64,
    /// Until this time, an expired token is [unconfirmed](TokenStatus::Unconfirmed). That is one TTL after its entry was
    /// applied, and [`UNTIMED`] until the next sweep.
    doubt_ms: u64,
    /// The number of its last use, or of its login.
    last_use: AtomicU64,
}

impl SimpleTokens {
    pub fn new(ttl_ms: u64) -> Self {
        Self(Arc::new(RwLock::new(TokenTable { ttl_ms, ..TokenTable::default() })))
    }

    // ---- applied commands

    /// Stores the token of a login. `logged` is the result of [`for_entry`].
    pub(crate) fn add(&self, index: Index, logged: &str, user: &str) {
        let hash = hash_in_entry(logged);
        let mut table = self.0.write();
        table.last_index = table.last_index.max(index);
        // The last process or another member may have reported it, and its age.
        if table.tokens.get(&index).is_some_and(|known| known.hash == hash) {
            return;
        }
        if table.tokens.len() >= TOKENS_MAX {
            table.evict();
        }
        let mut token = SimpleToken::new(hash, user, table.next_use());
        if table.is_settled {
            token.expiry_ms = table.current_ms.saturating_add(table.ttl_ms).max(LONG_AGO).into();
            token.doubt_ms = UNTIMED;
        }
        table.tokens.insert(index, token);
    }

    /// Follows a change of users or roles, which has led to this auth revision.
    pub(crate) fn advance(&self, auth_revision: u64, invalidated: &InvalidatedTokens) {
        let mut table = self.0.write();
        match invalidated {
            InvalidatedTokens::Nobody => {}
            InvalidatedTokens::User(user) => table.tokens.retain(|_, token| *token.user != **user),
            InvalidatedTokens::All => table.tokens.clear(),
        }
        table.auth_revision = auth_revision;
        table.adopt_saved();
    }

    /// Continues at the auth revision of a store. The changes on the way there may have ended any token.
    pub(crate) fn jump_to(&self, auth_revision: u64) {
        let mut table = self.0.write();
        if table.auth_revision != auth_revision {
            table.tokens.clear();
            table.resets += 1;
            table.auth_revision = auth_revision;
            table.adopt_saved();
        }
    }

    // ---- requests

    /// Starts the TTL of a token whose login this member has just served.
    pub fn issue(&self, index: Index, now_ms: u64) {
        let table = self.0.read();
        if let Some(token) = table.tokens.get(&index) {
            token.expiry_ms.fetch_max(now_ms.saturating_add(table.ttl_ms), Ordering::Relaxed);
        }
    }

    /// Notes that a read barrier has passed, which began at this time. Logins that are applied from now on are younger.
    pub fn mark_current(&self, begun_ms: u64) {
        let mut table = self.0.write();
        table.current_ms = table.current_ms.max(begun_ms);
    }

    /// Notes that the other members were asked about an unconfirmed token.
    pub fn end_doubt(&self, index: Index) {
        if let Some(token) = self.0.write().tokens.get_mut(&index) {
            token.doubt_ms = LONG_AGO;
        }
    }

    /// Looks a token up. `applied` is the last entry that this member has applied.
    pub fn user_of(&self, text: &str, applied: Index, now_ms: u64, lookup: TokenUse) -> TokenStatus {
        let Some((secret, index)) = text.split_once('.') else { return TokenStatus::Invalid };
        let Ok(index) = index.parse().map(Index::new) else { return TokenStatus::Invalid };
        let table = self.0.read();
        let Some(token) = table.tokens.get(&index) else {
            return if index > applied { TokenStatus::NotApplied } else { TokenStatus::Invalid };
        };
        if !token.has_secret(secret) {
            return TokenStatus::Invalid;
        }
        if !is_ahead(token.expiry_ms.load(Ordering::Relaxed), now_ms) {
            let is_in_doubt = is_ahead(token.doubt_ms, now_ms);
            return if is_in_doubt { TokenStatus::Unconfirmed(index) } else { TokenStatus::Invalid };
        }
        if lookup == TokenUse::Refresh {
            token.expiry_ms.store(now_ms.saturating_add(table.ttl_ms), Ordering::Relaxed);
            token.last_use.fetch_max(table.next_use(), Ordering::Relaxed);
        }
        TokenStatus::User(Arc::clone(&token.user))
    }

    /// Removes expired tokens. A thread with a clock must call it periodically.
    pub fn sweep(&self, now_ms: u64) {
        if now_ms < self.0.read().next_sweep_ms {
            return;
        }
        let mut table = self.0.write();
        table.next_sweep_ms = now_ms + SWEEP_INTERVAL_MS;
        if !table.is_settled {
            return;
        }
        let doubt_ms = now_ms.saturating_add(table.ttl_ms);
        table.tokens.retain(|_, token| {
            if token.doubt_ms == UNTIMED {
                token.doubt_ms = doubt_ms;
            }
            token.doubt_ms > now_ms || *token.expiry_ms.get_mut() > now_ms
        });
    }
}

/// Whether a time is still to come, or not set yet.
fn is_ahead(time_ms: u64, now_ms: u64) -> bool {
    time_ms == UNTIMED || time_ms > now_ms
}

impl SimpleToken {
    fn new(hash: SecretHash, user: &str, last_use: u64) -> Self {
        Self {
            hash,
            verified: OnceLock::new(),
            user: user.into(),
            expiry_ms: UNTIMED.into(),
            doubt_ms: LONG_AGO,
            last_use: last_use.into(),
        }
    }

    fn has_secret(&self, secret: &str) -> bool {
        if let Some(verified) = self.verified.get() {
            return verified.as_bytes().ct_eq(secret.as_bytes()).into();
        }
        let is_right = bool::from(self.hash.ct_eq(&hash_of(secret)));
        if is_right {
            self.verified.get_or_init(|| secret.into());
        }
        is_right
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
        tokens.settle(Index::new(0));
        tokens.mark_current(5_000);
        tokens.add(Index::new(7), &for_entry("abc", Level::MAX), "ann");
        (tokens, text("abc", Index::new(7)))
    }

    #[test]
    fn a_token_lasts_while_it_is_used() {
        let (tokens, text) = tokens();
        let ann = TokenStatus::User("ann".into());
        assert_eq!(text, "abc.7");
        tokens.sweep(5_000);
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
    fn a_login_that_is_applied_late_counts_only_if_a_member_confirms_it() {
        let (late, text) = tokens();
        let status = |now_ms| late.user_of(&text, Index::new(7), now_ms, TokenUse::Refresh);
        late.sweep(60_000);
        assert_eq!(status(60_000), TokenStatus::Unconfirmed(Index::new(7)));
        assert_eq!(late.user_of("abd.7", Index::new(7), 60_000, TokenUse::Refresh), TokenStatus::Invalid);
        assert_eq!(late.list_all(60_000).logins, []);
        late.end_doubt(Index::new(7));
        assert_eq!(status(60_000), TokenStatus::Invalid);

        let (origin, _) = tokens();
        origin.issue(Index::new(7), 59_900);
        assert!(late.adopt(origin.list_all(60_000), 60_000));
        assert_eq!(status(60_899), TokenStatus::User("ann".into()));
    }

    #[test]
    fn forged_tokens_are_invalid() {
        let (tokens, _) = tokens();
        let logged = text(&for_entry("abc", Level::MAX), Index::new(7));
        for forged in [&logged, "abd.7", "abc.6", "abc", "abc.x", "abc.7.7", ".7", "", "ab.7", "abc.-7"] {
            assert_eq!(tokens.user_of(forged, Index::new(7), 1, TokenUse::Refresh), TokenStatus::Invalid, "{forged:?}");
        }
        assert_eq!(tokens.user_of("abc.8", Index::new(7), 1, TokenUse::Refresh), TokenStatus::NotApplied);
    }

    #[test]
    fn tokens_end_with_their_user() {
        let (tokens, ann) = tokens();
        tokens.add(Index::new(8), &for_entry("xyz", Level(0)), "bob");
        let bob = text("xyz", Index::new(8));
        tokens.advance(2, &InvalidatedTokens::User("ann".to_owned()));
        assert_eq!(tokens.user_of(&ann, Index::new(8), 1, TokenUse::Refresh), TokenStatus::Invalid);
        assert_eq!(tokens.user_of(&bob, Index::new(8), 1, TokenUse::Refresh), TokenStatus::User("bob".into()));
        tokens.advance(3, &InvalidatedTokens::All);
        assert_eq!(tokens.user_of(&bob, Index::new(8), 1, TokenUse::Refresh), TokenStatus::Invalid);
    }

    #[test]
    fn the_least_recently_used_token_is_evicted() {
        let tokens = SimpleTokens::new(1_000);
        let add = |index| tokens.add(Index::new(index), "a", "ann");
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
