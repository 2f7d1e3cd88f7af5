//! The place of backups, as `--backup-to`, `--restore-from` and the commands name it: a directory or a URL.
//!
//! ```text
//! /mnt/backups   file:///mnt/backups
//! s3://BUCKET/PREFIX
//! azure://ACCOUNT/CONTAINER/PREFIX
//! webdav://HOST/PATH   webdav+http://HOST/PATH
//! plugin://COMPONENT
//! ```
//!
//! A URL appears in logs and in `status`, so one with a secret is refused. No error repeats a part that may be one.

use std::collections::BTreeMap;
use std::fmt;
use std::path::{Path, PathBuf};

use http::Uri;
use kuorum_base::url_secrets::{has_secret, has_user};
use percent_encoding::percent_decode_str;

const FORMS: &str = "write s3://BUCKET/PREFIX, azure://ACCOUNT/CONTAINER/PREFIX, webdav://HOST/PATH, \
                     plugin://COMPONENT, or the path of a directory";
const HAS_SECRET: &str = "the URL has a user or a secret, which logs and `kuorum status` would show: leave it out, and \
                          put the credentials into the environment";
/// Only the built-in targets get credentials from the environment.
const PLUGIN_HAS_SECRET: &str = "the URL has a user or a secret, which logs and `kuorum status` would show: move it \
                                 to an entry of the credentials file, and add credentials.SERVER=ENTRY to the URL; \
                                 name that file by --plugin-credentials on a member, or by --credentials-file in a \
                                 command";

/// The parameters of each built-in target. All but `credentials`, `endpoint` and `region` configure the plugin.
const S3_PARAMETERS: &[&str] = &[
    "endpoint",
    "region",
    "credentials",
    "virtual_host",
    "checksums",
    "part_mib",
    "abort_unfinished_hours",
    "encryption.mode",
    "encryption.kms_key_id",
    "lock.mode",
    "lock.days",
];
const AZURE_PARAMETERS: &[&str] = &["endpoint", "credentials", "block_mib"];
const WEBDAV_PARAMETERS: &[&str] = &["credentials"];

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Place {
    Directory(PathBuf),
    Url(BackupUrl),
}

/// A place behind a backup-target plugin. It prints as it was written.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct BackupUrl {
    text: String,
    pub service: Service,
    /// The decoded query.
    pub parameters: BTreeMap<String, String>,
}

/// A prefix is empty, or ends with a slash.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Service {
    S3 { bucket: String, prefix: String },
    Azure { account: String, container: String, prefix: String },
    WebDav { collection_url: String },
    Plugin { component: PathBuf },
}

impl Place {
    /// Parses a backup URL. A text without `SCHEME://` is a path. The error is a message for the user.
    pub fn parse(source: &Path) -> Result<Self, String> {
        let Some((scheme, rest)) = split_scheme(source) else { return Ok(Self::Directory(source.to_owned())) };
        let text = source.to_string_lossy().into_owned();
        let (location, query) = rest.split_once('?').unwrap_or((rest, ""));
        let scheme = scheme.to_ascii_lowercase();
        let has_path_only = matches!(scheme.as_str(), "file" | "plugin");
        // A secret key may contain a slash, so the `@` may come after one.
        let has_user = !has_path_only && has_user(location);
        if has_user || has_secret(query) {
            return Err(if scheme == "plugin" { PLUGIN_HAS_SECRET } else { HAS_SECRET }.to_owned());
        }
        if rest.contains(|character: char| character == '#' || character.is_control()) {
            return Err("the URL has a # or a control character: remove it, or percent-encode it".to_owned());
        }
        let parameters = parameters(query)?;
        let (service, known) = match scheme.as_str() {
            "file" if location.starts_with('/') && query.is_empty() => {
                return Ok(Self::Directory(decode(location)?.into()));
            }
            "file" => return Err("a file:// URL needs an absolute path and no query: write file:///PATH".to_owned()),
            "s3" => (s3(location)?, Some(S3_PARAMETERS)),
            "azure" => (azure(location)?, Some(AZURE_PARAMETERS)),
            "webdav" => (webdav("https", location)?, Some(WEBDAV_PARAMETERS)),
            "webdav+http" => (webdav("http", location)?, Some(WEBDAV_PARAMETERS)),
            "plugin" if !location.is_empty() => (Service::Plugin { component: decode(location)?.into() }, None),
            _ => return Err(format!("{scheme}:// is not a supported backup URL: {FORMS}")),
        };
        if let Some(known) = known
            && let Some(name) = parameters.keys().find(|name| !known.contains(&name.as_str()))
        {
            return Err(format!("{scheme}:// has no parameter {name:?}; it takes {}", known.join(", ")));
        }
        Ok(Self::Url(BackupUrl { text, service, parameters }))
    }

    /// Parses a place to write to. A mistyped URL must not pass for a relative path there.
    pub(super) fn parse_destination(text: &str) -> Result<Self, String> {
        match Self::parse(Path::new(text))? {
            Self::Directory(_) if split_scheme(Path::new(text)).is_none() && looks_like_url(text) => {
                Err(format!("this is neither a URL nor a plain path: {FORMS}"))
            }
            place => Ok(place),
        }
    }

    /// The path of a directory, or the text of a URL.
    pub fn into_path(self) -> PathBuf {
        match self {
            Self::Directory(path) => path,
            Self::Url(url) => url.text.into(),
        }
    }
}

impl fmt::Display for BackupUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

fn split_scheme(source: &Path) -> Option<(&str, &str)> {
    let (scheme, rest) = source.to_str()?.split_once("://")?;
    let is_scheme = scheme.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-'));
    (is_scheme && !scheme.is_empty()).then_some((scheme, rest))
}

fn looks_like_url(path: &str) -> bool {
    path.split('/').next().is_some_and(|first| first.contains(':')) || path.contains("://")
}

fn parameters(query: &str) -> Result<BTreeMap<String, String>, String> {
    let mut parameters = BTreeMap::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let pair = pair.split_once('=').filter(|(name, value)| !name.is_empty() && !value.is_empty());
        let (name, value) = pair.ok_or("each parameter of the URL needs a name and a value: write NAME=VALUE")?;
        if parameters.insert(decode(name)?, decode(value)?).is_some() {
            return Err(format!("the URL has the parameter {name:?} twice: leave one out"));
        }
    }
    Ok(parameters)
}

fn decode(text: &str) -> Result<String, String> {
    let decoded = percent_decode_str(text).decode_utf8();
    decoded.map(String::from).map_err(|_| "the URL has a percent-encoding that is not UTF-8".to_owned())
}

fn s3(location: &str) -> Result<Service, String> {
    let (bucket, prefix) = location.split_once('/').unwrap_or((location, ""));
    if bucket.is_empty() || !bucket.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte)) {
        return Err(
            "s3:// must be followed by the name of a bucket: write s3://BUCKET/PREFIX, and for a server other than \
             AWS add ?endpoint=https://HOST"
                .to_owned(),
        );
    }
    Ok(Service::S3 { bucket: bucket.to_owned(), prefix: prefix_of(prefix)? })
}

fn azure(location: &str) -> Result<Service, String> {
    let is_name =
        |name: &&str| !name.is_empty() && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-');
    let mut parts = location.splitn(3, '/');
    let (Some(account), Some(container)) = (parts.next().filter(is_name), parts.next().filter(is_name)) else {
        return Err("azure:// must be followed by the names of an account and a container: write \
                    azure://ACCOUNT/CONTAINER/PREFIX"
            .to_owned());
    };
    let prefix = prefix_of(parts.next().unwrap_or_default())?;
    Ok(Service::Azure { account: account.to_owned(), container: container.to_owned(), prefix })
}

fn webdav(scheme: &str, location: &str) -> Result<Service, String> {
    let collection_url = format!("{scheme}://{}", location.trim_end_matches('/'));
    match collection_url.parse::<Uri>() {
        Ok(uri) if uri.host().is_some_and(|host| !host.is_empty()) => Ok(Service::WebDav { collection_url }),
        Ok(_) | Err(_) => Err("the host or the path of the URL is not valid: write webdav://HOST/PATH".to_owned()),
    }
}

/// The characters are those that the built-in plugins accept.
fn prefix_of(path: &str) -> Result<String, String> {
    let path = path.trim_end_matches('/');
    if path.is_empty() {
        return Ok(String::new());
    }
    let is_plain = path.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./".contains(&byte));
    if !is_plain || path.contains("..") || path.split('/').any(|folder| folder.is_empty() || folder == ".") {
        return Err("the prefix may have only letters, digits, -, _ and ., with one / between folders".to_owned());
    }
    Ok(format!("{path}/"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(text: &str) -> Service {
        match Place::parse_destination(text) {
            Ok(Place::Url(url)) if url.to_string() == text => url.service,
            other => panic!("{text}: {other:?}"),
        }
    }

    #[test]
    fn a_url_names_its_service_with_or_without_a_last_slash() {
        let s3 = |prefix: &str| Service::S3 { bucket: "my.bucket".into(), prefix: prefix.into() };
        assert_eq!(["s3://my.bucket", "S3://my.bucket/"].map(service), [s3(""), s3("")]);
        assert_eq!(["s3://my.bucket/a/b", "s3://my.bucket/a/b/?region=x"].map(service), [s3("a/b/"), s3("a/b/")]);
        assert_eq!(service("s3://my.bucket?encryption.kms_key_id=alias/a&endpoint=http://[::1]:9"), s3(""));
        let azure = Service::Azure { account: "a".into(), container: "b".into(), prefix: "c/".into() };
        assert_eq!(service("azure://a/b/c"), azure);
        let dav = |url: &str| Service::WebDav { collection_url: url.into() };
        assert_eq!(service("webdav://dav:8443/me@example/"), dav("https://dav:8443/me@example"));
        assert_eq!(service("webdav+http://dav/a"), dav("http://dav/a"));
        assert_eq!(service("plugin:///a%20b.wasm?any=1"), Service::Plugin { component: "/a b.wasm".into() });
    }

    #[test]
    fn a_directory_is_a_path_or_a_file_url() {
        for (text, path) in [("backups", "backups"), ("/a:b", "/a:b"), ("file:///a%20b", "/a b"), ("./s3:a", "./s3:a")]
        {
            assert_eq!(Place::parse_destination(text), Ok(Place::Directory(path.into())));
        }
        assert_eq!(Place::parse(Path::new("12:00.db")), Ok(Place::Directory("12:00.db".into())));
    }

    #[test]
    fn a_secret_is_refused_and_not_repeated() {
        for text in [
            "s3://AKIA:hunter2@bucket/a",
            "s3://AKIA:hun/ter2@bucket/a",
            "s3://bucket?secret_access_key=hunter2",
            "s3://bucket?X-Amz-Signature=hunter2",
            "s3://bucket?endpoint=https://me:hunter2@host",
            "s3://bucket?endpoint=me:hunter2@host",
            "s3://bucket?endpoint=https:/me:hunter2@host",
            "s3://bucket?endpoint=https%3A%2F%2Fme%3Ahunter2%40host",
            "azure://a/b?sv=2022&sig=hunter2",
            "azure://a/b?endpoint=https://host?sig=hunter2",
            "webdav://me:hunter2@host/a",
            "https://host/a?sig=hunter2",
        ] {
            assert_eq!(Place::parse_destination(text), Err(HAS_SECRET.to_owned()), "{text}");
        }
        assert_eq!(Place::parse_destination("plugin://a.wasm?api-key=hunter2"), Err(PLUGIN_HAS_SECRET.to_owned()));
    }

    #[test]
    fn a_slip_is_refused_with_the_right_form() {
        for (text, words) in [
            ("s3:/bucket", "s3://BUCKET/PREFIX"),
            (" s3://bucket", "s3://BUCKET/PREFIX"),
            ("builtin:backup-s3", "s3://BUCKET/PREFIX"),
            ("gs://bucket", "gs:// is not a supported backup URL"),
            ("s3://", "name of a bucket"),
            ("s3://127.0.0.1:9000/bucket", "?endpoint="),
            ("s3://bucket/a//b", "one / between"),
            ("s3://bucket/a\r", "control character"),
            ("s3://bucket?endpont=a", "no parameter \"endpont\""),
            ("s3://bucket?region=a&region=b", "twice"),
            ("s3://bucket?region", "NAME=VALUE"),
            ("azure://container", "an account and a container"),
            ("webdav:///a", "webdav://HOST/PATH"),
            ("file://backups", "file:///PATH"),
        ] {
            let refusal = Place::parse_destination(text).unwrap_err();
            assert!(refusal.contains(words), "{text}: {refusal}");
        }
    }
}
