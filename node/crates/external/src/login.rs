//! The login of a credentials entry: one request whose secrets no other request gets.
//!
//! ```toml
//! [swift.login]
//! method = "GET"
//! path = "/auth/v1.0"
//! headers = { X-Auth-User = "...", X-Auth-Key = "..." }
//! ```
//!
//! The file defines the whole request. The plugin only decides when it is sent, and reads the session token from the
//! response. With headers or a query of its own, a plugin could reroute the login, or ask for an echo in pieces.

use serde::Deserialize;
use serde_json::Value;

use crate::base_url::{RequestTarget, canonical_path};
use crate::client::{HttpFailure, header};
use crate::credentials::BasicAuth;
use crate::error::ConfigError;
use crate::secret_fields::{SecretHeaders, SecretParameters};

const METHODS: [&str; 4] = ["GET", "HEAD", "POST", "PUT"];

/// It has no `Debug`, so that no secret gets into a log.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Login {
    method: String,
    path: String,
    #[serde(default)]
    headers: SecretHeaders,
    #[serde(default)]
    query: SecretParameters,
    basic: Option<BasicAuth>,
    /// The body, as JSON text.
    json: Option<String>,
    /// The body, as the fields of a form.
    form: Option<SecretParameters>,
}

impl Login {
    /// Checks the fields. The arguments name what the entry adds to every request, and so to the login too.
    pub(crate) fn validate(&self, entry_headers: &[&str], entry_parameters: &[&str]) -> Result<(), ConfigError> {
        let invalid = |message: &str| Err(ConfigError::Invalid(message.to_owned()));
        if !METHODS.contains(&self.method.as_str()) {
            return invalid(&format!("method must be one of {}", METHODS.join(", ")));
        }
        if canonical_path(&self.path).is_none() {
            return invalid("path must be a path such as /auth/v1.0, without a server or a query");
        }
        self.query.validate(entry_parameters)?;

        let mut taken = entry_headers.to_vec();
        if self.basic.is_some() {
            if taken.iter().any(|name| name.eq_ignore_ascii_case("authorization")) {
                return invalid("basic sets the header Authorization, which the entry sets too: keep one");
            }
            taken.push("authorization");
        }
        self.headers.validate(&taken)?;

        match (&self.json, &self.form) {
            (Some(_), Some(_)) => invalid("json and form are both the body: keep one"),
            // A syntax error of serde_json has a position, and quotes no input.
            (Some(json), None) => match serde_json::from_str::<Value>(json) {
                Ok(_) => Ok(()),
                Err(error) => invalid(&format!("json is not valid: {error}")),
            },
            (None, Some(form)) => form.validate(&[]),
            (None, None) => Ok(()),
        }
    }

    /// Returns whether a request asks for this login. A final slash does not count, since a granted path has none.
    pub(crate) fn matches(&self, method: &str, target: &RequestTarget) -> bool {
        method == self.method && target.path.trim_end_matches('/') == self.canonical_path().trim_end_matches('/')
    }

    /// Turns the plugin's request into the login, and returns its body. `body` is `None` if the plugin streams it.
    pub(crate) fn complete(
        &self,
        target: &mut RequestTarget,
        headers: &mut Vec<(String, String)>,
        body: Option<&[u8]>,
    ) -> Result<Vec<u8>, HttpFailure> {
        let has_headers = headers.iter().any(|(name, _)| !name.eq_ignore_ascii_case("accept"));
        if has_headers || !target.query.is_empty() || body.is_none_or(|body| !body.is_empty()) {
            return Err(HttpFailure::denied(
                "the credentials define this login: the plugin may add no query, no body, and no header but Accept",
            ));
        }
        target.path = self.canonical_path();
        self.query.add_to(target)?;
        self.headers.add_to(headers)?;
        headers.extend(self.basic.iter().map(|basic| ("authorization".to_owned(), basic.authorization())));

        let (content_type, body) = match (&self.json, &self.form) {
            (Some(json), _) => ("application/json", json.clone()),
            (None, Some(form)) => ("application/x-www-form-urlencoded", form.encoded().join("&")),
            (None, None) => return Ok(Vec::new()),
        };
        if header(headers, "content-type").is_none() {
            headers.push(("content-type".to_owned(), content_type.to_owned()));
        }
        Ok(body.into_bytes())
    }

    /// Returns all values. The host cannot know which of them are harmless.
    pub(crate) fn secrets(&self) -> Vec<String> {
        let mut secrets: Vec<String> = self.headers.secrets().chain(self.query.secrets()).collect();
        secrets.extend(self.basic.iter().flat_map(BasicAuth::secrets));
        secrets.extend(self.form.iter().flat_map(SecretParameters::secrets));
        if let Some(json) = &self.json {
            collect_strings(serde_json::from_str(json).expect("the file was validated"), &mut secrets);
        }
        secrets
    }

    fn canonical_path(&self) -> String {
        canonical_path(&self.path).expect("the file was validated")
    }
}

fn collect_strings(value: Value, strings: &mut Vec<String>) {
    match value {
        Value::String(text) => strings.push(text),
        Value::Array(items) => items.into_iter().for_each(|item| collect_strings(item, strings)),
        Value::Object(fields) => fields.into_values().for_each(|field| collect_strings(field, strings)),
        Value::Null | Value::Bool(_) | Value::Number(_) => {}
    }
}
