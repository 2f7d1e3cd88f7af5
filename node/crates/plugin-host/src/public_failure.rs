//! The part of a plugin's failure that anybody may see.
//!
//! The text of a failure may quote whatever the plugin has read: a request, a stored value or its configuration. So
//! only root sees it. All others get the plugin's name and the line.

/// Reduces the text of a failure to the line of the script, if it has one.
pub fn public_failure(plugin: &str, text: &str) -> String {
    // The script engine appends the stack, with the innermost frame first.
    let line = text.split(", at ").skip(1).find_map(line_of);
    match line {
        Some(line) => format!("an error at {plugin}.js:{line}, which kuorum plugin inspect shows"),
        None => "an error, which kuorum plugin inspect shows".to_owned(),
    }
}

/// Reads a stack frame such as `check (guard.js:9:21)`.
fn line_of(frame: &str) -> Option<u32> {
    let (_, position) = frame.split_once(".js:")?;
    let (line, _column) = position.split_once(':')?;
    line.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_innermost_line_of_the_stack_is_kept() {
        for (text, kept) in [
            ("SyntaxError: 'hunter2', at parse (a.js:9:2), at check (a.js:4:1)", "an error at guard.js:9,"),
            ("Error: guard.js:4711:1, at guard.js:3:1", "an error at guard.js:3,"),
            ("guard.js threw guard.js:4711:1; throw an Error to see the line", "an error,"),
            ("it reports an error: hunter2", "an error,"),
        ] {
            assert_eq!(public_failure("guard", text), format!("{kept} which kuorum plugin inspect shows"));
        }
    }
}
