//! The secret headers and query parameters of a credentials entry, or of its login.
//!
//! Only the file decides where a secret goes. If a plugin could place it, the plugin could store it as an object and
//! read it back. No type here has `Debug`, so that no secret gets into a log.

use std::collections::BTreeMap;

use kuorum_plugin_support::headers;
use serde::Deserialize;
use ureq::http::HeaderName;

use crate::base_url::{RequestTarget, percent_decode, percent_encode};
use crate::client::HttpFailure;
use crate::error::ConfigError;

#[derive(Default, Deserialize)]
#[serde(transparent)]
pub(crate) struct SecretHeaders(BTreeMap<String, String>);

/// The parameters of a query or a form, before they are percent-encoded.
#[derive(Default, Deserialize)]
#[serde(transparent)]
pub(crate) struct SecretParameters(BTreeMap<String, String>);

impl SecretHeaders {
    /// Checks names and values. `taken` has the other headers that the host adds to the same request.
    pub(crate) fn validate(&self, taken: &[&str]) -> Result<(), ConfigError> {
        let mut earlier = taken.to_vec();
        for (name, value) in &self.0 {
            // An invalid name may be a whole header line with its secret, so the error omits it.
            if HeaderName::from_bytes(name.as_bytes()).is_err() {
                return Err(invalid("a header name is not valid: write headers = { X-Api-Key = \"VALUE\" }"));
            }
            // Plugins may send no cookie, but the file may.
            if !name.eq_ignore_ascii_case("cookie") && headers::refused(&[(name, value)]).is_some() {
                return Err(invalid(format!("the header {name} is reserved for Kuorum: remove it")));
            }
            if earlier.iter().any(|other| is_same_name(other, name)) {
                return Err(invalid(format!("the entry sets the header {name} twice: keep one")));
            }
            if value.is_empty() || value.contains(char::is_control) {
                return Err(invalid(format!("the header {name} is empty, or has a line break or a control character")));
            }
            earlier.push(name);
        }
        Ok(())
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Returns the values, and their last words, since a value may be `SCHEME SECRET`.
    pub(crate) fn secrets(&self) -> impl Iterator<Item = String> {
        let last_words = self.0.values().filter_map(|value| value.split_whitespace().last());
        self.0.values().cloned().chain(last_words.map(str::to_owned))
    }

    /// Adds the headers to a request. Refuses a request that has one of them already.
    pub(crate) fn add_to(&self, headers: &mut Vec<(String, String)>) -> Result<(), HttpFailure> {
        for (name, value) in &self.0 {
            refuse_header(headers, name)?;
            headers.push((name.to_ascii_lowercase(), value.clone()));
        }
        Ok(())
    }
}

impl SecretParameters {
    /// Checks the names. `taken` has the other parameters that the host adds to the same request.
    pub(crate) fn validate(&self, taken: &[&str]) -> Result<(), ConfigError> {
        let mut earlier = taken.to_vec();
        for (name, value) in &self.0 {
            // An invalid name may be a whole `NAME=SECRET`, so the error omits it.
            if name.is_empty() || name.contains(['=', '&', '?', ' ']) || name.contains(char::is_control) {
                return Err(invalid("a parameter name is not valid: write { api_key = \"VALUE\" }"));
            }
            if earlier.iter().any(|other| is_same_name(other, name)) {
                return Err(invalid(format!("the entry sets the parameter {name} twice: keep one")));
            }
            if value.contains(char::is_control) {
                return Err(invalid(format!("the parameter {name} has a line break or a control character")));
            }
            earlier.push(name);
        }
        Ok(())
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    pub(crate) fn secrets(&self) -> impl Iterator<Item = String> {
        self.0.values().cloned()
    }

    /// Returns `NAME=VALUE` for each parameter, percent-encoded.
    pub(crate) fn encoded(&self) -> Vec<String> {
        let encode = |(name, value): (&String, &String)| {
            let mut pair = String::new();
            percent_encode(name.as_bytes(), &mut pair);
            pair.push('=');
            percent_encode(value.as_bytes(), &mut pair);
            pair
        };
        self.0.iter().map(encode).collect()
    }

    /// Adds the parameters to a query, which stays canonical. Refuses a query that has one of them already.
    pub(crate) fn add_to(&self, target: &mut RequestTarget) -> Result<(), HttpFailure> {
        let mut pairs: Vec<&str> = target.query.split('&').filter(|pair| !pair.is_empty()).collect();
        for (sent, _) in pairs.iter().filter_map(|pair| pair.split_once('=')) {
            let sent = percent_decode(sent.as_bytes()).expect("a canonical query has valid escapes");
            if let Some(name) = self.names().find(|name| is_same_name(name, &String::from_utf8_lossy(&sent))) {
                return Err(HttpFailure::denied(format!(
                    "the credentials set the query parameter {name}, so the plugin may not"
                )));
            }
        }
        let added = self.encoded();
        pairs.extend(added.iter().map(String::as_str));
        pairs.sort_by_key(|&pair| pair.split_once('='));
        target.query = pairs.join("&");
        Ok(())
    }
}

/// Refuses a request that has a header which the credentials set.
pub(crate) fn refuse_header(headers: &[(String, String)], name: &str) -> Result<(), HttpFailure> {
    if headers.iter().any(|(sent, _)| is_same_name(sent, name)) {
        return Err(HttpFailure::denied(format!("the credentials set the header {name}, so the plugin may not")));
    }
    Ok(())
}

/// Returns whether a server may take two names for the same. CGI does so with `X-Key` and `x_key`, and PHP with
/// `api_key` and `api.key[]`.
fn is_same_name(one: &str, other: &str) -> bool {
    let folded = |name: &str| name.replace(|character: char| !character.is_alphanumeric(), "").to_lowercase();
    folded(one) == folded(other)
}

fn invalid(message: impl Into<String>) -> ConfigError {
    ConfigError::Invalid(message.into())
}
