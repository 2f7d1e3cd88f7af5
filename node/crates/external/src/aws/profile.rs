//! The profiles in `~/.aws/config` and `~/.aws/credentials`. reqsign parses and merges them.
//!
//! The files are read here, since reqsign would take an unreadable one for an empty one.

use std::fmt;
use std::path::{Path, PathBuf};

use kuorum_base::files;
use kuorum_base::files::misplaced::concealed;
use reqsign_aws_v4::{Credential as AccessKey, SharedConfig};
use reqsign_core::{Context, FileRead};

use super::hosts::{DUALSTACK_VARIABLE, FIPS_VARIABLE};
use super::sources::{METADATA_ENDPOINT, METADATA_MODE};
use crate::credentials::check_value;
use crate::error::ConfigError;
use crate::{EnvLookup, issuer};

pub(super) const CONFIG_VARIABLE: &str = "AWS_CONFIG_FILE";
pub(super) const CREDENTIALS_VARIABLE: &str = "AWS_SHARED_CREDENTIALS_FILE";
const KEY_SETTINGS: [&str; 3] = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"];
const ROLE_SETTINGS: [&str; 4] = ["role_arn", "source_profile", "credential_source", "web_identity_token_file"];
/// These need a person or another program, and a member runs unattended.
const UNSUPPORTED_SETTINGS: [&str; 5] =
    ["credential_process", "sso_session", "sso_start_url", "sso_account_id", "login_session"];
/// The settings that stand in for a variable that is not set.
const DEFAULTS: [(&str, &str); 7] = [
    ("AWS_DEFAULT_REGION", "region"),
    ("AWS_ENDPOINT_URL", "endpoint_url"),
    ("AWS_CA_BUNDLE", "ca_bundle"),
    (FIPS_VARIABLE, "use_fips_endpoint"),
    (DUALSTACK_VARIABLE, "use_dualstack_endpoint"),
    (METADATA_ENDPOINT, "ec2_metadata_service_endpoint"),
    (METADATA_MODE, "ec2_metadata_service_endpoint_mode"),
];

#[derive(Clone)]
pub(super) struct ProfileFiles {
    config: PathBuf,
    credentials: PathBuf,
}

/// The settings under one name in both files. A missing profile has none.
pub(super) struct Profile {
    pub(super) files: ProfileFiles,
    settings: reqsign_aws_v4::Profile,
}

/// The content of both files, as reqsign reads them.
struct Texts {
    config: String,
    credentials: String,
}

/// Returns the profile that the environment names.
pub(super) fn named(env: EnvLookup<'_>) -> Option<String> {
    env("AWS_PROFILE").or_else(|| env("AWS_DEFAULT_PROFILE"))
}

impl ProfileFiles {
    fn of(env: EnvLookup<'_>) -> Self {
        let home = env("HOME").map(PathBuf::from).or_else(std::env::home_dir).unwrap_or_else(|| "/".into());
        let path = |variable: &str, usual: &str| {
            let path = env(variable).unwrap_or_else(|| usual.to_owned());
            path.strip_prefix("~/").map_or_else(|| concealed(Path::new(&path)).to_owned(), |rest| home.join(rest))
        };
        Self {
            config: path(CONFIG_VARIABLE, "~/.aws/config"),
            credentials: path(CREDENTIALS_VARIABLE, "~/.aws/credentials"),
        }
    }

    /// Returns the variables that name a file which does not exist, or can't be reached.
    pub(super) fn dangling_variables(&self, env: EnvLookup<'_>) -> Vec<&'static str> {
        let files = [(CONFIG_VARIABLE, &self.config), (CREDENTIALS_VARIABLE, &self.credentials)].into_iter();
        files
            .filter(|(variable, path)| env(variable).is_some() && !path.exists())
            .map(|(variable, _)| variable)
            .collect()
    }

    /// Loads a profile from both files. The error names the file, and quotes none of it.
    pub(super) fn load(&self, name: &str) -> Result<Profile, ConfigError> {
        let config = read(&self.config)?;
        let credentials = read(&self.credentials)?;

        // reqsign does not say which file is invalid, so the first is also parsed alone.
        let alone = Texts { config: config.clone(), credentials: String::new() };
        alone.parse(name).map_err(|error| in_file(&self.config, ConfigError::Invalid(error.to_string())))?;
        let settings = Texts { config, credentials }
            .parse(name)
            .map_err(|error| in_file(&self.credentials, ConfigError::Invalid(error.to_string())))?;
        Ok(Profile { files: self.clone(), settings })
    }
}

impl Profile {
    /// Loads the profile with this name, or the one that the environment names, or the default one.
    pub(super) fn select(name: Option<String>, env: EnvLookup<'_>) -> Result<Self, ConfigError> {
        ProfileFiles::of(env).load(name.or_else(|| named(env)).as_deref().unwrap_or("default"))
    }

    /// Returns a profile without settings. Reads no file.
    pub(super) fn empty(env: EnvLookup<'_>) -> Self {
        let texts = Texts { config: String::new(), credentials: String::new() };
        Self { files: ProfileFiles::of(env), settings: texts.parse("default").expect("empty files are valid") }
    }

    pub(super) fn name(&self) -> &str {
        self.settings.name()
    }

    /// Returns a setting. An empty one counts as missing. Quotes around a value are dropped.
    pub(super) fn get(&self, setting: &str) -> Option<String> {
        let value = self.settings.get(setting)?;
        let value = unquoted(value).unwrap_or(value);
        (!value.is_empty()).then(|| value.to_owned())
    }

    /// Returns the setting that stands in for a variable.
    pub(super) fn default_of(&self, variable: &str) -> Option<String> {
        let (_, setting) = DEFAULTS.iter().find(|(known, _)| *known == variable)?;
        self.get(setting)
    }

    /// Returns whether the profile says anything about an identity, even if that is incomplete or not supported.
    pub(super) fn has_identity(&self) -> bool {
        let mut settings = KEY_SETTINGS.iter().chain(&ROLE_SETTINGS).chain(&UNSUPPORTED_SETTINGS);
        settings.any(|setting| self.settings.get(setting).is_some())
    }

    /// Returns whether the profile has any setting that Kuorum knows. A missing profile has none.
    pub(super) fn has_settings(&self) -> bool {
        let has_default = DEFAULTS.iter().any(|(_, setting)| self.get(setting).is_some());
        has_default || self.has_identity() || self.has_service_endpoints()
    }

    pub(super) fn require_settings(&self) -> Result<(), ConfigError> {
        if self.has_settings() {
            return Ok(());
        }
        Err(ConfigError::Invalid(format!("{self} is missing, or has no setting that Kuorum reads: check its name")))
    }

    fn has_service_endpoints(&self) -> bool {
        self.get("services").is_some() || self.get("s3").is_some_and(|s3| s3.contains("endpoint_url"))
    }

    pub(super) fn refuse_service_endpoints(&self) -> Result<(), ConfigError> {
        if !self.has_service_endpoints() {
            return Ok(());
        }
        Err(ConfigError::Invalid(format!(
            "{self} sets endpoints for single services, which Kuorum does not read: add ?endpoint=URL"
        )))
    }

    pub(super) fn key(&self) -> Result<Option<AccessKey>, ConfigError> {
        for setting in KEY_SETTINGS {
            check_value(setting, &self.get(setting)).map_err(|error| error.within(self.to_string()))?;
        }
        match KEY_SETTINGS.map(|setting| self.get(setting)) {
            [Some(access_key_id), Some(secret_access_key), session_token] => {
                Ok(Some(AccessKey { access_key_id, secret_access_key, session_token, expires_in: None }))
            }
            [None, None, _] => Ok(None),
            _ => Err(ConfigError::Invalid(format!(
                "{self} has only one of aws_access_key_id and aws_secret_access_key: set both"
            ))),
        }
    }

    pub(super) fn require_key(&self) -> Result<(), ConfigError> {
        if self.key()?.is_some() {
            return Ok(());
        }
        self.refuse_any_of(&UNSUPPORTED_SETTINGS)?;
        Err(ConfigError::Invalid(format!(
            "{self} is missing, or has neither a key nor role_arn: check its name, or run `aws configure`"
        )))
    }

    pub(super) fn refuse_any_of(&self, settings: &[&str]) -> Result<(), ConfigError> {
        let Some(setting) = settings.iter().find(|setting| self.get(setting).is_some()) else { return Ok(()) };
        Err(ConfigError::Invalid(format!(
            "{self} has {setting}, which is not supported: use a profile with a key or a role, or for one command set \
             the variables that `aws configure export-credentials --format env` prints"
        )))
    }
}

impl fmt::Display for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ProfileFiles { config, credentials } = &self.files;
        write!(f, "the AWS profile {:?} in {} and {}", self.name(), credentials.display(), config.display())
    }
}

impl Texts {
    fn parse(self, profile: &str) -> reqsign_core::Result<reqsign_aws_v4::Profile> {
        let shared =
            SharedConfig::new().with_profile(profile).with_config_file("config").with_credentials_file("credentials");
        issuer::complete(shared.load(&Context::new().with_file_read(self)))
    }
}

impl FileRead for Texts {
    async fn file_read(&self, path: &str) -> reqsign_core::Result<Vec<u8>> {
        let text = if path == "config" { &self.config } else { &self.credentials };
        Ok(text.clone().into_bytes())
    }
}

impl fmt::Debug for Texts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Texts").finish_non_exhaustive()
    }
}

fn read(path: &Path) -> Result<String, ConfigError> {
    // A service often may not enter its home directory. /dev/null is the usual way to turn a file off.
    if !path.exists() || path == Path::new("/dev/null") {
        return Ok(String::new());
    }
    let text = files::named::read_text(path).map_err(|error| in_file(path, ConfigError::Io(error)))?;
    Ok(normalize(&text))
}

/// Rewrites the forms that botocore, and so the AWS CLI, accepts and reqsign does not. Line numbers stay as they are.
///
/// Settings may be indented. Only a deeper line continues a setting.
fn normalize(text: &str) -> String {
    let mut normalized = String::new();
    let mut setting_depth = None;
    for line in text.lines() {
        let content = line.trim_start();
        let depth = line.len() - content.len();
        let is_comment = content.is_empty() || content.starts_with(['#', ';']);
        if is_comment || setting_depth.is_some_and(|outer| depth > outer) {
            normalized += line;
        } else if content.starts_with('[') {
            normalized += &normalize_header(content);
            setting_depth = None;
        } else {
            normalized += &normalize_setting(content);
            setting_depth = Some(depth);
        }
        normalized.push('\n');
    }
    normalized
}

/// The name of a profile may be quoted as for a shell, and any text may follow the closing bracket.
fn normalize_header(line: &str) -> String {
    let Some((header, _)) = line.split_once(']') else { return line.to_owned() };
    let Some(name) = header.strip_prefix("[profile").filter(|name| name.starts_with([' ', '\t'])) else {
        return format!("{header}]");
    };
    let name = name.trim();
    match unquoted(name) {
        Some(name) => format!("[profile {name}]"),
        None => format!("[profile {}]", name.replace("\\ ", " ")),
    }
}

/// The name of a setting ends at the first `=` or `:`.
fn normalize_setting(line: &str) -> String {
    match line.split_once(['=', ':']) {
        Some((name, value)) => format!("{name}={value}"),
        None => line.to_owned(),
    }
}

/// Returns the text between a pair of quotes, or `None` if it has none around it.
fn unquoted(text: &str) -> Option<&str> {
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote))
}

fn in_file(path: &Path, error: ConfigError) -> ConfigError {
    error.within(format!("the AWS profiles in {}", path.display()))
}
