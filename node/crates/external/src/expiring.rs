//! A cache for temporary credentials: keys of AWS, and access tokens of Microsoft Entra ID.
//!
//! They are fetched by the first request that needs them, and again shortly before they expire. If that fails, the old
//! ones serve for as long as they are valid.

use std::path::Path;
use std::sync::Arc;

use kuorum_base::text::one_line;
use kuorum_base::{clock, files, warn};
use parking_lot::Mutex;

use crate::client::HttpFailure;
use crate::error::ConfigError;

/// Credentials are refreshed this long before they expire, or after half of their lifetime if that is later.
pub(crate) const REFRESH_BEFORE_MS: u64 = 300_000;
/// The pause after a failed refresh, while the old credentials are valid.
const REFRESH_RETRY_MS: u64 = 10_000;

/// Holds a secret until it is due for a refresh.
pub(crate) struct ExpiringCache<T> {
    /// The secret and its issuer in messages, such as "access key from STS at sts.example".
    name: String,
    // The lock is held during a fetch, so that all read-ahead threads share one request.
    cached: Mutex<Option<Expiring<T>>>,
}

pub(crate) struct Expiring<T> {
    secret: Arc<T>,
    expires_ms: u64,
    pub(crate) refresh_ms: u64,
}

impl<T> Expiring<T> {
    pub(crate) fn new(secret: T, now_ms: u64, expires_ms: u64) -> Self {
        let refresh_ms = expires_ms - REFRESH_BEFORE_MS.min(expires_ms.saturating_sub(now_ms) / 2);
        Self { secret: Arc::new(secret), expires_ms, refresh_ms }
    }

    /// Wraps a secret that is fetched for each use, and kept only in case that fails.
    pub(crate) fn due_at_once(secret: T, expires_ms: u64) -> Self {
        Self { secret: Arc::new(secret), expires_ms, refresh_ms: 0 }
    }
}

impl<T> ExpiringCache<T> {
    pub(crate) fn new(name: String) -> Self {
        Self { name, cached: Mutex::new(None) }
    }

    /// Returns a valid secret. `now_ms` reads the clock, and `fetch` asks the issuer.
    pub(crate) fn get(
        &self,
        now_ms: impl Fn() -> u64,
        fetch: impl FnOnce() -> Result<Expiring<T>, HttpFailure>,
    ) -> Result<Arc<T>, HttpFailure> {
        let mut cached = self.cached.lock();
        if let Some(fresh) = cached.as_ref().filter(|cached| now_ms() < cached.refresh_ms) {
            return Ok(Arc::clone(&fresh.secret));
        }
        let HttpFailure { error, text, .. } = match fetch() {
            Ok(issued) => return Ok(Arc::clone(&cached.insert(issued).secret)),
            Err(failure) => failure,
        };
        let (text, now_ms) = (one_line(&format!("no {}: {text}", self.name)), now_ms());
        let Some(old) = cached.as_mut().filter(|old| now_ms < old.expires_ms) else {
            return Err(HttpFailure { error, text, is_credentials_error: true });
        };
        warn!("temporary credentials are not refreshed", expires = clock::date::text(old.expires_ms), error = text);
        old.refresh_ms = (now_ms + REFRESH_RETRY_MS).min(old.expires_ms);
        Ok(Arc::clone(&old.secret))
    }

    /// Makes the next request fetch a new secret.
    pub(crate) fn invalidate(&self) {
        *self.cached.lock() = None;
    }
}

/// Reads a token, without the white space around it. Call it for each use, since the kubelet rotates such files.
pub(crate) fn read_token(path: &Path) -> Result<String, ConfigError> {
    let subject = || format!("the token file {}", files::misplaced::secret_file_name(path));
    match files::named::read_text(path) {
        Ok(text) if text.trim().is_empty() => Err(ConfigError::Invalid(format!("{} is empty", subject()))),
        Ok(text) => Ok(text.trim().to_owned()),
        Err(error) => Err(ConfigError::Io(error).within(subject())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::messages::HttpError;

    #[test]
    fn the_old_secret_serves_after_a_failed_refresh_until_it_expires() {
        let cache = ExpiringCache::new("key from a".to_owned());
        // The issuer has a secret for an hour, or fails.
        let get = |seconds: u64, issued: Option<&'static str>| {
            let now_ms = seconds * 1_000;
            let issued = issued.map(|secret| Expiring::new(secret, now_ms, now_ms + 3_600_000));
            let got = cache.get(|| now_ms, || issued.ok_or_else(|| HttpFailure::new(HttpError::Connect, "down")));
            got.map(|secret| *secret).map_err(|failure| failure.text)
        };
        assert_eq!(get(0, Some("one")), Ok("one"));
        assert_eq!(get(3_299, Some("early")), Ok("one"));
        assert_eq!(get(3_300, None), Ok("one"));
        assert_eq!(get(3_309, Some("within the pause")), Ok("one"));
        assert_eq!(get(3_600, None), Err("no key from a: down".to_owned()));
        assert_eq!(get(3_600, Some("two")), Ok("two"));
        assert_eq!(get(6_900, Some("three")), Ok("three"));
        cache.invalidate();
        assert_eq!(get(6_900, Some("four")), Ok("four"));
    }

    #[test]
    fn a_token_in_place_of_its_file_is_not_repeated() {
        let error = read_token(Path::new("s3cret")).unwrap_err().to_string();
        assert!(error.contains("a file name is expected") && !error.contains("s3cret"), "{error}");
    }
}
