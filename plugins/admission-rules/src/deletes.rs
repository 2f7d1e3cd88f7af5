//! Counts the keys and bytes that a request's deletes would remove.
//!
//! A rule sees the sum of all deletes that it matches, so that a transaction of many small ones does not pass its bound.

use std::{
    cell::RefCell,
    collections::{BTreeMap, btree_map::Entry},
};

use kuorum_plugin_sdk::{
    admission::{Op, Request},
    host::delete_impact::{self, Impact},
};

use crate::{
    budget::{self, Exceeded},
    config::{Action, Rule},
    expression::Expression,
    variables::Variable,
};

/// The cost of finding out whether a rule matches an operation.
const MATCH_FUEL: u64 = 1_000;

pub(crate) struct Deletes<'a> {
    ops: &'a [Op],
    /// By the name of the rule.
    sums: RefCell<BTreeMap<String, Impact>>,
    /// By the place of the delete. Denying rules ask first, so the host has the narrowest limit.
    singles: RefCell<BTreeMap<u32, Impact>>,
}

impl<'a> Deletes<'a> {
    pub(crate) fn of(request: &'a Request) -> Self {
        Self { ops: &request.ops, sums: RefCell::default(), singles: RefCell::default() }
    }

    pub(crate) fn sum(&self, rule: &Rule<Expression>) -> Result<Impact, String> {
        if let Some(sum) = self.sums.borrow().get(&rule.name) {
            return Ok(*sum);
        }
        let sum = self.ask_host(rule)?;
        self.sums.borrow_mut().insert(rule.name.clone(), sum);
        Ok(sum)
    }

    /// The host repeats the check if other clients add keys beyond a limit before the delete is applied. A wide limit spares
    /// a delete in a busy range those repeats.
    fn ask_host(&self, rule: &Rule<Expression>) -> Result<Impact, Exceeded> {
        budget::spend(MATCH_FUEL * self.ops.len() as u64)?;
        let up_to = |count| rule.check.constant_up_to(count);
        let (limit_of_all, limit_of_each) = match rule.action {
            Action::Deny => {
                (Impact { keys: up_to(Variable::DeletedKeys), bytes: up_to(Variable::DeletedBytes) }, Impact::NONE)
            }
            Action::Warn => (Impact::UNLIMITED, Impact::UNLIMITED),
        };
        let deletes = || (0..).zip(self.ops).filter(|(_, op)| matches!(op, Op::Delete(_)));
        if deletes().all(|(_, op)| rule.matches(op)) {
            budget::call_host()?;
            return Ok(delete_impact::of_all(limit_of_all));
        }
        deletes().filter(|(_, op)| rule.matches(op)).try_fold(Impact::NONE, |sum, (index, _)| {
            let one = match self.singles.borrow_mut().entry(index) {
                Entry::Occupied(known) => *known.get(),
                Entry::Vacant(place) => {
                    budget::call_host()?;
                    *place.insert(delete_impact::of(index, limit_of_each))
                }
            };
            Ok(Impact { keys: sum.keys.saturating_add(one.keys), bytes: sum.bytes.saturating_add(one.bytes) })
        })
    }
}
