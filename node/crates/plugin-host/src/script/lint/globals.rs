//! Finds top-level variables that a script takes for state, or for the present time.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::PolicyKind;
use crate::script::tokens::{DECLARATIONS, Tokens, is_name};

const ASSIGNMENTS: [&str; 9] = ["=", "+=", "-=", "*=", "??=", "||=", "&&=", "++", "--"];
const MUTATORS: [&str; 9] = ["add", "clear", "delete", "pop", "push", "set", "shift", "splice", "unshift"];
const ENTRIES: [&str; 4] = ["check", "planCompaction", "evaluate", "planBackup"];

/// A statement at the top level.
struct Statement<'a> {
    /// The variables or the function that it declares.
    names: Vec<&'a str>,
    /// Its tokens before its first function, and from there on.
    head: Range<usize>,
    functions: Range<usize>,
}

pub(super) fn script_warnings(tokens: &Tokens<'_>, kind: PolicyKind) -> Vec<(usize, String)> {
    let statements = statements(tokens);
    let mut all = Vec::new();
    for at in statements.iter().flat_map(|statement| statement.head.clone()) {
        let effect = match [0, 1, 2, 3].map(|distance| tokens.near(at, distance)) {
            ["new", "Date", "(", ")"] | ["Date", ".", "now", "("] => "the time is always 1970",
            ["Math", ".", "random", "("] => "a random number is always the same",
            _ => continue,
        };
        all.push((at, format!("at the top level {effect}: move this into the function")));
    }
    let advice = if kind.is_periodic() { "return it as state, and read input.state" } else { "a guard keeps no state" };
    let globals =
        BTreeSet::from_iter(statements.iter().flat_map(|statement| statement.names.clone()).chain(["globalThis"]));
    for statement in called(tokens, statements) {
        let declared = statement
            .functions
            .clone()
            .filter(|at| DECLARATIONS.contains(&tokens.near(*at, -1)) && tokens.all[*at].depth > 0);
        let locals = BTreeSet::from_iter(declared.map(|at| tokens.near(at, 0)));
        for at in statement.functions.filter(|at| tokens.near(*at, -1) != ".") {
            let name = tokens.near(at, 0);
            if globals.contains(name) && !locals.contains(name) && is_changed(tokens, at) {
                all.push((at, format!("{name} is global, and is reset after each call: {advice}")));
            }
        }
    }
    all
}

fn statements<'a>(tokens: &Tokens<'a>) -> Vec<Statement<'a>> {
    let is_start = |at: &usize| {
        let (text, before) = (tokens.near(*at, 0), tokens.near(*at, -1));
        let is_keyword = DECLARATIONS.contains(&text) || ["export", "for", "if"].contains(&text);
        tokens.all[*at].depth == 0 && (*at == 0 || before == ";" || (is_keyword && before != "="))
    };
    let starts = Vec::from_iter((0..tokens.all.len()).filter(is_start).chain([tokens.all.len()]));
    let statement = |bounds: &[usize]| {
        let all = bounds[0]..bounds[1];
        let is_declared =
            |at: &usize| tokens.all[*at].depth == 0 && (*at == all.start + 1 || tokens.near(*at, -1) == ",");
        let names = all.clone().filter(|_| DECLARATIONS.contains(&tokens.near(all.start, 0))).filter(is_declared);
        let is_function = |at: &usize| {
            matches!([tokens.near(*at, 0), tokens.near(*at, 1)], ["=>" | "function" | "class", _] | [")", "{"])
        };
        let first = all.clone().find(is_function).unwrap_or(all.end);
        let names = names.map(|at| tokens.near(at, 0)).filter(|name| is_name(name)).collect();
        Statement { names, head: all.start..first, functions: first..all.end }
    };
    starts.windows(2).map(statement).collect()
}

/// Returns the statements whose functions a call can reach. What `configure` and the top level change stays.
fn called<'a>(tokens: &Tokens<'a>, mut statements: Vec<Statement<'a>>) -> Vec<Statement<'a>> {
    let (mut mentioned, mut called) = (BTreeSet::from(ENTRIES), Vec::new());
    while let Some(next) =
        statements.iter().position(|statement| statement.names.iter().any(|name| mentioned.contains(name)))
    {
        let statement = statements.swap_remove(next);
        mentioned.extend((statement.head.start..statement.functions.end).map(|at| tokens.near(at, 0)));
        called.push(statement);
    }
    called
}

/// Returns whether a variable, or a part of it, is changed at this place.
fn is_changed(tokens: &Tokens<'_>, at: usize) -> bool {
    let mut end = at;
    loop {
        end = match tokens.near(end, 1) {
            "." => end + 2,
            "[" => tokens.closing(end + 1),
            "(" => return end > at && MUTATORS.contains(&tokens.near(end, 0)),
            next => return ASSIGNMENTS.contains(&next) || ["++", "--"].contains(&tokens.near(at, -1)),
        };
    }
}
