//! The credentials file: secrets that the host adds to the requests of plugins, so that no plugin sees them.
//!
//! ```toml
//! [s3]
//! server = "https://s3.eu-central-1.amazonaws.com"
//! aws = { access_key_id = "...", secret_access_key = "...", region = "eu-central-1" }
//!
//! [alerts]
//! server = "https://alerts.example:8443"
//! bearer = "..."
//!
//! [gateway]
//! server = "https://storage.example"
//! headers = { X-Api-Key = "..." }
//! ```
//!
//! Credentials are sent only to their own server, whatever a grant says. The file is reloaded when it changes. If the
//! new content is invalid or empty, or the file is gone, that is reported, and the previous credentials stay in use.

use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io::Read as _;
use std::num::NonZeroU16;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kuorum_base::error_text::{ExpectedType, ParseFailure};
use kuorum_base::{files, warn};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{StatVfsMountFlags, fstatvfs};
use serde::Deserialize;

use crate::aws::{self, AwsConfig, ReportedLocation};
use crate::azure::AzureConfig;
use crate::base_url::BaseUrl;
use crate::error::ConfigError;
use crate::login::Login;
use crate::secret_fields::{SecretHeaders, SecretParameters};
use crate::{EnvLookup, MetadataOutage, proxy};

const FILE_BYTES_MAX: u64 = 1 << 20;
/// Bits of a file's mode that let its group or others change it.
const WRITABLE_BY_OTHERS: u32 = 0o022;
const READABLE_BY_ALL: u32 = 0o004;

/// Where the credentials for one server come from. Cheap to clone.
#[derive(Clone)]
pub(crate) enum CredentialSource {
    Entry {
        file: CredentialsFile,
        name: String,
    },
    /// They are for one URL, so all that use them share the location of its bucket.
    Environment {
        credential: Arc<Credential>,
        location: Arc<ReportedLocation>,
    },
}

/// A kind of server whose usual environment variables are known.
#[derive(Clone, Copy)]
pub enum Provider<'a> {
    Aws { region: &'a str },
    Azure { account: &'a str, container: &'a str },
    WebDav,
}

/// The credentials of this member. Cheap to clone.
#[derive(Clone)]
pub(crate) struct CredentialsFile(Arc<SharedFile>);

struct SharedFile {
    path: PathBuf,
    // A lock, since plugins are prepared on one thread and called on another. It is held while a small file is read.
    read: Mutex<LoadedFile>,
}

struct LoadedFile {
    version: FileVersion,
    /// Why the file as it is now can't be loaded.
    refusal: Option<String>,
    /// True if it has nothing but white space.
    is_blank: bool,
    entries: BTreeMap<String, Arc<Credential>>,
}

/// Identifies a version of the file by inode, size and ctime.
#[derive(PartialEq, Eq)]
struct FileVersion {
    device: u64,
    inode: u64,
    bytes: u64,
    changed_seconds: i64,
    changed_ns: i64,
}

/// One entry of the file. It has no `Debug`, so that no secret gets into a log.
#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct Credential {
    /// The only server that gets these credentials. An `http://` URL here allows plaintext.
    server: String,
    /// CAs to trust instead of the OS's, in PEM.
    #[serde(default)]
    pub(crate) ca_file: Option<PathBuf>,
    /// The timeout of one request.
    #[serde(default)]
    pub(crate) timeout_seconds: Option<NonZeroU16>,
    /// The URL of an HTTP proxy, or `none`. It overrides the environment.
    #[serde(default)]
    pub(crate) proxy: Option<String>,
    /// The rest of a webhook's URL, which is a secret: a path, a query, or both.
    #[serde(default)]
    pub(crate) secret_path: Option<String>,
    #[serde(default)]
    bearer: Option<String>,
    #[serde(default)]
    basic: Option<BasicAuth>,
    #[serde(default)]
    pub(crate) aws: Option<AwsConfig>,
    #[serde(default)]
    pub(crate) azure: Option<AzureConfig>,
    /// Headers for every request.
    #[serde(default)]
    pub(crate) headers: SecretHeaders,
    /// Query parameters for every request.
    #[serde(default)]
    pub(crate) query: SecretParameters,
    #[serde(default)]
    pub(crate) login: Option<Login>,
    /// For a URL of backups: the source that was found.
    #[serde(skip)]
    pub(crate) source_name: Option<String>,
    /// For a URL of backups: the variable that sets `ca_file`.
    #[serde(skip)]
    pub(crate) ca_setting: Option<&'static str>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table")]
pub(crate) struct BasicAuth {
    user: String,
    password: String,
}

impl BasicAuth {
    /// Returns the value of the header `Authorization`.
    pub(crate) fn authorization(&self) -> String {
        format!("Basic {}", self.encoded())
    }

    pub(crate) fn secrets(&self) -> [String; 2] {
        [self.encoded(), self.password.clone()]
    }

    fn encoded(&self) -> String {
        STANDARD.encode(format!("{}:{}", self.user, self.password))
    }
}

impl CredentialSource {
    pub(crate) fn get(&self) -> Result<Arc<Credential>, ConfigError> {
        match self {
            Self::Entry { file, name } => file.get(name),
            Self::Environment { credential, .. } => Ok(Arc::clone(credential)),
        }
    }
}

impl CredentialsFile {
    /// Reads the file. The error names it.
    pub(crate) fn open(path: &Path) -> Result<Self, ConfigError> {
        let read = read(path)?;
        Ok(Self(Arc::new(SharedFile { path: path.to_owned(), read: Mutex::new(read) })))
    }

    /// Returns an entry, after reloading the file if it has changed.
    pub(crate) fn get(&self, name: &str) -> Result<Arc<Credential>, ConfigError> {
        let entry = self.reload().entries.get(name).cloned();
        entry.ok_or_else(|| ConfigError::Invalid(format!("{} has no entry {name:?}", self.0.path.display())))
    }

    /// Reloads the file if it has changed. Returns why its present content is not in use, or else that of a token file
    /// which it names.
    pub(crate) fn refusal(&self) -> Option<String> {
        let loaded = self.reload();
        let (refusal, entries) = (loaded.refusal.clone(), loaded.entries.clone());
        drop(loaded);
        refusal.or_else(|| entries.values().find_map(|entry| entry.azure.as_ref()?.refusal()))
    }

    fn reload(&self) -> MutexGuard<'_, LoadedFile> {
        let SharedFile { path, read: loaded } = &*self.0;
        let mut loaded = loaded.lock();
        if fs::metadata(path).is_ok_and(|metadata| FileVersion::of(&metadata) == loaded.version) {
            loaded.refusal = None;
            return loaded;
        }

        match reread(path, &loaded) {
            Ok(read) => *loaded = read,
            Err(error) => {
                let error = error.to_string();
                if loaded.refusal.as_ref() != Some(&error) {
                    warn!("plugin credentials are not reloaded; the previous ones stay in use", error = error.as_str());
                }
                loaded.refusal = Some(error);
            }
        }
        loaded
    }
}

impl FileVersion {
    fn of(file: &Metadata) -> Self {
        Self {
            device: file.dev(),
            inode: file.ino(),
            bytes: file.len(),
            changed_seconds: file.ctime(),
            changed_ns: file.ctime_nsec(),
        }
    }
}

/// Reads and validates the file. The error names the file.
fn read(path: &Path) -> Result<LoadedFile, ConfigError> {
    read_entries(path).map_err(|error| error.within(subject(path)))
}

/// Reads a file that has changed. An empty one is being written, or is the output of a command that has failed.
fn reread(path: &Path, before: &LoadedFile) -> Result<LoadedFile, ConfigError> {
    let now = read(path)?;
    if now.is_blank && !before.entries.is_empty() {
        let empty = ConfigError::Invalid("the file is empty; to remove all entries, leave a comment in it".to_owned());
        return Err(empty.within(subject(path)));
    }
    Ok(now)
}

fn subject(path: &Path) -> String {
    format!("the credentials of plugins in {}", files::misplaced::secret_file_name(path))
}

fn read_entries(path: &Path) -> Result<LoadedFile, ConfigError> {
    let file = files::named::open(path).map_err(ConfigError::Io)?;
    let metadata = file.metadata().map_err(ConfigError::Io)?;
    // The mode of a Kubernetes Secret says little: it is 0644 by default, and only the pod has the read-only mount.
    let is_mounted_read_only = fstatvfs(&file).is_ok_and(|mount| mount.f_flag.contains(StatVfsMountFlags::RDONLY));
    let mode = if is_mounted_read_only { 0 } else { metadata.mode() };
    if mode & WRITABLE_BY_OTHERS != 0 {
        return Err(ConfigError::Invalid(
            "others can change the file; run chmod 600 on it, or mount it read-only".to_owned(),
        ));
    }
    if metadata.len() > FILE_BYTES_MAX {
        return Err(ConfigError::Invalid(format!("the file has more than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    let mut bytes = Vec::new();
    let text = file.take(FILE_BYTES_MAX).read_to_end(&mut bytes).and_then(|_| files::text::decode(&bytes));
    let text = text.map_err(ConfigError::Io)?;
    let entries: BTreeMap<String, Credential> =
        toml::from_str(&text).map_err(|error| ConfigError::Invalid(describe_toml_error(&text, &error)))?;
    for (name, entry) in &entries {
        entry.validate().map_err(|error| error.within(format!("[{name}]")))?;
    }
    if mode & READABLE_BY_ALL != 0 && entries.values().any(Credential::has_secret) {
        warn!("every user of this machine can read the credentials of plugins", path = path.display().to_string());
    }
    let entries = entries.into_iter().map(|(name, entry)| (name, Arc::new(entry))).collect();
    Ok(LoadedFile { version: FileVersion::of(&metadata), refusal: None, is_blank: text.trim().is_empty(), entries })
}

/// Describes a parse error. The parser's own message may quote a secret value, so that part is left out.
fn describe_toml_error(text: &str, error: &toml::de::Error) -> String {
    let span = error.span().unwrap_or_default();
    let (before, marked) = (text.get(..span.start).unwrap_or_default(), text.get(span).unwrap_or_default());
    let line = before.matches('\n').count() + 1;
    let message = error.message().lines().next().unwrap_or_default();
    let may_quote_value = marked.len() > 1 && message.contains(marked);

    match ParseFailure::classify(message) {
        ParseFailure::BadValue { expected: Some(expected) } => {
            let key =
                before.trim_end().strip_suffix('=').and_then(|key| key.trim_end().rsplit(['\n', ' ', '{', ',']).next());
            let expected = match ExpectedType::classify(expected) {
                ExpectedType::NonZeroU16 => "a whole number from 1 to 65535, without quotes",
                ExpectedType::String => "a string in quotes",
                ExpectedType::Other => expected,
            };
            format!("line {line}: {} must be {expected}", key.unwrap_or("the value"))
        }
        ParseFailure::BadField => format!("line {line}: {message}"),
        ParseFailure::Other if !may_quote_value => format!("line {line}: {message}"),
        ParseFailure::BadValue { expected: None } | ParseFailure::Other => format!("line {line} is not valid TOML"),
    }
}

/// Refuses a value with control characters, such as the newline that a template or `echo` leaves. The error omits the
/// value.
pub(crate) fn check_value(name: &str, value: &Option<String>) -> Result<(), ConfigError> {
    match value {
        Some(value) if value.contains(char::is_control) => {
            Err(ConfigError::Invalid(format!("{name} has a line break or a control character; remove it")))
        }
        _ => Ok(()),
    }
}

impl Credential {
    /// Returns the credentials that a provider's usual variables give, for one server.
    pub(crate) fn of_environment(
        server: &str,
        provider: Provider<'_>,
        outage: MetadataOutage,
        env: EnvLookup<'_>,
    ) -> Result<Self, ConfigError> {
        BaseUrl::parse(server)?;
        let mut credential = Self { server: server.to_owned(), ..Self::default() };
        match provider {
            Provider::Aws { region } => aws::discover(&mut credential, region, outage, env)?,
            Provider::Azure { account, container } => {
                let (azure, name) = AzureConfig::of_environment(account, container, env)?;
                credential.azure = Some(azure);
                credential.source_name = Some(name.to_owned());
            }
            Provider::WebDav => match (env("WEBDAV_USER"), env("WEBDAV_PASSWORD")) {
                (Some(user), Some(password)) => {
                    credential.basic = Some(BasicAuth { user, password });
                    credential.source_name = Some("WEBDAV_USER in the environment".to_owned());
                }
                (None, None) => {}
                _ => {
                    return Err(ConfigError::Invalid(
                        "only one of WEBDAV_USER and WEBDAV_PASSWORD is set: set both".to_owned(),
                    ));
                }
            },
        }
        Ok(credential)
    }

    fn validate(&self) -> Result<(), ConfigError> {
        BaseUrl::parse(&self.server)?;
        check_value("bearer", &self.bearer)?;
        if let Some(secret) = &self.secret_path {
            let is_valid = |path: &str| BaseUrl::parse("https://host").is_ok_and(|any| any.target(path).is_some());
            let is_query = secret.starts_with('?') && is_valid(&format!("/{secret}"));
            if !is_valid(secret) && !is_query {
                return Err(ConfigError::Invalid(
                    "secret_path must be the end of a URL: begin it with / or ?, and use no spaces or #".to_owned(),
                ));
            }
        }
        self.aws.iter().try_for_each(AwsConfig::validate)?;
        self.azure.iter().try_for_each(AzureConfig::validate)?;
        if let Some(url) = self.proxy.as_deref().filter(|url| *url != proxy::NONE) {
            proxy::parse("proxy", url)?;
        }
        if self.authentications() > 1 {
            return Err(ConfigError::Invalid(
                "the entry has more than one of bearer, basic, aws and azure: keep one".to_owned(),
            ));
        }

        let mut header_names = Vec::from_iter(self.sets_authorization().then_some("authorization"));
        self.headers.validate(&header_names)?;
        self.query.validate(&[])?;
        header_names.extend(self.headers.names());
        let parameter_names = Vec::from_iter(self.query.names());
        let login = self.login.iter().try_for_each(|login| login.validate(&header_names, &parameter_names));
        login.map_err(|error| error.within("login"))
    }

    /// Counts the kinds of authentication that the entry has.
    fn authentications(&self) -> usize {
        let kinds = [self.bearer.is_some(), self.basic.is_some(), self.aws.is_some(), self.azure.is_some()];
        kinds.iter().filter(|is_there| **is_there).count()
    }

    /// Returns whether the header `Authorization` belongs to the entry's authentication.
    pub(crate) fn sets_authorization(&self) -> bool {
        self.authentications() > 0
    }

    /// Returns the secrets that every request has, as they are sent. Those of AWS and Azure are not among them.
    pub(crate) fn secrets(&self) -> Vec<String> {
        let token = self.bearer.clone().or_else(|| self.basic.as_ref().map(BasicAuth::encoded));
        token.into_iter().chain(self.headers.secrets()).chain(self.query.secrets()).collect()
    }

    fn has_secret(&self) -> bool {
        let has_proxy_login = self.proxy.as_ref().is_some_and(|url| url.contains('@'));
        let has_aws_secret = self.aws.as_ref().is_some_and(AwsConfig::has_secret);
        let has_sas = self.azure.as_ref().is_some_and(AzureConfig::has_secret);
        let has_own_secret = self.secret_path.is_some() || self.login.is_some() || !self.secrets().is_empty();
        has_own_secret || has_proxy_login || has_aws_secret || has_sas
    }

    /// Checks that these credentials may be sent to a URL.
    pub(crate) fn check(&self, base_url: &BaseUrl) -> Result<(), ConfigError> {
        match BaseUrl::parse(&self.server)?.is_same_server(base_url) {
            true => Ok(()),
            false => Err(ConfigError::Invalid(format!(
                "its credentials are for {}, and not for {}",
                self.server,
                base_url.authority()
            ))),
        }
    }

    /// Returns the value of the header `Authorization`, for `bearer` and `basic`.
    pub(crate) fn authorization(&self) -> Option<String> {
        let bearer = self.bearer.as_ref().map(|token| format!("Bearer {token}"));
        bearer.or_else(|| self.basic.as_ref().map(BasicAuth::authorization))
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt as _, symlink};

    use super::*;

    fn write(path: &Path, text: &str, mode: u32) {
        fs::write(path, text).unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }

    #[test]
    fn a_sas_file_that_has_become_invalid_is_reported_until_it_is_corrected() {
        let dir = tempfile::tempdir().unwrap();
        let [path, token] = ["credentials.toml", "sas"].map(|name| dir.path().join(name));
        write(&path, &format!("[a]\nserver = 'https://a.example'\nazure.sas_file = {token:?}\n"), 0o600);
        let file = CredentialsFile::open(&path).unwrap();
        let entry = file.get("a").unwrap();
        entry.azure.as_ref().unwrap().login(&entry, &|_| None).unwrap();

        let refusal_of = |text: &str| {
            write(&token, text, 0o600);
            file.refusal()
        };
        assert_eq!(refusal_of("sv=1&sig=s3cret"), None);
        let refusal = refusal_of("sig=s3cret").unwrap();
        assert!(refusal.contains("sas is not a SAS token") && !refusal.contains("s3cret"), "{refusal}");
        assert_eq!(refusal_of("sv=1&sig=second"), None);
    }

    #[test]
    fn a_changed_file_is_reloaded_if_it_is_valid() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("credentials.toml");
        write(&path, "[a]\nserver = \"https://a\"\nbearer = \"one\"\n", 0o600);
        let credentials = CredentialsFile::open(&path).unwrap();
        let token = || credentials.get("a").unwrap().bearer.clone().unwrap();
        assert_eq!(token(), "one");
        write(&path, "[a]\nserver = \"https://a\"\nbearer = \"three\"\n", 0o640);
        assert_eq!(token(), "three");
        write(&path, "[a]\nserver = \"https://a\"\nbearer = \"fo", 0o600);
        assert_eq!(token(), "three");
        assert!(credentials.refusal().unwrap().contains("line 3"));
        write(&path, "\n", 0o600);
        assert_eq!(token(), "three");
        assert!(credentials.refusal().unwrap().contains("the file is empty"));
        fs::remove_file(&path).unwrap();
        assert_eq!(token(), "three");
        assert!(credentials.refusal().unwrap().contains("No such file"));
        write(&path, "[a]\nserver = \"https://a\"\nbearer = \"four\"\n", 0o600);
        assert_eq!((credentials.refusal(), token()), (None, "four".to_owned()));
        assert!(credentials.get("b").err().unwrap().to_string().ends_with("has no entry \"b\""));
        let base_url = |url: &str| BaseUrl::parse(url).unwrap();
        credentials.get("a").unwrap().check(&base_url("https://a/bucket")).unwrap();
        for other in ["http://a", "https://a:444", "https://b"] {
            assert!(credentials.get("a").unwrap().check(&base_url(other)).is_err(), "{other}");
        }
        write(&path, "# none\n", 0o600);
        assert!(credentials.refusal().is_none() && credentials.get("a").is_err());
    }

    /// The kubelet writes each version of a Secret into a new directory, and then swaps the link `..data`.
    #[test]
    fn a_kubernetes_secret_is_read_and_followed_however_it_was_saved() {
        let dir = tempfile::tempdir().unwrap();
        let publish = |version: &str, bytes: &[u8]| {
            let file = dir.path().join(version).join("credentials.toml");
            fs::create_dir(dir.path().join(version)).unwrap();
            write(&file, "", 0o644);
            fs::write(&file, bytes).unwrap();
            symlink(version, dir.path().join("..new")).unwrap();
            fs::rename(dir.path().join("..new"), dir.path().join("..data")).unwrap();
        };
        let text = |token: &str| format!("\u{feff}[a]\r\nserver = \"https://a\"\r\nbearer = \"{token}\"\r\n");
        publish("..1", text("one").as_bytes());
        let path = dir.path().join("credentials.toml");
        symlink("..data/credentials.toml", &path).unwrap();
        let credentials = CredentialsFile::open(&path).unwrap();
        assert_eq!(credentials.get("a").unwrap().authorization().unwrap(), "Bearer one");
        publish("..2", &text("two").encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>());
        assert_eq!(credentials.get("a").unwrap().authorization().unwrap(), "Bearer two");
    }

    #[test]
    fn errors_reveal_no_secret() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("credentials.toml");
        for (text, mode, part) in [
            ("", 0o664, "others can change the file"),
            ("", 0o602, "others can change the file"),
            ("bearer = \"s3cret\"\n", 0o600, "line 1: bearer must be a table"),
            ("[a]\nserver = \"https://a\"\nbearer = s3cret\n", 0o600, "line 3: "),
            (
                "[a]\nserver = \"https://a\"\ntimeout_seconds = \"30\"\n",
                0o600,
                "line 3: timeout_seconds must be a whole number",
            ),
            ("[a]\nserver = \"https://a\"\nproxy = \"socks5://a:s3cret@b\"\n", 0o600, "SOCKS is not supported"),
            ("[a]\nserver = \"https://a\"\naws = { secret = \"s3cret\" }\n", 0o600, "line 3: unknown field `secret`"),
            ("[a]\nserver = \"https://a\"\naws = { region = \"r\" }\n", 0o600, "aws needs access_key_id and"),
            ("[a]\nserver = \"https://a\"\naws = { from = \"imds\" }\n", 0o600, "or \"instance-role\""),
            (
                "[a]\nserver = \"https://a\"\naws = { from = \"container\", secret_access_key = \"s3cret\" }\n",
                0o600,
                "aws.secret_access_key has no effect with from = \"container\"",
            ),
            ("[a]\nserver = \"https://a\"\nbearer = \"s3cret\\n\"\n", 0o600, "bearer has a line break"),
            (
                "[a]\nserver = \"https://a\"\naws = { region = \"r\", access_key_id = \"\", secret_access_key = \
                 \"s3cret\" }\n",
                0o600,
                "aws needs access_key_id and",
            ),
            ("[a]\nserver = \"https://a/b?sv=1&sig=s3cret\"\n", 0o600, "[a]: the URL must not contain a query"),
            ("[a]\nserver = \"https://a\"\nazure = \"sv=1&sig=s3cret\"\n", 0o600, "line 3: azure must be a table"),
            ("[a]\nserver = \"https://a\"\nazure.sas = sv=1&sig=s3cret\n", 0o600, "line 3"),
            ("[a]\nserver = \"https://a\"\nazure.sas = \"sig=s3cret\"\n", 0o600, "[a]: azure.sas is not a SAS token"),
            ("[a]\nbearer = \"s3cret\"\n", 0o600, "missing field `server`"),
            (
                "[a]\nserver = \"https://a\"\nbearer = [\"s3cret\"]\n",
                0o600,
                "line 3: bearer must be a string in quotes",
            ),
            ("[a]\nserver = \"https://a\"\ntoken = \"s3cret\"\n", 0o600, "line 3: unknown field `token`"),
            ("[a]\nserver = \"https://me:s3cret@a\"\n", 0o600, "[a]: the URL must not contain a user"),
            (
                "[a]\nserver = \"https://a\"\nbearer = \"s3cret\"\nbasic = { user = \"\", password = \"s3cret\" }\n",
                0o600,
                "more than one",
            ),
        ] {
            write(&path, text, mode);
            let error = CredentialsFile::open(&path).err().unwrap().to_string();
            assert!(error.contains(part) && !error.contains("s3cret") && !error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn a_wrong_header_parameter_or_login_is_refused_without_its_secret() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("credentials.toml");
        let login = |fields: &str| format!("login = {{ method = 'POST', path = '/in', {fields} }}");
        for (fields, part) in [
            ("headers = 'X-Key: s3cret'".to_owned(), "line 3: headers must be a"),
            ("headers = { X-Key = s3cret }".to_owned(), "line 3"),
            ("headers = { X-Key = ['s3cret'] }".to_owned(), "line 3: X-Key must be a string in quotes"),
            ("headers = { 'X-Key: s3cret' = 'a' }".to_owned(), "[a]: a header name is not valid"),
            ("headers = { Host = 's3cret' }".to_owned(), "the header Host is reserved"),
            ("headers = { content-length = 's3cret' }".to_owned(), "the header content-length is reserved"),
            (r#"headers = { X-Key = "s3cret\r\nHost: b" }"#.to_owned(), "X-Key is empty, or has a line break"),
            ("headers = { X-Key = 's3cret', x-key = 's3cret' }".to_owned(), "sets the header x-key twice"),
            ("bearer = 's3cret'\nheaders.Authorization = 's3cret'".to_owned(), "the header Authorization twice"),
            ("query = { 'key=s3cret' = '' }".to_owned(), "a parameter name is not valid"),
            (r#"query = { key = "s3cret\n" }"#.to_owned(), "the parameter key has a line break"),
            ("login = { path = '/in', json = 's3cret' }".to_owned(), "missing field `method`"),
            ("login = { method = 'get', path = '/in' }".to_owned(), "[a]: login: method must be one of GET"),
            ("login = { method = 'GET', path = '/in?key=s3cret' }".to_owned(), "without a server or a query"),
            ("login = { method = 'GET', path = 'https://a/in' }".to_owned(), "without a server or a query"),
            (login(r#"json = '{"key": s3cret}'"#), "login: json is not valid: expected value at line 1 column 9"),
            (login("json = { key = 's3cret' }"), "json must be a string in quotes"),
            (login("json = '{}', form = { key = 's3cret' }"), "json and form are both the body"),
            (login("body = 's3cret'"), "unknown field `body`"),
            (login("query.key = 's3cret'") + "\nquery.key = 's3cret'", "sets the parameter key twice"),
            (login("basic = { user = 'a', password = 's3cret' }") + "\nbearer = 'a'", "which the entry sets too"),
        ] {
            write(&path, &format!("[a]\nserver = 'https://a'\n{fields}\n"), 0o600);
            let error = CredentialsFile::open(&path).err().unwrap().to_string();
            assert!(error.contains(part) && !error.contains("s3cret"), "{fields}: {error}");
        }
    }
}
