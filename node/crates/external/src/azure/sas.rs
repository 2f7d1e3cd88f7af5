//! Shared access signatures: query parameters that authorize a request. The parameter `sig` is the secret.

use std::collections::HashSet;
use std::path::PathBuf;
use std::sync::Arc;

use kuorum_base::{clock, warn};
use parking_lot::Mutex;

use crate::base_url::{RequestTarget, percent_decode, percent_encode};
use crate::client::HttpFailure;
use crate::error::ConfigError;
use crate::expiring::read_token;

/// The shortest part of a signature that is redacted. A run of six letters hardly occurs in other text by chance.
const REDACTED_BYTES_MIN: usize = 6;
const DAY_MS: u64 = 86_400_000;
/// The log warns this long before a token expires.
const WARN_BEFORE_MS: u64 = 7 * DAY_MS;

/// A parsed token. It has no `Debug`, so that no secret gets into a log.
#[derive(PartialEq, Eq)]
pub(crate) struct SasToken {
    /// The field or file that holds it, for messages.
    place: String,
    /// The parameters, percent-encoded.
    query: String,
    signature: String,
    /// `None` if a stored access policy has the expiry.
    expires_ms: Option<u64>,
}

/// The token of an entry. A file is read for each request, so that it can be rotated.
pub(crate) struct SasSource {
    file: Option<PathBuf>,
    // A lock, since read-ahead threads share the source. It is held while a small file is read.
    current: Mutex<Option<TokenInUse>>,
}

struct TokenInUse {
    token: Arc<SasToken>,
    /// The earliest time of the next warning about its expiry. A token that is rotated daily never gets one.
    warning_ms: u64,
    /// Why the file is no longer valid. It is logged once.
    refusal: Option<String>,
}

impl SasToken {
    /// Parses a token as the portal and `az` print it: alone, after `?` or a URL, or in quotes. The error quotes none
    /// of it.
    pub(super) fn parse(text: &str, place: &str) -> Result<Self, ConfigError> {
        let wrong = |why: &str| {
            ConfigError::Invalid(format!(
                "{place} is not a SAS token, since {why}; write all of it, as in sv=...&sig=..."
            ))
        };
        let text = text.trim().trim_matches(['"', '\'']);
        let mut token =
            Self { place: place.to_owned(), query: String::new(), signature: String::new(), expires_ms: None };
        let mut names = Vec::new();
        for pair in text.split_once('?').map_or(text, |(_, query)| query).split('&').filter(|pair| !pair.is_empty()) {
            let is_name = |name: &str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_lowercase());
            let pair = pair.split_once('=').filter(|(name, _)| is_name(name) && !names.contains(name));
            let (name, value) = pair.ok_or_else(|| wrong("a parameter's name is invalid or repeated"))?;
            let value = percent_decode(value.as_bytes()).and_then(|value| String::from_utf8(value).ok());
            let value = value.ok_or_else(|| wrong("it has white space or an invalid character"))?;
            token.query += &format!("{}{name}=", if names.is_empty() { "" } else { "&" });
            percent_encode(value.as_bytes(), &mut token.query);
            names.push(name);
            match name {
                "sig" => token.signature = value,
                // A user delegation SAS also ends with its key.
                "se" | "ske" => token.expires_ms = token.expires_ms.into_iter().chain(time_ms(&value)).min(),
                _ => {}
            }
        }
        match token.signature.len() >= REDACTED_BYTES_MIN && names.contains(&"sv") {
            true => Ok(token),
            false => Err(wrong("sv or sig is missing")),
        }
    }

    /// Appends the token to a query.
    pub(super) fn add_to(&self, target: &mut RequestTarget) -> Result<(), HttpFailure> {
        let is_own = |name: &&str| names(&self.query).any(|own| own.eq_ignore_ascii_case(name));
        if let Some(name) = names(&target.query).find(is_own) {
            return Err(HttpFailure::denied(format!("the query parameter {name} is not allowed for plugins")));
        }
        target.query += if target.query.is_empty() { "" } else { "&" };
        target.query += &self.query;
        Ok(())
    }

    /// Replaces each part of the signature by `*`. Servers echo it whole or in part, decoded or encoded.
    pub(crate) fn redact(&self, text: &str) -> String {
        let mut encoded = String::new();
        percent_encode(self.signature.as_bytes(), &mut encoded);
        let lower = encoded.replace("%2B", "%2b").replace("%2F", "%2f").replace("%3D", "%3d");
        let forms = [&self.signature, &self.signature.replace('+', " "), &encoded, &lower];
        let parts: HashSet<&[u8]> = forms.iter().flat_map(|form| form.as_bytes().windows(REDACTED_BYTES_MIN)).collect();
        let (mut redacted, mut hidden_end) = (Vec::with_capacity(text.len()), 0);
        for (at, byte) in text.bytes().enumerate() {
            if text.as_bytes().get(at..at + REDACTED_BYTES_MIN).is_some_and(|part| parts.contains(part)) {
                redacted.extend((at >= hidden_end).then_some(b'*'));
                hidden_end = at + REDACTED_BYTES_MIN;
            }
            redacted.extend((at >= hidden_end).then_some(byte));
        }
        String::from_utf8_lossy(&redacted).into_owned()
    }

    /// Returns the sentence for a token that has expired.
    pub(crate) fn expiry(&self, now_ms: u64) -> Option<String> {
        let expired = clock::date::text(self.expires_ms.filter(|expires_ms| *expires_ms <= now_ms)?);
        let place = &self.place;
        let restart = if place == super::SAS_VARIABLE { "and restart" } else { "which needs no restart" };
        Some(format!("the SAS token in {place} expired at {expired}; put a new one there, {restart}"))
    }
}

fn names(query: &str) -> impl Iterator<Item = &str> {
    query.split('&').filter_map(|pair| Some(pair.split_once('=')?.0))
}

/// Parses a time of a token. A date alone means its midnight in UTC.
fn time_ms(text: &str) -> Option<u64> {
    let midnight = if text.contains('T') { "" } else { "T00:00:00Z" };
    clock::date::parse(&format!("{text}{midnight}"), 0).ok()
}

impl SasSource {
    pub(super) fn inline(token: SasToken) -> Arc<Self> {
        Arc::new(Self { file: None, current: Mutex::new(Some(TokenInUse::new(token, clock::unix_ms()))) })
    }

    pub(super) fn file(path: PathBuf) -> Self {
        Self { file: Some(path), current: Mutex::new(None) }
    }

    /// Returns the token. If its file has become invalid, the previous token stays in use.
    pub(super) fn current(&self) -> Result<Arc<SasToken>, ConfigError> {
        let (mut current, now_ms) = (self.current.lock(), clock::unix_ms());
        let read = |path: &PathBuf| SasToken::parse(&read_token(path)?, &path.display().to_string());
        match (self.file.as_ref().map(read), current.as_mut()) {
            (None, _) => {}
            (Some(Ok(token)), Some(known)) if *known.token == token => known.refusal = None,
            (Some(Ok(token)), _) => *current = Some(TokenInUse::new(token, now_ms)),
            (Some(Err(error)), None) => return Err(error),
            (Some(Err(error)), Some(known)) => {
                if known.refusal.replace(error.to_string()).is_none() {
                    warn!("a SAS token is not reloaded; the previous one stays in use", error = error.to_string());
                }
            }
        }
        let current = current.as_mut().expect("the token is inline, or was read");
        if let Some(expires_ms) = current.due_warning(now_ms) {
            let (place, expires) = (current.token.place.clone(), clock::date::text(expires_ms));
            warn!("a SAS token expires soon; replace it", place = place, expires = expires);
        }
        Ok(Arc::clone(&current.token))
    }

    /// Reads the file again. Returns why its present content is not in use, if an earlier token is.
    pub(super) fn refusal(&self) -> Option<String> {
        self.current().ok()?;
        self.current.lock().as_ref()?.refusal.clone()
    }
}

impl TokenInUse {
    fn new(token: SasToken, now_ms: u64) -> Self {
        Self { token: Arc::new(token), warning_ms: now_ms + DAY_MS, refusal: None }
    }

    /// Returns the expiry, once a day in the week before it.
    fn due_warning(&mut self, now_ms: u64) -> Option<u64> {
        let is_near = |expires_ms: &u64| (now_ms..now_ms + WARN_BEFORE_MS).contains(expires_ms);
        let expires_ms = self.token.expires_ms.filter(is_near).filter(|_| now_ms >= self.warning_ms)?;
        self.warning_ms = now_ms + DAY_MS;
        Some(expires_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TOKEN: &str = "sv=2022-11-02&se=1970-01-11T00%3A00%3A00Z&sig=s3cret%2BAbc%2FdEf0123%3D";

    #[test]
    fn a_token_is_the_same_however_it_was_copied() {
        let decoded = "sv=2022-11-02&se=1970-01-11T00:00:00Z&sig=s3cret+Abc/dEf0123=";
        for text in
            [TOKEN, decoded, &format!("?{TOKEN}\r\n"), &format!("\"{TOKEN}\"\n"), &format!("https://a/b?{TOKEN}")]
        {
            let token = SasToken::parse(text, "a").unwrap();
            assert_eq!((token.query.as_str(), token.expires_ms), (TOKEN, Some(10 * DAY_MS)), "{text}");
        }
        let expires_ms = |times: &str| SasToken::parse(&format!("sv=1&sig=s3cret&{times}"), "a").unwrap().expires_ms;
        assert_eq!(expires_ms("se=1970-01-03&ske=1970-01-02T00:00Z"), Some(DAY_MS));
        assert_eq!(expires_ms("se=1970-01-02T00:00:00.0000000Z"), Some(DAY_MS));
        assert_eq!(expires_ms("si=policy"), None);
    }

    #[test]
    fn other_text_is_refused_without_being_quoted() {
        let (escaped, broken, twice) =
            (TOKEN.replace('&', "&amp;"), TOKEN.replace("%2B", "\n"), format!("{TOKEN}&{TOKEN}"));
        for text in ["", "sv=1", "sig=s3cret", "s3cret==", "AccountName=a;AccountKey=s3cret", &escaped, &broken, &twice]
        {
            let error = SasToken::parse(text, "a").err().unwrap().to_string();
            assert!(error.starts_with("a is not a SAS token") && !error.contains("s3cret"), "{error}");
        }
    }

    #[test]
    fn every_form_and_part_of_the_signature_is_redacted() {
        let token = SasToken::parse(TOKEN, "a").unwrap();
        for echo in ["s3cret+Abc/dEf0123=", "s3cret Abc/dEf0123=", "s3cret%2bAbc%2fdEf0123%3d", "Abc%2FdEf", "s3cret"] {
            assert_eq!(token.redact(&format!("ä '{echo}' sv=2022-11-02")), "ä '*' sv=2022-11-02");
        }
    }

    #[test]
    fn a_file_is_followed_and_an_invalid_one_leaves_the_previous_token() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("sas");
        let source = SasSource::file(path.clone());
        let after = |text: &str| {
            std::fs::write(&path, text).unwrap();
            source.current().map(|token| token.signature.clone())
        };
        assert!(after("\n").unwrap_err().to_string().ends_with("sas is empty"));
        assert_eq!(after("\u{feff}?sv=1&sig=first1\r\n").unwrap(), "first1");
        assert_eq!(after("sv=1&si").unwrap(), "first1");
        assert_eq!(after("sv=1&sig=second").unwrap(), "second");
    }

    #[test]
    fn the_log_warns_daily_in_the_last_week_but_not_of_a_fresh_token() {
        let warned_days = |since_day: u64| {
            let mut in_use = TokenInUse::new(SasToken::parse(TOKEN, "a").unwrap(), since_day * DAY_MS);
            let hours = (24 * since_day..24 * 12).filter(|hour| in_use.due_warning(hour * DAY_MS / 24).is_some());
            hours.map(|hour| hour / 24).collect::<Vec<_>>()
        };
        assert_eq!(warned_days(0), [3, 4, 5, 6, 7, 8, 9]);
        assert!(warned_days(10).is_empty());
    }
}
