//! Recognizes a secret that was given where a file name belongs, and keeps it out of errors and log lines.
//!
//! Keys and credentials have known forms. Whoever takes a file name from a flag or a variable replaces such a value
//! with [`PLACEHOLDER`] at once, so no later message can repeat it. Opening that name then fails as for any missing
//! file. A token or an HMAC key has no known form, so its reader names the file through [`secret_file_name`].
//!
//! The name of an existing file is never taken for a secret.

use std::path::Path;

/// Stands for the value in every message, and says what is wrong with it.
pub const PLACEHOLDER: &str = "<hidden, as it may be a secret: a file name is expected here>";

/// A shorter value holds no key. A raw Ed25519 key has 44 characters in Base64.
const KEY_CHARS_MIN: usize = 40;
/// Sixteen random bytes, the least that serves as a key, in Base64 and in hexadecimal.
const BASE64_KEY_CHARS_MIN: usize = 24;
const HEX_KEY_CHARS_MIN: usize = 32;
/// The starts of keys and tokens that are written as one line.
const KEY_STARTS: [&str; 13] = [
    // The key of one encrypted backup.
    "file-key ",
    // A JWT, or other JSON in Base64.
    "eyJ",
    // PEM and age identities in Base64, as a Kubernetes Secret holds them.
    "LS0tLS1CRUdJT",
    "QUdFLVNFQ1JFVC1LRVkt",
    "IyBjcmVhdGVkOi",
    // The body of a PEM private key: RSA, Ed25519, and the NIST curves.
    "MII",
    "MC4CAQ",
    "MHcCAQ",
    "MIGHAgE",
    "MIGkAgE",
    "MIG2AgE",
    "MIHcAgE",
    "MIHuAgE",
];
/// Texts that only the content of a file has: PEM, JSON and TOML.
const CONTENT_MARKS: [&str; 4] = ["-----BEGIN ", "\":", " = \"", " = '"];
const AGE_KEY_START: &str = "AGE-SECRET-KEY-";
/// The longest extension that marks a file name, as in `.token`.
const EXTENSION_CHARS_MAX: usize = 5;

/// Whether a value is a key or the content of a file, rather than a file name.
pub fn is_content(path: impl AsRef<Path>) -> bool {
    let path = path.as_ref();
    (has_form_of_content(path.to_string_lossy().trim()) || is_hexadecimal(path)) && !path.exists()
}

/// Whether a value is a random key in hexadecimal, or a hash. Only the latter may name a file that is to be written.
pub fn is_hexadecimal(path: &Path) -> bool {
    let bytes = path.as_os_str().as_encoded_bytes().trim_ascii();
    bytes.len() >= HEX_KEY_CHARS_MIN && bytes.iter().all(u8::is_ascii_hexdigit)
}

/// Returns the path, or [`PLACEHOLDER`] if it [is content](is_content).
pub fn concealed(path: &Path) -> &Path {
    if is_content(path) { Path::new(PLACEHOLDER) } else { path }
}

/// Names a file whose secret may have any form, for a message. Returns [`PLACEHOLDER`] unless the value is evidently a
/// file name: the file or one of its directories exists, or the name has an extension.
pub fn secret_file_name(path: &Path) -> String {
    // The root directory proves nothing, since Base64 may begin with a slash.
    let has_existing_part = path.ancestors().any(|part| part.parent().is_some() && part.exists());
    let extension = path.extension().unwrap_or_default().as_encoded_bytes();
    let has_extension =
        (1..=EXTENSION_CHARS_MAX).contains(&extension.len()) && extension.iter().all(u8::is_ascii_lowercase);
    if has_existing_part || has_extension { concealed(path).display().to_string() } else { PLACEHOLDER.to_owned() }
}

fn has_form_of_content(text: &str) -> bool {
    // Some flags take a file or a URL. `url_secrets` hides the secrets of a URL.
    let is_url = text.split_once("://").is_some_and(|(scheme, _)| scheme.chars().all(|c| c.is_ascii_alphanumeric()));
    if is_url {
        return false;
    }
    let has_lines_of_settings = text.contains('\n') && (text.contains('=') || text.contains(": "));
    let is_key = text.len() >= KEY_CHARS_MIN && KEY_STARTS.iter().any(|start| text.starts_with(start));
    let has_mark = CONTENT_MARKS.iter().any(|mark| text.contains(mark));
    has_lines_of_settings || is_key || is_padded_base64(text) || has_age_key(text) || has_mark
}

/// Without its padding, Base64 can't be told from a path.
fn is_padded_base64(text: &str) -> bool {
    let digits = text.trim_end_matches('=');
    let has_only_digits = digits.chars().all(|c| c.is_ascii_alphanumeric() || "+/-_".contains(c));
    text.len() >= BASE64_KEY_CHARS_MIN && text.len().is_multiple_of(4) && digits.len() < text.len() && has_only_digits
}

/// A file may be named `age-secret-key-1.txt`, so the start of a key is not enough.
fn has_age_key(text: &str) -> bool {
    let text = text.to_ascii_uppercase();
    let mut rests = text.split(AGE_KEY_START).skip(1);
    rests.any(|rest| rest.trim_start_matches("PQ-").chars().take_while(char::is_ascii_alphanumeric).count() >= 16)
}

#[cfg(test)]
mod tests {
    use super::*;

    const AGE_KEY: &str = "AGE-SECRET-KEY-1ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYGSUZRZYL";

    #[test]
    fn keys_and_the_content_of_files_are_concealed() {
        for text in [
            AGE_KEY,
            &AGE_KEY.to_lowercase(),
            &format!("# created: today\n{AGE_KEY}\n"),
            "-----BEGIN EC PRIVATE KEY-----\\nMHcCAQ",
            "MC4CAQAwBQYDK2VwBCIEIAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA",
            "LS0tLS1CRUdJTiBQUklWQVRFIEtFWS0tLS0tCk1DNENBUUF3",
            "eyJhbGciOiJub25lIn0.eyJzdWIiOiJzb21lYm9keSJ9.c2lnbmVk",
            "[store]\nserver = \"https://store\"\nbearer = \"hunter2\"",
            "[default]\naws_secret_access_key=hunter2",
            "name: a\ndiscovery-password: hunter2",
            r#"{"password": "hunter2"}"#,
            "3f9a0c5e7b1d4826a3f9a0c5e7b1d482",
            "/k3Jq/8Zx+0aB7cD9eF1gH3iJ5kL7mN9oP1qR3sT5uw=",
        ] {
            assert_eq!(concealed(Path::new(text)), Path::new(PLACEHOLDER), "{text}");
        }
    }

    #[test]
    fn file_names_and_urls_stay() {
        let dir = tempfile::tempdir().unwrap();
        let existing = dir.path().join(AGE_KEY);
        std::fs::write(&existing, "").unwrap();
        let url = r#"plugin://a.wasm?config={"a":1}"#;
        for text in [
            "",
            "key",
            "/run/secrets/etcd/serverkey0",
            "age-secret-key-1.txt",
            "MII.pem",
            "two\nlines",
            url,
            existing.to_str().unwrap(),
        ] {
            assert!(!is_content(text), "{text}");
        }
    }

    #[test]
    fn a_file_with_a_secret_of_any_form_is_named_only_if_the_name_is_evident() {
        for name in ["/dev/missing/token", "./token", "jwt.key", "/missing/jwt.pem"] {
            assert_eq!(secret_file_name(Path::new(name)), name);
        }
        for secret in ["hunter2", "/k3Jq/8Zx+w==", "user:pass.W0rd", AGE_KEY] {
            assert_eq!(secret_file_name(Path::new(secret)), PLACEHOLDER);
        }
    }
}
