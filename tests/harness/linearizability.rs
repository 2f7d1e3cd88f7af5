//! Checks whether a history of requests is linearizable. It is if the requests could have happened one after the
//! other, each between its beginning and its end.
//!
//! Keys are independent, so each is searched by itself. The search is Wing and Gong's, with Lowe's memory of tried
//! states ("Testing for linearizability", 2017). A request with an unknown outcome may happen at any time after its
//! beginning, or never. Two things keep the search short:
//!
//! - Writes of a key happen in the order of their revisions. So only one of the writes with known revisions can be
//!   next.
//! - A write is left out if its outcome is unknown and nobody saw its value. Every answer tells the key's content, so
//!   an answer that depended on the write would show it. Deletes leave no value, so they stay in. The deletes of one
//!   key are alike and are tried in the order of their beginnings.
//!
//! The rules of [`crate::revisions`] run first, because they can name the two lines that contradict each other.

use std::collections::{BTreeSet, HashSet};

use crate::history::{History, Operation};
use crate::revisions::{Writes, seen_of};

/// The revision for a key without a value.
const NOTHING: i64 = 0;

/// Checks a history.
///
/// # Errors
/// Returns a sentence that names the contradiction.
pub fn check(history: &History) -> Result<(), String> {
    let writes = Writes::of(&history.operations)?;
    writes.check()?;
    search_all(&history.operations, &writes)
}

fn search_all(operations: &[Operation], writes: &Writes<'_>) -> Result<(), String> {
    let keys: BTreeSet<&str> = operations.iter().flat_map(|operation| operation.request.keys()).collect();
    keys.into_iter().try_for_each(|key| Search::new(key, operations, writes).run())
}

/// The effect of an operation on one key.
#[derive(Clone, Copy)]
enum Effect {
    Read,
    /// A write. `rank` is its place among the key's writes with known revisions.
    Put {
        rank: usize,
        revision: i64,
    },
    Delete {
        rank: usize,
    },
    /// A delete that may have happened, at an unknown moment.
    PerhapsDelete,
}

struct Step<'a> {
    operation: &'a Operation,
    effect: Effect,
    /// The revision that the operation saw, if its answer told one.
    saw: Option<i64>,
}

/// The state of a key. It has the mod revision of its content, and the number of known writes that have happened.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
struct State {
    holds: i64,
    writes: usize,
}

/// The steps that have been taken, one bit each.
type Taken = Vec<u64>;

struct Search<'a> {
    key: &'a str,
    steps: Vec<Step<'a>>,
    /// Beginnings and ends in the order of time. An operation with an unknown outcome has no end.
    moments: Vec<Moment>,
    /// The remaining moments as a linked list. The head is at 0, and the tail is behind the last moment.
    next: Vec<usize>,
    previous: Vec<usize>,
}

#[derive(Clone, Copy)]
struct Moment {
    step: usize,
    is_end: bool,
    /// The place of the end, for a beginning.
    end: Option<usize>,
}

/// The farthest point of the search. It has the step that could not be taken and the key's content at that point.
struct Stuck {
    taken: usize,
    step: usize,
    holds: i64,
}

impl<'a> Search<'a> {
    fn new(key: &'a str, operations: &'a [Operation], writes: &Writes<'_>) -> Search<'a> {
        let ranks = writes.ranks(key);
        let mut steps = Vec::new();
        for (number, operation) in operations.iter().enumerate() {
            if !operation.request.keys().contains(&key) {
                continue;
            }
            let effects = operation.request.effects();
            let is_delete = effects.iter().any(|(name, value)| *name == key && value.is_none());
            let effect = match (operation.answer(), writes.revision(number), is_delete) {
                (_, Some(revision), false) => Effect::Put { rank: ranks[&number], revision },
                (Some(_), Some(_), true) => Effect::Delete { rank: ranks[&number] },
                (Some(_), None, _) => Effect::Read,
                (None, _, true) if operation.is_unknown() => Effect::PerhapsDelete,
                (None, _, _) => continue,
            };
            let seen = seen_of(operation).find(|(name, _)| *name == key);
            let saw = seen.map(|(_, seen)| seen.as_ref().map_or(NOTHING, |seen| seen.mod_revision));
            steps.push(Step { operation, effect, saw });
        }
        let moments = moments_of(&steps);
        let count = moments.len();
        let next = (0..=count + 1).map(|place| place + 1).collect();
        let previous = (0..=count + 1).map(|place| place.saturating_sub(1)).collect();
        Search { key, steps, moments, next, previous }
    }

    fn run(mut self) -> Result<(), String> {
        let tail = self.moments.len() + 1;
        let mut taken: Taken = vec![0; self.steps.len().div_ceil(64)];
        let mut state = State { holds: NOTHING, writes: 0 };
        let mut tried: HashSet<(Taken, State)> = HashSet::new();
        let mut path: Vec<(usize, State)> = Vec::new();
        let mut stuck: Option<Stuck> = None;
        let mut place = self.next[0];
        loop {
            if place == tail {
                // Only operations with unknown outcomes remain, and these may never happen.
                return Ok(());
            }
            let moment = self.moments[place - 1];
            if !moment.is_end {
                let word = moment.step / 64;
                let bit = 1 << (moment.step % 64);
                let after = self.after(moment.step, state, &taken);
                taken[word] |= bit;
                if let Some(after) = after
                    && tried.insert((taken.clone(), after))
                {
                    path.push((place, state));
                    state = after;
                    self.lift(place);
                    place = self.next[0];
                } else {
                    taken[word] &= !bit;
                    place = self.next[place];
                }
                continue;
            }
            if stuck.as_ref().is_none_or(|stuck| stuck.taken < path.len()) {
                stuck = Some(Stuck { taken: path.len(), step: moment.step, holds: state.holds });
            }
            // A read that fits changes nothing. If the search fails after it, it fails without it too.
            let choice = loop {
                let Some((back, before)) = path.pop() else { break None };
                let step = self.moments[back - 1].step;
                taken[step / 64] &= !(1 << (step % 64));
                state = before;
                self.unlift(back);
                if !matches!(self.steps[step].effect, Effect::Read) {
                    break Some(back);
                }
            };
            let Some(back) = choice else { return Err(self.explain(stuck)) };
            place = self.next[back];
        }
    }

    /// The state after a step. `None` when the step can't be taken now.
    fn after(&self, step: usize, state: State, taken: &Taken) -> Option<State> {
        let Step { effect, saw, .. } = &self.steps[step];
        if saw.is_some_and(|saw| saw != state.holds) {
            return None;
        }
        match *effect {
            Effect::Read => Some(state),
            Effect::Put { rank, revision } => {
                (rank == state.writes).then_some(State { holds: revision, writes: rank + 1 })
            }
            Effect::Delete { rank } => (rank == state.writes).then_some(State { holds: NOTHING, writes: rank + 1 }),
            Effect::PerhapsDelete => {
                let is_untaken = |other: usize| taken[other / 64] & (1 << (other % 64)) == 0;
                let begun = |other: usize| (self.steps[other].operation.begun_us, other);
                let waits = (0..self.steps.len()).any(|other| {
                    matches!(self.steps[other].effect, Effect::PerhapsDelete)
                        && is_untaken(other)
                        && begun(other) < begun(step)
                });
                (state.holds != NOTHING && !waits).then_some(State { holds: NOTHING, ..state })
            }
        }
    }

    /// Removes a beginning and its end from the list.
    fn lift(&mut self, place: usize) {
        for place in [Some(place), self.moments[place - 1].end].into_iter().flatten() {
            let before = self.previous[place];
            let after = self.next[place];
            self.next[before] = after;
            self.previous[after] = before;
        }
    }

    /// Puts back the last moments that [`Search::lift`] removed.
    fn unlift(&mut self, place: usize) {
        for place in [self.moments[place - 1].end, Some(place)].into_iter().flatten() {
            let before = self.previous[place];
            let after = self.next[place];
            self.next[before] = place;
            self.previous[after] = place;
        }
    }

    fn explain(&self, stuck: Option<Stuck>) -> String {
        let key = self.key;
        let Some(Stuck { step, holds, .. }) = stuck else { return format!("key {key}: no order explains it") };
        let held_by = |step: &&Step<'_>| matches!(step.effect, Effect::Put { revision, .. } if revision == holds);
        let held = match self.steps.iter().find(held_by) {
            Some(step) => format!("held what `{}` wrote", step.operation),
            None => "held nothing".to_owned(),
        };
        format!(
            "key {key}: `{}` fits nowhere: when it had to happen at the latest, the key {held}",
            self.steps[step].operation
        )
    }
}

/// Lists beginnings and ends in the order of time. At the same time beginnings come first, because operations may
/// overlap.
fn moments_of(steps: &[Step<'_>]) -> Vec<Moment> {
    let mut times = Vec::new();
    for (number, step) in steps.iter().enumerate() {
        times.push((step.operation.begun_us, false, number));
        if !step.operation.is_unknown() {
            times.push((step.operation.ended_us, true, number));
        }
    }
    times.sort_unstable();
    let mut moments: Vec<Moment> =
        times.iter().map(|(_, is_end, step)| Moment { step: *step, is_end: *is_end, end: None }).collect();
    let mut ends = vec![None; steps.len()];
    for (place, moment) in moments.iter().enumerate().filter(|(_, moment)| moment.is_end) {
        // Places count from 1, because 0 is the head of the list.
        ends[moment.step] = Some(place + 1);
    }
    for moment in moments.iter_mut().filter(|moment| !moment.is_end) {
        moment.end = ends[moment.step];
    }
    moments
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::golden;

    /// Checks a history with the rules and the search together, and again with the search alone.
    fn verdict_of(text: &str) -> String {
        let history = History::parse(text).unwrap();
        let searched = Writes::of(&history.operations).map(|writes| search_all(&history.operations, &writes));
        let said = |result: Result<(), String>| result.err().unwrap_or_else(|| "it can be".to_owned());
        match searched {
            Ok(searched) => format!("{}\nthe search alone: {}\n", said(check(&history)), said(searched)),
            Err(contradiction) => format!("{contradiction}\n"),
        }
    }

    #[test]
    fn histories_are_checked_as_their_files_say() {
        golden("requests", verdict_of);
    }

    /// A search without memory would try every order of the readers.
    #[test]
    fn many_requests_beside_each_other_are_searched_quickly() {
        let mut text = String::from("c0 n1 0..1 put a=0 -> @2 wrote none\n");
        for client in 1..=60 {
            text += &format!("c{client} n1 2..900 get a -> @2 read 0@2#1\n");
            text += &format!("c{client} n1 3..4 delete a -> unknown late\n");
            text += &format!("c{client} n1 5..6 put a={client} -> unknown late\n");
        }
        assert_eq!(verdict_of(&text), "it can be\nthe search alone: it can be\n");
        text += "c99 n1 901..902 get a -> @70 read none\nc99 n1 903..904 get a -> @70 read 0@2#1\n";
        let held_nothing = "key a: `c99 n1 903..904 get a -> @70 read 0@2#1` fits nowhere: when it had to happen at the \
                            latest, the key held nothing";
        assert_eq!(verdict_of(&text), format!("{held_nothing}\nthe search alone: {held_nothing}\n"));
    }
}
