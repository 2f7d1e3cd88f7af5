//! Simple tokens: random strings that identify a logged-in user.
//!
//! A login goes through the Raft log, so every member knows its token. A token is a random string plus the index of that entry.
//! The index tells a member whether it has yet to apply the login. Each member expires tokens by its own clock, passed in as
//! `now_ms`: a token expires when it is unused on that member for its TTL. Tokens live only in memory, so clients log in again
//! after a restart.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kuorum_wal::Index;
use parking_lot::RwLock;
use subtle::ConstantTimeEq as _;

use super::change::Ended;

/// Tokens that a member keeps: about 20 MB. The oldest is evicted, and its client logs in again.
const TOKENS_MAX: usize = 100_000;
/// How often expired tokens are swept.
const LOOK_INTERVAL_MS: u64 = 1_000;
/// The length of the random part, as in etcd.
pub(crate) const WORD_LETTERS: usize = 16;
const LETTERS: &[u8; 52] = b"abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ";

/// Makes the random part of a token, one character from each number.
pub fn word(random: [u32; WORD_LETTERS]) -> String {
    // 2^32 is no multiple of 52, which biases some characters by a hundred-millionth.
    random.iter().map(|number| char::from(LETTERS[*number as usize % LETTERS.len()])).collect()
}

/// The result of a token lookup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Known {
    User(Arc<str>),
    /// This member has not applied the token's entry yet.
    NotYet,
    Nobody,
}

/// The purpose for which a token is looked up.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Lookup {
    /// A client sent the token, which refreshes its TTL.
    Use,
    /// The member checks that the token is still valid, without refreshing it.
    Check,
}

/// The tokens of this member. Cheap to clone.
// A lock, because I/O workers look tokens up while apply adds them. It is held only for map operations.
#[derive(Clone)]
pub struct Tokens(Arc<RwLock<Table>>);

struct Table {
    ttl_ms: u64,
    /// Keyed by the index of the login entry.
    tokens: BTreeMap<Index, Token>,
    next_look_ms: u64,
}

struct Token {
    word: String,
    user: Arc<str>,
    /// 0 until the first use or sweep, because apply has no clock.
    ends_ms: AtomicU64,
}

impl Tokens {
    pub fn new(ttl_ms: u64) -> Tokens {
        Tokens(Arc::new(RwLock::new(Table { ttl_ms, tokens: BTreeMap::new(), next_look_ms: 0 })))
    }

    // ---- applied commands

    /// Stores the token of a login, and returns the text for the client.
    pub fn add(&self, index: Index, word: String, user: &str) -> String {
        let text = format!("{word}.{index}");
        let mut table = self.0.write();
        if table.tokens.len() == TOKENS_MAX {
            table.tokens.pop_first();
        }
        table.tokens.insert(index, Token { word, user: user.into(), ends_ms: AtomicU64::new(0) });
        text
    }

    pub fn end(&self, ended: &Ended) {
        match ended {
            Ended::Nobody => {}
            Ended::User(user) => self.0.write().tokens.retain(|_, token| *token.user != **user),
            Ended::All => self.0.write().tokens.clear(),
        }
    }

    /// Invalidates the tokens of every user for whom `stays` is false.
    pub(crate) fn end_but(&self, stays: impl Fn(&str) -> bool) {
        self.0.write().tokens.retain(|_, token| stays(&token.user));
    }

    // ---- requests

    /// Looks a token up. `applied` is the last entry that this member has applied.
    pub fn user_of(&self, text: &str, applied: Index, now_ms: u64, lookup: Lookup) -> Known {
        let Some((word, index)) = text.split_once('.') else { return Known::Nobody };
        let Ok(index) = index.parse().map(Index::new) else { return Known::Nobody };
        let table = self.0.read();
        let Some(token) = table.tokens.get(&index) else {
            return if index > applied { Known::NotYet } else { Known::Nobody };
        };
        let ends_ms = token.ends_ms.load(Ordering::Relaxed);
        let has_ended = ends_ms != 0 && ends_ms <= now_ms;
        if has_ended || !bool::from(token.word.as_bytes().ct_eq(word.as_bytes())) {
            return Known::Nobody;
        }
        if lookup == Lookup::Use {
            token.ends_ms.store(now_ms.saturating_add(table.ttl_ms), Ordering::Relaxed);
        }
        Known::User(Arc::clone(&token.user))
    }

    /// Starts the TTL of new tokens and removes expired ones. A thread with a clock must call it periodically.
    pub fn look(&self, now_ms: u64) {
        if now_ms < self.0.read().next_look_ms {
            return;
        }
        let mut table = self.0.write();
        table.next_look_ms = now_ms + LOOK_INTERVAL_MS;
        let first_end_ms = now_ms.saturating_add(table.ttl_ms);
        table.tokens.retain(|_, token| match token.ends_ms.get_mut() {
            0 => {
                *token.ends_ms.get_mut() = first_end_ms;
                true
            }
            ends_ms => *ends_ms > now_ms,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tokens() -> (Tokens, String) {
        let tokens = Tokens::new(1_000);
        let text = tokens.add(Index::new(7), "abc".to_owned(), "ann");
        (tokens, text)
    }

    #[test]
    fn a_token_lasts_while_it_is_used() {
        let (tokens, text) = tokens();
        let ann = Known::User("ann".into());
        assert_eq!(text, "abc.7");
        for now_ms in [5_000, 5_999, 6_998] {
            assert_eq!(tokens.user_of(&text, Index::new(7), now_ms, Lookup::Use), ann);
        }
        assert_eq!(tokens.user_of(&text, Index::new(7), 7_998, Lookup::Use), Known::Nobody);
        tokens.look(8_000);
        assert!(tokens.0.read().tokens.is_empty());
    }

    #[test]
    fn a_token_that_nobody_uses_ends_as_well() {
        let (tokens, text) = tokens();
        tokens.look(5_000);
        tokens.look(5_900);
        assert_eq!(tokens.user_of(&text, Index::new(7), 6_000, Lookup::Use), Known::Nobody);
        tokens.look(6_000);
        assert!(tokens.0.read().tokens.is_empty());
    }

    #[test]
    fn forged_tokens_are_nobodys() {
        let (tokens, _) = tokens();
        for forged in ["abd.7", "abc.6", "abc", "abc.x", "abc.7.7", ".7", "", "ab.7", "abc.-7"] {
            assert_eq!(tokens.user_of(forged, Index::new(7), 1, Lookup::Use), Known::Nobody, "{forged:?}");
        }
        assert_eq!(tokens.user_of("abc.8", Index::new(7), 1, Lookup::Use), Known::NotYet);
    }

    #[test]
    fn tokens_end_with_their_user() {
        let (tokens, ann) = tokens();
        let bob = tokens.add(Index::new(8), "xyz".to_owned(), "bob");
        tokens.end(&Ended::User("ann".to_owned()));
        assert_eq!(tokens.user_of(&ann, Index::new(8), 1, Lookup::Use), Known::Nobody);
        assert_eq!(tokens.user_of(&bob, Index::new(8), 1, Lookup::Use), Known::User("bob".into()));
        tokens.end(&Ended::All);
        assert_eq!(tokens.user_of(&bob, Index::new(8), 1, Lookup::Use), Known::Nobody);
    }

    #[test]
    fn the_oldest_token_makes_room() {
        let tokens = Tokens::new(1);
        for index in 0..=TOKENS_MAX as u64 {
            tokens.add(Index::new(index), "a".to_owned(), "ann");
        }
        assert_eq!(tokens.user_of("a.0", Index::new(u64::MAX), 1, Lookup::Use), Known::Nobody);
        assert_eq!(tokens.user_of("a.1", Index::new(u64::MAX), 1, Lookup::Use), Known::User("ann".into()));
    }

    #[test]
    fn words_have_letters_alone() {
        assert_eq!(word([0; WORD_LETTERS]), "aaaaaaaaaaaaaaaa");
        assert_eq!(word([u32::MAX; WORD_LETTERS]).len(), WORD_LETTERS);
    }
}
