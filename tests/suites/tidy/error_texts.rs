//! No decision reads the text of an error, except in the one module that classifies the texts of other programs.

use super::{Source, sources};

const CLASSIFIER: &str = "base/error_text.rs";
/// Expressions that give the text of an error. An error is recognized by the end of its name.
const TEXTS: [&str; 5] =
    [".message()", "error.to_string()", "failure.to_string()", "cause.to_string()", "status.to_string()"];
const COMPARISONS: [&str; 5] = [".contains(", ".starts_with(", ".ends_with(", "==", "!="];

fn problems_of(source: &Source) -> Vec<String> {
    if source.module().is_none_or(|module| module == CLASSIFIER) {
        return Vec::new();
    }

    let lines: Vec<&str> = source.statements().map(|(_, code)| code.trim()).collect();
    let mut problems = Vec::new();
    for (index, line) in lines.iter().enumerate() {
        // rustfmt may spread a chain of calls over three lines.
        let code: String = lines[index..].iter().take(3).copied().collect();
        if compares_error_text(&code, line.len()) {
            let path = &source.path;
            problems.push(format!("{path}:{}: a decision reads an error's text; use an enum", index + 1));
        }
    }
    problems
}

/// Returns true if `code` compares the text of an error, in an expression that starts before the byte `start_limit`.
fn compares_error_text(code: &str, start_limit: usize) -> bool {
    for (start, text) in TEXTS.iter().flat_map(|text| code.match_indices(*text)) {
        let rest = code[start + text.len()..].trim_start();
        if start < start_limit && COMPARISONS.iter().any(|comparison| rest.starts_with(*comparison)) {
            return true;
        }
    }
    false
}

#[test]
fn no_decision_reads_the_text_of_an_error() {
    let problems: Vec<String> = sources().iter().flat_map(problems_of).collect();
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

#[test]
fn a_decision_on_the_text_of_an_error_is_seen() {
    let check = |path: &str, text: &str| problems_of(&Source::of_text(path, text)).len();
    for bad in [
        "status.message().contains(FULL)",
        "status.message() == FULL",
        "if load_error.to_string().ends_with(FULL) {",
        "error\n    .to_string()\n    .starts_with(FULL)",
    ] {
        assert_eq!(check("node/src/cli.rs", bad), 1, "{bad}");
        assert_eq!(check("node/crates/base/src/error_text.rs", bad), 0, "{bad}");
        assert_eq!(check("node/src/cli/tests.rs", bad), 0, "{bad}");
    }
    assert_eq!(check("node/src/cli.rs", "CallFailure::classify(status.message()) == CallFailure::Compacted"), 0);
}
