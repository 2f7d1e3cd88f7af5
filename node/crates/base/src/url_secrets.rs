//! Finds the passwords and signatures in URLs, and keeps them out of errors and log lines.
//!
//! A URL in an error is often one that did not parse, so these functions take any text.

use std::borrow::Cow;

use percent_encoding::percent_decode_str;

const HIDDEN: &str = "***";
/// How Kuorum's own advice writes the user of a URL. It is no secret.
const USER_PLACEHOLDER: &str = "USER:PASSWORD";
/// A query with one of these is hidden too. It is not refused, since it may be harmless.
const SUSPECT_TEXTS: [&str; 4] = ["@", "%40", "Signature=", "signature="];
/// Bounds the work for one word, which a client may have chosen.
const URLS_MAX: usize = 64;
/// The characters after which a URL may begin within a word. A slash is none, so a URL inside a key stays as it is.
const OPENERS: [char; 7] = ['"', '\'', '`', '=', ',', '(', '['];
/// The characters at the end of a word that belong to the sentence.
const CLOSERS: [char; 8] = ['"', '\'', '`', ':', ';', ',', ')', ']'];

/// A parameter is taken for a secret if its name, without case and punctuation, is one of the first or contains one of
/// the second.
const SECRET_NAMES: [&str; 5] = ["sig", "sas", "key", "pass", "pwd"];
const SECRET_WORDS: [&str; 9] =
    ["secret", "password", "passwd", "token", "bearer", "accesskey", "accountkey", "apikey", "xamz"];

/// Hides the user, the password and a query with a secret in each URL of a text.
pub fn redacted(text: &str) -> Cow<'_, str> {
    if !text.contains(['@', '?']) {
        return Cow::Borrowed(text);
    }
    let mut safe = String::with_capacity(text.len());
    for chunk in text.split_inclusive(char::is_whitespace) {
        let word = chunk.trim_end().trim_end_matches(CLOSERS);
        match location_start(word) {
            Some(start) => {
                safe.push_str(&word[..start]);
                push_location(&mut safe, &word[start..]);
            }
            None => safe.push_str(word),
        }
        safe.push_str(&chunk[word.len()..]);
    }
    Cow::Owned(safe)
}

/// The offset of the part after `SCHEME://`, or of `USER:PASSWORD@HOST:PORT`. `None` if the word is no URL.
fn location_start(word: &str) -> Option<usize> {
    let (before, after) = word.split_once(':')?;
    let start = before.rfind(OPENERS).map_or(0, |opener| opener + 1);
    if before[start..].contains('/') {
        return None;
    }
    if let Some(location) = after.strip_prefix("//").or(after.strip_prefix('/')) {
        return Some(word.len() - location.len());
    }
    let (_, address) = after.rsplit_once('@')?;
    let (_, port) = address.rsplit_once(':')?;
    port.parse::<u16>().is_ok().then_some(start)
}

fn push_location(safe: &mut String, mut location: &str) {
    // A word may be a list of URLs.
    let later_starts = location.match_indices("://").map(|(at, separator)| at + separator.len());
    let user_start = std::iter::once(0).chain(later_starts).take(URLS_MAX).find(|start| has_user(&location[*start..]));
    // The name of an abstract Unix socket begins with an `@`. A password may have one too.
    if let (Some(start), Some(end)) = (user_start, location.rfind('@'))
        && start < end
        && location[start..end].trim_start_matches('[') != USER_PLACEHOLDER
    {
        safe.extend([&location[..start], HIDDEN]);
        location = &location[end..];
    }
    match location.split_once('?') {
        Some((path, query)) if has_secret(query) || SUSPECT_TEXTS.iter().any(|text| query.contains(text)) => {
            safe.extend([path, "?", HIDDEN]);
        }
        Some(_) | None => safe.push_str(location),
    }
}

/// Whether the part after `SCHEME://` begins with a user. A path may have an `@` too, but then no password precedes it.
pub fn has_user(location: &str) -> bool {
    let Some((before, _)) = location.split_once('@') else { return false };
    let Some((authority, _)) = before.split_once('/') else { return true };
    authority.rsplit_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_err() && !authority.ends_with(']'))
}

/// Whether a query has a secret. Looks into the values too, since one may be the URL of a server.
pub fn has_secret(query: &str) -> bool {
    let query = percent_decode_str(query).decode_utf8_lossy();
    query.split(['&', '?', ';']).any(|pair| {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let name = String::from_iter(name.chars().filter(char::is_ascii_alphanumeric)).to_ascii_lowercase();
        SECRET_NAMES.contains(&name.as_str())
            || SECRET_WORDS.iter().any(|word| name.contains(word))
            || (name == "endpoint" && !value.contains("://") && value.contains('@'))
            || value.split_once("://").is_some_and(|(_, location)| has_user(location))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_hidden_and_the_sentence_stays() {
        for (text, safe) in [
            (r#"invalid value "http://me:hunter2@host:1/a": no"#, r#"invalid value "http://***@host:1/a": no"#),
            ("--to=s3://AKIA:hun/t@er2@bucket\nnext", "--to=s3://***@bucket\nnext"),
            ("https:/me:hunter2@host", "https:/***@host"),
            ("http://a:1/,http://me:hunter2@b:1", "http://a:1/,http://***@b:1"),
            ("https://host/a?X-Goog-Signature=hunter2", "https://host/a?***"),
            ("no scheme: me:hunter2@host:2379", "no scheme: ***@host:2379"),
            ("plugin://a.wasm/b?store=me:hunter2@host: no", "plugin://a.wasm/b?***: no"),
            ("(https://host/a?sv=1&sig=hunter2)", "(https://host/a?***)"),
        ] {
            assert_eq!(redacted(text), safe);
        }
    }

    #[test]
    fn keys_digests_and_plain_urls_stay() {
        for text in [
            "did you mean é?",
            "proxy must be http://[USER:PASSWORD@]HOST:PORT or https://USER:PASSWORD@HOST",
            "--prefix user:ann@example.com /db/postgres://me:pw@host:1",
            "oci://registry:5000/a:v1@sha256:0f registry/a:v1@sha256:0f",
            "unix://@socket webdav://dav:8443/me@example s3://bucket?region=a&endpoint=http://host:9",
        ] {
            assert_eq!(redacted(text), text);
        }
    }
}
