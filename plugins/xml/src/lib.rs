//! Reads the XML responses of S3 and Azure.
//!
//! It searches for elements by name, and builds no tree, because a listing of up to 60 MiB must fit into the fuel of one call.
//! It knows no namespaces, comments or CDATA sections.

use std::borrow::Cow;

/// The contents of all elements of this name, still escaped. It skips elements that close themselves, such as `<a/>`.
pub fn elements<'a>(text: &'a str, name: &str) -> impl Iterator<Item = &'a str> {
    let mut rest = text;
    std::iter::from_fn(move || {
        let content = tags(rest, "<", name).find_map(|(_, after)| after_attributes(after))?;
        let (inside, after) = tags(content, "</", name).find(|(_, after)| after.starts_with('>'))?;
        rest = after;
        Some(inside)
    })
}

/// For each tag that begins with `opener` and `name`, the text before the tag and the text after the name.
fn tags<'a>(text: &'a str, opener: &str, name: &str) -> impl Iterator<Item = (&'a str, &'a str)> {
    // The capital that begins a name is rare, and a search for one character costs far less fuel than one for a string.
    let initial = name.chars().next().unwrap_or_default();
    text.match_indices(initial)
        .filter_map(move |(at, _)| Some((text[..at].strip_suffix(opener)?, text[at..].strip_prefix(name)?)))
}

/// Skips the rest of a start tag. `None` if the tag's name goes on, or if the tag closes itself.
fn after_attributes(tag: &str) -> Option<&str> {
    if !tag.as_bytes().first()?.is_ascii_whitespace() {
        return tag.strip_prefix('>');
    }
    let (attributes, content) = tag.split_once('>')?;
    (!attributes.ends_with('/')).then_some(content)
}

/// The content of the first element of this name.
pub fn element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    elements(text, name).next()
}

/// Replaces XML's five entities and character references. Any other `&` stays.
pub fn unescaped(text: &str) -> String {
    let mut pieces = text.split('&');
    let mut plain = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let known = piece.split_once(';').and_then(|(entity, rest)| Some((character(entity)?, rest)));
        let (letter, rest) = known.unwrap_or(('&', piece));
        plain.push(letter);
        plain.push_str(rest);
    }
    plain
}

fn character(entity: &str) -> Option<char> {
    match entity {
        "lt" => Some('<'),
        "gt" => Some('>'),
        "quot" => Some('"'),
        "apos" => Some('\''),
        "amp" => Some('&'),
        _ => match entity.strip_prefix("#x") {
            Some(digits) => char::from_u32(u32::from_str_radix(digits, 16).ok()?),
            None => char::from_u32(entity.strip_prefix('#')?.parse().ok()?),
        },
    }
}

/// A body as text, with replacement characters where it is not UTF-8.
pub fn lossy_text(body: &[u8]) -> Cow<'_, str> {
    // The strict check costs far less fuel.
    std::str::from_utf8(body).map_or_else(|_| String::from_utf8_lossy(body), Cow::Borrowed)
}

/// Whether the text has a root element of this name that is complete, with an end tag for each start tag in it. To save
/// fuel, the names of the inner tags are not compared.
pub fn is_document(text: &str, root: &str) -> bool {
    let mut depth = 0;
    let mut rest = text.as_bytes();
    while let Some(start) = rest.iter().position(|byte| *byte == b'<')
        && let Some(length) = rest[start..].iter().position(|byte| *byte == b'>')
    {
        match &rest[start + 1..start + length] {
            [b'?' | b'!', ..] | [.., b'/'] => {}
            [b'/', name @ ..] if depth <= 1 => return depth == 1 && name.trim_ascii_end() == root.as_bytes(),
            [b'/', ..] => depth -= 1,
            _ => depth += 1,
        }
        rest = &rest[start + length..];
    }
    false
}

/// Whether a body is, or begins as, a document whose root is `Error`.
pub fn is_error(body: &[u8]) -> bool {
    let mut rest = body.trim_ascii_start();
    if rest.starts_with(b"<?xml") {
        rest = rest.splitn(2, |byte| *byte == b'>').nth(1).unwrap_or_default().trim_ascii_start();
    }
    rest.starts_with(b"<Error")
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIST: &str = "\u{feff}<?xml version=\"1.0\"?><as b=\"c\"><a>1</a><a/><a /><ab>2</ab><a b=\"c\">3</a></as>";

    #[test]
    fn elements_are_found_by_their_whole_name() {
        assert_eq!(elements(LIST, "a").collect::<Vec<_>>(), ["1", "3"]);
        assert_eq!(element("<a>1</", "a"), None);
    }

    #[test]
    fn entities_are_replaced_once() {
        assert_eq!(unescaped("&lt;&gt;&quot;&#34;&apos;&#x27;&amp;lt;"), "<>\"\"''&lt;");
        assert_eq!(unescaped("R&D &nbsp; &#xd800; &"), "R&D &nbsp; &#xd800; &");
    }

    #[test]
    fn a_document_that_is_cut_or_lacks_a_tag_is_refused() {
        assert!(is_document(LIST, "as") && !is_document(LIST, "a"));
        assert!((3..LIST.len()).all(|cut| !is_document(&LIST[..cut], "as")));
        for tag in ["<a>", "</ab>"] {
            assert!(!is_document(&LIST.replace(tag, ""), "as"), "{tag}");
        }
    }
}
