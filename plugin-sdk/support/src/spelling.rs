//! Words the report of an unknown name, for the script engine and the host's lint.

const NAME_CHARS_MAX: usize = 60;
const LISTED_MAX: usize = 20;

/// A name without its case and its separators.
pub fn normalized(name: &str) -> String {
    name.chars()
        .filter(|character| !matches!(character, '_' | '-'))
        .take(NAME_CHARS_MAX)
        .collect::<String>()
        .to_ascii_lowercase()
}

/// The known name that is probably meant.
pub fn nearest<'a>(name: &str, known: &[&'a str]) -> Option<&'a str> {
    let name = normalized(name);
    let distances = known.iter().map(|known| (strsim::osa_distance(&name, &normalized(known)), *known));
    distances.min().filter(|(distance, _)| *distance <= name.len() / 3).map(|(_, known)| known)
}

/// `what` is "field" or "setting".
pub fn unknown(what: &str, name: &str, known: &[&str]) -> String {
    let advice = match nearest(name, known) {
        Some(nearest) => format!("did you mean {nearest}?"),
        None if known.is_empty() => "declare it in `export const defaults`".to_owned(),
        None => format!("there are {}", known[..known.len().min(LISTED_MAX)].join(", ")),
    };
    format!("there is no {what} {name:.NAME_CHARS_MAX$}: {advice}")
}
