//! Finds the mistakes in a script's text that no call would show, or only a rare one.
//!
//! It goes by names, and knows no types. So it only warns, and changes no decision.

mod division;
mod globals;
mod guards;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use kuorum_plugin_support::spelling::{self, normalized};

use super::tokens::{DECLARATIONS, Tokens, is_name};
use crate::host_calls::diagnostics::Warning;
use crate::{Manifest, PolicyKind};

/// A longer script is a bundle, and is left to its own tools. Some checks are quadratic for hostile text.
const TOKENS_MAX: usize = 20_000;
/// The fields of inputs whose names hardly occur in a script's own data.
const BIGINTS: [&str; 28] = [
    "ageMs",
    "atMs",
    "compactRevision",
    "createRevision",
    "dbBytes",
    "diskFreeBytes",
    "freedBytes",
    "growthBytesPerS",
    "inUseBytes",
    "lease",
    "leaseTtlS",
    "liveKeys",
    "modRevision",
    "nowMs",
    "policyEpoch",
    "quotaBytes",
    "raftIndex",
    "raftTerm",
    "revision",
    "slowestWatcher",
    "takenMs",
    "ttlS",
    "writesSinceLast",
    "versions",
    "keys",
    "bytes",
    "seed",
    "member",
];
const NUMBERS: [&str; 6] = ["deadlineMs", "p99FsyncUs", "p99WriteUs", "tookMs", "valueBytes", "writesPerS"];
const OTHERS: [&str; 7] = ["certCn", "prevKv", "rangeEnd", "rawKey", "rawValue", "revisionAgo", "revisionAt"];
const OP_FIELDS: [&str; 16] = [
    "type",
    "key",
    "valueBytes",
    "lease",
    "leaseTtlS",
    "prevKv",
    "rangeEnd",
    "id",
    "ttlS",
    "index",
    "rawKey",
    "rawValue",
    "text",
    "json",
    "kubernetes",
    "touches",
];
const REQUEST_FIELDS: [&str; 8] = ["ops", "ctx", "user", "roles", "certCn", "peer", "conditional", "space"];
const EQUALITIES: [&str; 4] = ["===", "!==", "==", "!="];
const ORDERINGS: [&str; 4] = ["<", ">", "<=", ">="];
/// The usual names of inputs.
const INPUTS: [&str; 3] = ["ctx", "input", "op"];

struct Lint<'a> {
    tokens: &'a Tokens<'a>,
    is_guard: bool,
    /// The names that the script declares or assigns, as variables or as fields.
    own: BTreeSet<&'a str>,
    /// The names that stand alone in braces, as in `({ dbBytes }) =>`.
    destructured: BTreeSet<&'a str>,
    /// The variables that hold parsed JSON, whose fields are a client's.
    documents: BTreeSet<&'a str>,
    /// By their normalized names.
    fields: BTreeMap<String, &'a str>,
    settings: BTreeMap<String, &'a str>,
}

pub(super) fn warnings(tokens: &Tokens<'_>, kind: PolicyKind, manifest: &Manifest) -> Vec<Warning> {
    if tokens.all.len() > TOKENS_MAX {
        let text = format!("the script has more than {TOKENS_MAX} tokens, so only its calls are checked for mistakes");
        return vec![Warning { line: 0, text }];
    }
    let lint = Lint::new(tokens, kind);
    let found = (0..tokens.all.len()).filter(|at| !lint.is_in_document(*at)).filter_map(|at| {
        let text = lint.misspelling(at).or_else(|| lint.mixed_numbers(at)).or_else(|| lint.misused_call(at));
        let text = text.or_else(|| lint.rounded_division(at));
        Some((at, text.or_else(|| lint.is_guard.then(|| lint.idle_guard(at, manifest))?)?))
    });
    let all = found.chain(globals::script_warnings(tokens, kind)).chain(omissions(tokens, kind, manifest));
    all.map(|(at, text)| Warning { line: tokens.all[at].line, text }).collect()
}

impl<'a> Lint<'a> {
    fn new(tokens: &'a Tokens<'a>, kind: PolicyKind) -> Self {
        let names = |is_so: &dyn Fn(usize) -> bool| {
            BTreeSet::from_iter(
                (0..tokens.all.len())
                    .filter(|at| is_name(tokens.near(*at, 0)) && is_so(*at))
                    .map(|at| tokens.near(at, 0)),
            )
        };
        let is_key = |at| tokens.near(at, 1) == ":" && ["{", ","].contains(&tokens.near(at, -1));
        let is_parsed = |at| (2..8).any(|distance| ["json", "parse"].contains(&tokens.near(at, distance)));
        let defaults = tokens.find(&["defaults", "=", "{"]).map_or(0..0, |at| at..tokens.closing(at + 2));
        let is_shorthand = |at| {
            ["{", ","].contains(&tokens.near(at, -1))
                && ["}", ","].contains(&tokens.near(at, 1))
                && tokens.opening(at).is_some_and(|opening| tokens.near(opening, 0) == "{")
        };
        let keyed = |name: &'a str| (normalized(name), name);
        Self {
            tokens,
            is_guard: kind == PolicyKind::Admission,
            own: names(&|at| is_key(at) || tokens.near(at, 1) == "=" || DECLARATIONS.contains(&tokens.near(at, -1))),
            destructured: names(&is_shorthand),
            documents: names(&|at| tokens.near(at, 1) == "=" && is_parsed(at)),
            fields: BIGINTS.into_iter().chain(NUMBERS).chain(OTHERS).map(keyed).collect(),
            settings: names(&|at| defaults.contains(&at) && is_key(at)).into_iter().map(keyed).collect(),
        }
    }

    /// Returns the start of `a.b.c`, for the place of `c`.
    fn root(&self, mut at: usize) -> usize {
        while self.tokens.near(at, -1) == "." && is_name(self.tokens.near(at, -2)) {
            at -= 2;
        }
        at
    }

    fn is_in_document(&self, at: usize) -> bool {
        let root = self.root(at);
        (root < at && self.documents.contains(self.tokens.near(root, 0)))
            || [-4, -3, -2, -1].map(|offset| self.tokens.near(root, offset)) == ["json", "(", ")", "."]
    }

    fn misspelling(&self, at: usize) -> Option<String> {
        let near = |distance| self.tokens.near(at, distance);
        let name = Some(near(0)).filter(|name| near(-1) == "." && is_name(name))?;
        let known: &[&str] = match near(-2) {
            _ if !self.is_guard || near(-3) == "." || name == "hasOwnProperty" => &[],
            "op" => &OP_FIELDS,
            "request" => &REQUEST_FIELDS,
            "ops" if OP_FIELDS.contains(&name) => {
                return Some(format!("ops is an array: read {name} of each, as in ops.some((op) => ...)"));
            }
            _ => &[],
        };
        if self.own.contains(name) || known.contains(&name) || self.fields.values().any(|field| *field == name) {
            return None;
        }
        if let Some(meant) = self.settings.get(&normalized(name)) {
            return Some(spelling::unknown("setting", name, &[meant]));
        }
        match self.fields.get(&normalized(name)) {
            Some(meant) if near(-2) != "config" => Some(spelling::unknown("field", name, &[meant])),
            Some(_) | None => (!known.is_empty()).then(|| spelling::unknown("field", name, known)),
        }
    }

    /// Returns a warning about a BigInt beside a Number.
    fn mixed_numbers(&self, at: usize) -> Option<String> {
        let (name, root) = (self.tokens.near(at, 0), self.root(at));
        let is_bigint = BIGINTS.contains(&name);
        if !(is_bigint || NUMBERS.contains(&name))
            || !self.is_of_input(at)
            || self.own.contains(name)
            || ["(", ".", "["].contains(&self.tokens.near(at, 1))
            || self.tokens.near(root, 0) == "config"
        {
            return None;
        }
        let sides = [
            (self.tokens.near(at, 1), self.tokens.near(at, 2)),
            (self.tokens.near(root, -1), self.tokens.near(root, -2)),
        ];
        sides.into_iter().find_map(|(operator, literal)| {
            let effect = match operator {
                _ if !literal.starts_with(|first: char| first.is_ascii_digit())
                    || literal.ends_with('n') == is_bigint =>
                {
                    return None;
                }
                "===" | "!==" => "never equals",
                "+" | "-" | "*" | "/" | "%" => "can't be mixed with",
                _ => return None,
            };
            Some(match literal.strip_suffix('n') {
                Some(number) => format!("{name} is a Number, which {effect} {literal}: write {number}"),
                None if literal.contains(['.', 'e']) => {
                    format!("{name} is a BigInt, which {effect} {literal}: write Number({name})")
                }
                None => format!("{name} is a BigInt, which {effect} {literal}: write {literal}n"),
            })
        })
    }

    /// Returns whether a name is that of an input's field here. A plain word such as `revision` occurs in a script's
    /// own data too.
    fn is_of_input(&self, at: usize) -> bool {
        let (name, near) = (self.tokens.near(at, 0), |distance| self.tokens.near(at, distance));
        let is_distinct = name.contains(char::is_uppercase) || name == "lease";
        match near(-1) {
            "." => is_distinct || INPUTS.contains(&near(-2)),
            _ => is_distinct && self.destructured.contains(name),
        }
    }

    fn misused_call(&self, at: usize) -> Option<String> {
        let near = |distance| self.tokens.near(at, distance);
        let is_compared = |operator: &str| EQUALITIES.contains(&operator) || ORDERINGS.contains(&operator);
        let is_of_op = self.is_guard && near(-1) == "." && (near(-2) == "op" || near(-5) == "ops");
        match near(0) {
            name @ ("json" | "text" | "kubernetes")
                if is_of_op && (matches!(near(1), "." | "[") || is_compared(near(1))) =>
            {
                (near(2) != "(" && near(2) != "undefined")
                    .then(|| format!("{name} is a function: call it, as in op.{name}()"))
            }
            "deleteImpact" if near(1) == "(" && is_compared(self.tokens.near(self.tokens.closing(at + 1), 1)) => {
                Some("deleteImpact returns an object: compare its keys or its bytes".to_owned())
            }
            "get" if near(-2) == "kuorum" && near(1) == "(" => {
                let end = self.tokens.closing(at + 1);
                (is_compared(self.tokens.near(end, 1)) && !["undefined", "null"].contains(&self.tokens.near(end, 2)))
                    .then(|| "get returns an object: compare kuorum.get(key)?.value".to_owned())
            }
            _ => None,
        }
    }
}

/// Returns warnings about missing declarations, such as a read without a prefix in `kv_read`.
fn omissions(tokens: &Tokens<'_>, kind: PolicyKind, manifest: &Manifest) -> Vec<(usize, String)> {
    let mut all = Vec::new();
    let mut check = |row: &[&str], is_script_warning: bool, text: &str| {
        all.extend(tokens.find(row).filter(|_| is_script_warning).map(|at| (at, text.to_owned())))
    };
    let has = |name| tokens.has(&[name]);
    let is_unused = matches!(tokens.places_of("defaults"), [at] if tokens.near(*at, -2) != "export");
    check(&["defaults", "="], is_unused, "defaults has no effect: write `export const defaults`");
    let counts_increments = kind == PolicyKind::BackupSchedule && has("delete") && !has("base");
    check(
        &["existing"],
        counts_increments,
        "existing has increments too, which push out full backups: check base, or use kuorum.backups({ full, keep })",
    );
    let can_read = manifest.reads_written_keys || !manifest.kv_read.is_empty();
    for call in ["get", "scan"] {
        check(&["kuorum", ".", call], !can_read, "every read is denied: name the prefix in the manifest's kv_read");
    }
    check(&["kuorum", ".", "scan"], kind == PolicyKind::Admission, "check may not scan: use kuorum.get");
    all
}
