//! The first word of an item's docs: a noun or a verb, so that a reader meets the subject at once.
//!
//! "That this member last led in." leaves out what it speaks of. "The last term in which this member led." does not.

use super::{Source, sources};

/// First words that leave the subject out.
const REFUSED: [&str; 7] = ["Of", "That", "As", "What", "Whom", "Whoever", "So many"];

/// The docs of items that begin with a refused word, wherever they stand.
fn problems_of(source: &Source) -> Vec<String> {
    let mut problems = Vec::new();
    let mut is_inside = false;
    for (index, line) in source.code.iter().chain(&source.tests).enumerate() {
        let docs = line.trim_start().strip_prefix("///");
        if let Some(text) = docs.filter(|_| !is_inside)
            && let Some(word) = REFUSED.iter().find(|word| begins_with(text.trim_start(), word))
        {
            let path = &source.path;
            problems.push(format!("{path}:{}: docs begin with a noun or a verb, not with {word:?}", index + 1));
        }
        is_inside = docs.is_some();
    }
    problems
}

fn begins_with(text: &str, word: &str) -> bool {
    text.strip_prefix(word).is_some_and(|rest| !rest.starts_with(char::is_alphanumeric))
}

#[test]
fn docs_name_their_subject() {
    let problems: Vec<String> = sources().iter().flat_map(problems_of).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn docs_that_leave_the_subject_out_are_seen() {
    let check = |text: &str| problems_of(&Source::of_text("node/src/lease.rs", text)).len();
    for word in REFUSED {
        assert_eq!(check(&format!("/// {word} a lease.\nstruct Lease;")), 1, "{word}");
        assert_eq!(check(&format!("struct Lease {{\n    /// {word}: a lease.\n    id: i64,\n}}")), 1, "{word}");
        assert_eq!(check(&format!("#[cfg(test)]\nmod tests {{\n    /// {word} a lease.\n}}")), 1, "{word}");
    }
    for good in [
        "/// Offers a lease.\nstruct Lease;",
        "/// The lease of a key.\n/// What it holds goes with it.\nstruct Lease;",
        "// What this line says is no docs.\nstruct Lease;",
        "/// Thatched roofs, Asia and Whatnot.\nstruct Lease;",
    ] {
        assert_eq!(check(good), 0, "{good}");
    }
}
