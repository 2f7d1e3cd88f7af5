//! Puts one slip at a time into a recipe. The result must be reported, or answer as the recipe does.

use std::collections::BTreeSet;

use serde_json::json;

use crate::plugin::workbench::{Workbench, answers};

const REPLACEMENTS: [(&str, &str); 26] = [
    ("export const defaults", "const defaults"),
    ("export function", "export async function"),
    ("export function", "function"),
    ("'delete'", "'plain-delete'"),
    ("op.touches(", "op.key.startsWith("),
    ("op.touches(", "request.key?.startsWith("),
    ("op.lease", "op.leaseId"),
    ("}).keys", "})"),
    ("op.kubernetes()", "op.kubernetes"),
    ("config.history", "config.History"),
    ("config.percent", "config.precent"),
    ("input.revisionAgo('1d')", "input.revisionAt(input.ctx.nowMs - 86_400_000)"),
    ("input.revisionAgo('1d')", "input.ctx.nowMs - kuorum.ms('1d')"),
    ("input.revisionAgo('1d')", "input.revisionAt(kuorum.ms('1d'))"),
    ("op.touches(", "op.key.includes("),
    ("op.touches('/prod/')", "op.touches('/production/')"),
    ("< kuorum.ms('1h')", "< '1h'"),
    ("'daily at 02:00 in Europe/Berlin', keep", "'every 6 hours', keep"),
    (
        "kuorum.within('Mon-Fri 08:00-18:00 in Europe/Berlin')",
        "parseInt(new Date().toLocaleTimeString('en-GB', { timeZone: 'Europe/Berlin' })) >= 8",
    ),
    ("Europe/Berlin", "Europe/Berln"),
    ("02:00", "2am"),
    (" daily", " dayly"),
    ("keep:", "kepp:"),
    ("incremental:", "increment:"),
    ("'7d'", "'7'"),
    (
        "kuorum.within('Mon-Fri 08:00-18:00 in Europe/Berlin')",
        "Number(new Date().toLocaleString('en-GB', { timeZone: 'Europe/Berlin', hour: 'numeric' })) >= 8",
    ),
];

/// A name in snake case, or a BigInt without its `n`.
fn misspelled(word: &str) -> String {
    match word.strip_suffix('n').filter(|digits| digits.parse::<u64>().is_ok()) {
        Some(digits) => digits.to_owned(),
        None if word.starts_with(char::is_uppercase) => word.to_owned(),
        None => word
            .chars()
            .map(|letter| if letter.is_uppercase() { format!("_{}", letter.to_lowercase()) } else { letter.into() })
            .collect(),
    }
}

fn mutants(recipe: &str) -> BTreeSet<String> {
    let words = recipe.split(|character: char| !character.is_alphanumeric());
    let mut all = BTreeSet::from_iter(words.map(|word| recipe.replace(word, &misspelled(word))));
    all.extend(REPLACEMENTS.map(|(right, wrong)| recipe.replace(right, wrong)));
    if recipe.contains("kuorum.within") {
        all.insert(recipe.replace("Berlin')", "Berlin', now.getTime())") + "const now = new Date();");
    }
    if recipe.contains("return { deny") {
        all.insert(recipe.replace("return { deny", "if (++strikes > 3) return { deny") + "let strikes = 0;");
    }
    all.remove(recipe);
    all
}

pub(super) fn check(bench: &Workbench, recipe: &str, right: &[String]) {
    // Without expectations, only Kuorum itself can object.
    let mut questions = super::questions(recipe);
    for case in questions.as_object_mut().unwrap().values_mut().flat_map(|cases| cases.as_array_mut().unwrap()) {
        case.as_object_mut().unwrap().remove("expect");
    }
    let lenient = recipe.replace("strict = true\n", "").replace("\"delete\"", "\"plain-delete\"");
    for mutant in mutants(recipe).into_iter().chain(mutants(&lenient)) {
        let printed = bench.test(&bench.save("mutant.js", &mutant), &json!({}), &questions);
        if printed.code == 0 && printed.json()["warnings"] == json!([]) {
            assert_eq!(answers(&printed), right, "nobody is told of the slip in\n{mutant}");
        }
    }
}
