//! The configuration: the bucket, and how backups are stored in it.

use kuorum_plugin_sdk::FieldError;
use serde::Deserialize;

use crate::bucket::Headers;

/// S3's minimum size for every part but the last.
const PART_MIB_MIN: u32 = 5;
/// The largest part that the host sends.
pub(crate) const PART_MIB_MAX: u32 = 16;
const DAYS_MAX: u32 = 36_500;
/// SSE-C is not supported: its key would be in the configuration, which is replicated and displayed.
const ENCRYPTIONS: [&str; 3] = ["AES256", "aws:kms", "aws:kms:dsse"];
pub(crate) const ENCRYPTION_HEADER: &str = "x-amz-server-side-encryption";
pub(crate) const KMS_KEY_HEADER: &str = "x-amz-server-side-encryption-aws-kms-key-id";

/// The configuration.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config {
    pub(crate) bucket: String,
    /// The prefix of all object keys.
    #[serde(default)]
    pub(crate) prefix: String,
    #[serde(default = "default_part_mib")]
    pub(crate) part_mib: u32,
    #[serde(default = "yes")]
    pub(crate) checksums: bool,
    #[serde(default = "default_hours")]
    pub(crate) abort_unfinished_hours: u32,
    #[serde(default)]
    pub(crate) lock: Option<Lock>,
    /// Whether requests are virtual-hosted-style: the granted host names the bucket, so paths do not.
    #[serde(default)]
    pub(crate) virtual_host: bool,
    #[serde(default)]
    pub(crate) encryption: Option<Encryption>,
    /// Whether backups behind delete markers are read too. The host sets it where it only reads.
    #[serde(default)]
    pub(crate) read_deleted: bool,
}

/// The server-side encryption that each backup asks for.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Encryption {
    /// One of [`ENCRYPTIONS`].
    #[serde(default = "default_encryption")]
    pub(crate) mode: String,
    #[serde(default)]
    pub(crate) kms_key_id: Option<String>,
}

impl Encryption {
    pub(crate) fn headers(&self) -> Headers {
        let key = self.kms_key_id.clone().map(|id| (KMS_KEY_HEADER.into(), id));
        [(ENCRYPTION_HEADER.into(), self.mode.clone())].into_iter().chain(key).collect()
    }
}

/// The S3 Object Lock on backups, which prevents their deletion for a retention period.
#[derive(Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Lock {
    pub(crate) mode: Mode,
    pub(crate) days: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Mode {
    /// Privileged users of the bucket may remove the lock.
    #[serde(alias = "GOVERNANCE")]
    Governance,
    /// Nobody may remove the lock.
    #[serde(alias = "COMPLIANCE")]
    Compliance,
}

impl Mode {
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Governance => "GOVERNANCE",
            Self::Compliance => "COMPLIANCE",
        }
    }
}

impl Config {
    pub(crate) fn errors(&self) -> Vec<FieldError> {
        let mut errors = Vec::new();
        let mut expect = |holds: bool, path: &str, message: &str| {
            if !holds {
                errors.push(FieldError::new(path, message));
            }
        };
        let is_of = |text: &str, others: &[u8]| {
            text.bytes().all(|byte| byte.is_ascii_lowercase() || byte.is_ascii_digit() || others.contains(&byte))
        };
        let bucket = &self.bucket;
        // Google Cloud Storage allows underscores, and up to 222 characters in a name with dots.
        let length_max = if bucket.contains('.') { 222 } else { 63 };
        let is_bucket =
            (3..=length_max).contains(&bucket.len()) && is_of(bucket, b"-._") && !bucket.starts_with(['.', '-']);
        expect(is_bucket, "bucket", "3 to 63 small letters, digits, dashes, underscores and dots");
        let prefix = &self.prefix;
        let is_prefix =
            is_of(&prefix.to_ascii_lowercase(), b"-_./") && !prefix.contains("//") && !prefix.contains("..");
        expect(is_prefix && !prefix.starts_with('/'), "prefix", "letters, digits, - and _, with / between folders");
        expect((PART_MIB_MIN..=PART_MIB_MAX).contains(&self.part_mib), "part_mib", "from 5 to 16 MiB");
        if let Some(lock) = self.lock {
            expect((1..=DAYS_MAX).contains(&lock.days), "lock.days", "from 1 to 36500 days");
            expect(self.checksums, "checksums", "true, since servers demand them with a lock");
        }
        if let Some(Encryption { mode, kms_key_id }) = &self.encryption {
            expect(ENCRYPTIONS.contains(&mode.as_str()), "encryption.mode", "AES256, aws:kms or aws:kms:dsse");
            let is_key =
                |id: &String| mode != "AES256" && !id.is_empty() && id.bytes().all(|byte| byte.is_ascii_graphic());
            expect(
                kms_key_id.as_ref().is_none_or(is_key),
                "encryption.kms_key_id",
                "the id or ARN of a key, with aws:kms or aws:kms:dsse",
            );
        }
        errors
    }
}

fn default_part_mib() -> u32 {
    8
}

fn default_encryption() -> String {
    "aws:kms".into()
}

fn default_hours() -> u32 {
    24
}

fn yes() -> bool {
    true
}
