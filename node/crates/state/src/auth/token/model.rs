//! Simulates the token tables of three members, with crashes, stale files, Raft snapshots, delayed answers and pauses.
//!
//! No member may accept a token that has ended. After an exchange of lists, each must accept all others.

use kuorum_proto::kuorum::v1::{Logins, LoginsRequest, SavedLogins};
use rand::prelude::*;

use super::*;

const STEP_MS: u64 = SWEEP_INTERVAL_MS;
const TTL_MS: u64 = 20 * STEP_MS;
const USERS: [&str; 2] = ["ann", "bob"];
const SECRET: &str = "abc";

enum Entry {
    /// `used_ms` is `None` once a change has ended the token.
    Login {
        user: &'static str,
        used_ms: Option<u64>,
    },
    Change(InvalidatedTokens),
}

/// A list, and the time at which it was made.
type DatedList = (Logins, u64);

struct World {
    now_ms: u64,
    /// The first entry has the index 1.
    log: Vec<Entry>,
    members: [SimpleTokens; 3],
    files: [Option<(SavedLogins, u64)>; 3],
    /// While the last member is cut off: the number of entries that it has applied.
    cut_off_at: Option<usize>,
    answers: Vec<DatedList>,
}

fn index_at(position: usize) -> Index {
    Index::new(position as u64 + 1)
}

impl World {
    fn revision_after(&self, entries: usize) -> u64 {
        1 + self.log[..entries].iter().filter(|entry| matches!(entry, Entry::Change(_))).count() as u64
    }

    fn apply(&self, tokens: &SimpleTokens, position: usize) {
        match &self.log[position] {
            Entry::Login { user, .. } => tokens.add(index_at(position), SECRET, user),
            Entry::Change(invalidated) => tokens.advance(self.revision_after(position + 1), invalidated),
        }
    }

    fn connected(&self) -> &[SimpleTokens] {
        if self.cut_off_at.is_some() { &self.members[..2] } else { &self.members }
    }

    /// Cuts the last member off, or lets it catch up.
    fn switch_link(&mut self) {
        let Some(applied) = self.cut_off_at.take() else {
            self.cut_off_at = Some(self.log.len());
            return;
        };
        for position in applied..self.log.len() {
            self.apply(&self.members[2], position);
        }
    }

    fn commit(&mut self, entry: Entry) {
        self.log.push(entry);
        for tokens in self.connected() {
            self.apply(tokens, self.log.len() - 1);
        }
    }

    fn change(&mut self, invalidated: InvalidatedTokens) {
        for entry in &mut self.log {
            if let Entry::Login { user, used_ms } = entry
                && [InvalidatedTokens::All, InvalidatedTokens::User((*user).to_owned())].contains(&invalidated)
            {
                *used_ms = None;
            }
        }
        self.commit(Entry::Change(invalidated));
    }

    /// The store has some of the log. A Raft snapshot may skip more, and the rest is replayed.
    fn restart(&mut self, member: usize, random: &mut StdRng) {
        let tokens = SimpleTokens::new(TTL_MS);
        if let Some((saved, saved_ms)) = self.files[member].clone() {
            tokens.restore(saved, self.now_ms - saved_ms, self.now_ms);
        }
        let mut applied = 0;
        for _ in 0..random.random_range(1..=2) {
            applied = random.random_range(applied..=self.log.len());
            tokens.jump_to(self.revision_after(applied));
        }
        for position in applied..self.log.len() {
            self.apply(&tokens, position);
            self.answers.push((tokens.list_all(self.now_ms), self.now_ms));
        }
        tokens.settle(index_at(self.log.len() - 1));
        self.members[member] = tokens;
        if member == 2 {
            self.cut_off_at = None;
        }
    }

    /// Each member fetches the lists of all, in pages of one token.
    fn exchange(&self) {
        for (from, to) in self.connected().iter().flat_map(|from| self.connected().iter().map(move |to| (from, to))) {
            let mut next = Some(0);
            while let Some(from_index) = next {
                let page = from.list(&LoginsRequest { idle_ms_max: u64::MAX, from_index }, self.now_ms, 1);
                next = page.next_index;
                assert!(to.adopt(page, self.now_ms));
            }
        }
    }

    fn accepts(&self, member: usize, position: usize, lookup: TokenUse) -> bool {
        let token = text(SECRET, index_at(position));
        let status = self.members[member].user_of(&token, index_at(self.log.len()), self.now_ms, lookup);
        matches!(status, TokenStatus::User(_))
    }

    fn step(&mut self, random: &mut StdRng) {
        self.now_ms += STEP_MS;
        let member = random.random_range(0..3);
        let serving = random.random_range(0..self.connected().len());
        if random.random() {
            self.members[serving].mark_current(self.now_ms);
        }
        let user = USERS[random.random_range(0..USERS.len())];
        let position = random.random_range(self.log.len().saturating_sub(8)..self.log.len());
        match random.random_range(0..25) {
            0 => self.change(InvalidatedTokens::All),
            1 => self.change(InvalidatedTokens::User(user.to_owned())),
            2 => self.change(InvalidatedTokens::Nobody),
            3..8 => {
                self.commit(Entry::Login { user, used_ms: Some(self.now_ms) });
                self.members[serving].issue(index_at(self.log.len() - 1), self.now_ms);
            }
            8..12 => self.files[member] = Some((self.members[member].save(self.now_ms), self.now_ms)),
            12..16 => self.restart(member, random),
            16 => self.switch_link(),
            _ => {
                if self.accepts(serving, position, TokenUse::Refresh)
                    && let Entry::Login { used_ms: Some(used_ms), .. } = &mut self.log[position]
                {
                    *used_ms = self.now_ms;
                }
            }
        }
        self.members.iter().for_each(|tokens| tokens.sweep(self.now_ms));
        self.answers.push((self.members[member].list_all(self.now_ms), self.now_ms));
        let (late, asked_ms) = self.answers[random.random_range(0..self.answers.len())].clone();
        self.members[member].adopt(late, asked_ms);
        self.exchange();
    }
}

#[test]
fn members_accept_exactly_the_tokens_that_have_not_ended() {
    for seed in kuorum_base::seed::range(0..100) {
        let mut random = StdRng::seed_from_u64(seed);
        let members = [(); 3].map(|()| SimpleTokens::new(TTL_MS));
        members.iter().for_each(|tokens| tokens.settle(Index::new(0)));
        let files = Default::default();
        let mut world = World { now_ms: 0, log: Vec::new(), members, files, cut_off_at: None, answers: Vec::new() };
        world.change(InvalidatedTokens::Nobody);
        for _ in 0..100 {
            world.step(&mut random);
            for (position, entry) in world.log.iter().enumerate() {
                let Entry::Login { used_ms, .. } = entry else { continue };
                let is_valid = used_ms.is_some_and(|used_ms| world.now_ms < used_ms + TTL_MS);
                for member in 0..world.connected().len() {
                    let is_accepted = world.accepts(member, position, TokenUse::Check);
                    assert_eq!(is_accepted, is_valid, "seed {seed}, entry {position}, at {} ms", world.now_ms);
                }
            }
        }
    }
}
