//! Every item of the plugin interface has a text of its own. The SDK's rustdoc is generated from those.

use std::collections::BTreeSet;

use crate::workspace;

const ITEMS: [&str; 8] = ["package", "interface", "world", "type", "record", "variant", "enum", "resource"];

fn problems_of(wit: &str) -> Vec<String> {
    let (mut problems, mut text, mut texts) = (Vec::new(), None, BTreeSet::new());
    let (mut has_members, mut is_in_world) = (false, false);
    for (number, line) in (1..).zip(wit.lines().map(str::trim)) {
        let mut report = |problem: &str| problems.push(format!("line {number}: {problem}"));
        if line.starts_with("///") {
            text = Some(line);
            continue;
        }
        let (text, word) = (text.take(), line.split(' ').next().unwrap_or_default());
        if line.starts_with("//") || line.is_empty() {
            continue;
        }
        if line.contains("//") {
            report("a comment at the end of a line documents the next item; put it above");
        }
        if line == "}" {
            (has_members, is_in_world) = (false, false);
            continue;
        }
        let opens_members = !has_members && ["record", "variant", "enum"].contains(&word);
        let members = line.split(['<', '/']).next().unwrap_or_default().trim_end_matches([',', ' ']);
        if (opens_members && !line.ends_with('{')) || (has_members && members.contains(',')) {
            report("each field and case needs a line and a text of its own");
        }
        let is_item = has_members || (!is_in_world && (ITEMS.contains(&word) || line.contains(": func")));
        match text {
            None if is_item => report("it has no /// above it"),
            Some(text) if has_members && !texts.insert(text) => report("its text is that of another field"),
            _ => {}
        }
        if opens_members {
            (has_members, texts) = (line.ends_with('{'), BTreeSet::new());
        }
        is_in_world |= word == "world" && line.ends_with('{');
    }
    problems
}

#[test]
fn every_item_of_the_interface_has_its_own_text() {
    let wit = std::fs::read_to_string(workspace().join("plugin-sdk/wit/policy.wit")).unwrap();
    assert_eq!(problems_of(&wit), [""; 0], "in plugin-sdk/wit/policy.wit");
}

#[test]
fn a_missing_or_misplaced_text_is_seen() {
    assert_eq!(problems_of("/// A.\nrecord a {\n/// B.\nb: tuple<u8, u8>,\n}"), [""; 0]);
    for body in ["b: u8,", "/// B.\nb: u8, // C.", "/// B.\nb: u8, c: u8,", "/// B.\nb: u8,\n/// B.\nc: u8,"] {
        assert_eq!(problems_of(&format!("/// A.\nrecord a {{\n{body}\n}}")).len(), 1, "{body}");
    }
    assert_eq!(problems_of("/// A.\nenum a { b, c }\nd: func();").len(), 2);
}
