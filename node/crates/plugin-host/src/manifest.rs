//! The manifest: a plugin's name, rules and requested grants, in its custom section `kuorum-manifest`.

mod external;

use std::fmt;

use kuorum_base::bounds::check_plugin_name;
use serde::de::{self, Deserializer, Visitor};
use serde::{Deserialize, Serialize};

pub(crate) use self::external::{RequestedDirectory, RequestedServer};
use super::limits::RequestedLimits;
use crate::error::ManifestError;

pub(super) const SECTION: &str = "kuorum-manifest";
/// In `kv_read`, asks for the old values of the keys that a request writes. It looks like a prefix, so that older hosts
/// load the plugin, and only deny the reads.
const WRITTEN_KEYS: &[u8] = b"{written}";

/// A manifest is a page of text. Anything longer is refused.
const MANIFEST_BYTES_MAX: usize = 64 * 1024;
const TEXT_BYTES_MAX: usize = 1024;
const RULES_MAX: usize = 64;
const PREFIXES_MAX: usize = 64;
const PREFIX_BYTES_MAX: usize = 1024;
/// Bytes of a value that are passed inline with a request. The rest is read on demand.
pub(super) const VALUE_INLINE_BYTES_MAX: u32 = 8 * 1024;

/// A plugin's name, its settings for each kind, and the grants and limits that it requests.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    pub name: String,
    pub version: String,
    #[serde(default)]
    pub description: String,
    #[serde(default)]
    pub admission: Option<AdmissionManifest>,
    #[serde(default)]
    pub(crate) quota: Option<QuotaManifest>,
    /// Prefixes that the plugin asks to read.
    #[serde(default)]
    pub kv_read: Vec<ManifestKey>,
    /// Whether `kv_read` had [`WRITTEN_KEYS`].
    #[serde(skip)]
    pub reads_written_keys: bool,
    /// Servers that the plugin asks to reach.
    #[serde(default)]
    pub(crate) http: Vec<RequestedServer>,
    /// Directories that the plugin asks for.
    #[serde(default)]
    pub files: Vec<RequestedDirectory>,
    #[serde(default)]
    pub(crate) limits: RequestedLimits,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AdmissionManifest {
    #[serde(rename = "match")]
    pub rules: Vec<MatchRule>,
    #[serde(default)]
    pub(crate) value: InlineValue,
    #[serde(default)]
    pub on_failure: OnFailure,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct QuotaManifest {
    /// Prefixes whose usage is passed to the plugin.
    pub(crate) prefixes: Vec<ManifestKey>,
}

/// A rule that selects the operations that a plugin is called for.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct MatchRule {
    pub ops: Vec<OpKind>,
    /// Absent in rules that select only lease grants.
    #[serde(default)]
    pub prefix: Option<ManifestKey>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OpKind {
    Put,
    /// The deletes of a transaction that also puts a key or deletes a range.
    Delete,
    /// Every delete: those of `Delete`, DeleteRange calls, and transactions that only delete single keys.
    PlainDelete,
    LeaseGrant,
}

/// How much of a value is passed inline with the request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum InlineValue {
    #[default]
    None,
    /// The whole value, up to 8 KiB.
    All,
    First(u32),
}

impl InlineValue {
    /// Returns the limit on inline bytes. `None` if no value is passed.
    pub(super) fn bytes_max(self) -> Option<u32> {
        match self {
            Self::None => None,
            Self::First(bytes) => Some(bytes),
            Self::All => Some(VALUE_INLINE_BYTES_MAX),
        }
    }
}

/// The policy for a matched request if the call fails. `Closed` refuses it, `Open` lets it pass.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum OnFailure {
    #[default]
    Closed,
    Open,
}

/// A key or a prefix: text, or `hex:` and its bytes in hexadecimal.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ManifestKey(pub Vec<u8>);

impl fmt::Debug for ManifestKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0.escape_ascii())
    }
}

impl ManifestKey {
    /// Parses a key in manifest notation.
    pub fn parse(text: &str) -> Result<Self, ManifestError> {
        let Some(digits) = text.strip_prefix("hex:") else {
            return Ok(Self(text.as_bytes().to_vec()));
        };
        let byte = |pair: &[u8]| u8::try_from(digit(pair[0])? * 16 + digit(*pair.get(1)?)?).ok();
        let bytes: Option<Vec<u8>> = digits.as_bytes().chunks(2).map(byte).collect();
        bytes.map(Self).ok_or_else(|| {
            ManifestError::Invalid(format!(
                "{text:?} is not a valid key: write pairs of hexadecimal digits after \"hex:\""
            ))
        })
    }
}

fn digit(byte: u8) -> Option<u32> {
    char::from(byte).to_digit(16)
}

impl<'de> Deserialize<'de> for ManifestKey {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Text;
        impl Visitor<'_> for Text {
            type Value = ManifestKey;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a key as text")
            }
            fn visit_str<E: de::Error>(self, text: &str) -> Result<ManifestKey, E> {
                ManifestKey::parse(text).map_err(E::custom)
            }
        }
        deserializer.deserialize_str(Text)
    }
}

impl Manifest {
    pub fn requested_methods(&self) -> kuorum_external::RequestedMethods {
        self.http.iter().map(|server| (server.name.clone(), server.methods.clone())).collect()
    }

    /// Reads and checks the text of the section.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        if bytes.len() > MANIFEST_BYTES_MAX {
            return Err(ManifestError::Invalid(format!(
                "the manifest has {} bytes, and the limit is {MANIFEST_BYTES_MAX}",
                bytes.len()
            )));
        }
        let manifest: Self =
            serde_json::from_slice(bytes).map_err(|error| ManifestError::Json(error).within("the manifest"))?;
        manifest.check().map_err(|error| error.within("the manifest"))?;
        Ok(manifest.with_written_keys())
    }

    fn with_written_keys(mut self) -> Self {
        self.reads_written_keys = self.kv_read.extract_if(.., |prefix| prefix.0 == WRITTEN_KEYS).count() > 0;
        self
    }

    /// Reads `plugin.toml`, which an author writes. Returns it with the text of its section.
    pub fn parse_toml(text: &str) -> Result<(Self, String), ManifestError> {
        let describe = |error| ManifestError::of_toml(text, error);
        let manifest: Self = toml::from_str(text).map_err(describe)?;
        manifest.check()?;
        let section: serde_json::Value = toml::from_str(text).map_err(describe)?;
        Ok((manifest.with_written_keys(), section.to_string()))
    }

    /// Returns the admission rules. Empty for a plugin of other kinds.
    pub fn rules(&self) -> &[MatchRule] {
        self.admission.as_ref().map_or(&[][..], |admission| &admission.rules)
    }

    /// Prefixes whose usage is passed to quota calls.
    pub fn quota_prefixes(&self) -> &[ManifestKey] {
        self.quota.as_ref().map_or(&[][..], |quota| &quota.prefixes)
    }

    fn check(&self) -> Result<(), ManifestError> {
        check_plugin_name(&self.name).map_err(ManifestError::Invalid)?;
        for (field, text) in [("version", &self.version), ("description", &self.description)] {
            if text.len() > TEXT_BYTES_MAX {
                return Err(ManifestError::Invalid(format!(
                    "{field} has {} bytes, and the limit is {TEXT_BYTES_MAX}",
                    text.len()
                )));
            }
        }
        if self.version.is_empty() {
            return Err(ManifestError::Invalid("version is empty".to_owned()));
        }
        check_prefixes("kv_read", &self.kv_read)?;
        check_prefixes("quota.prefixes", self.quota_prefixes())?;
        self.check_external()?;
        self.limits.check()?;
        self.admission.as_ref().map_or(Ok(()), AdmissionManifest::check)
    }
}

impl AdmissionManifest {
    fn check(&self) -> Result<(), ManifestError> {
        if !(1..=RULES_MAX).contains(&self.rules.len()) {
            return Err(ManifestError::Invalid(format!(
                "admission.match has {} rules, and must have 1 to {RULES_MAX}",
                self.rules.len()
            )));
        }
        if let InlineValue::First(bytes) = self.value
            && !(1..=VALUE_INLINE_BYTES_MAX).contains(&bytes)
        {
            return Err(ManifestError::Invalid(format!(
                "admission.value.first is {bytes}, and must be 1 to {VALUE_INLINE_BYTES_MAX}"
            )));
        }
        self.rules.iter().enumerate().try_for_each(|(index, rule)| {
            rule.check().map_err(|error| error.within(format!("admission.match[{index}]")))
        })
    }
}

impl MatchRule {
    /// Returns whether the rule selects operations of this kind.
    pub fn selects(&self, kind: OpKind) -> bool {
        self.ops.contains(&kind) || kind == OpKind::Delete && self.ops.contains(&OpKind::PlainDelete)
    }

    fn check(&self) -> Result<(), ManifestError> {
        let with_keys = self.ops.iter().any(|op| *op != OpKind::LeaseGrant);
        match &self.prefix {
            _ if self.ops.is_empty() => Err(ManifestError::Invalid("ops is empty".to_owned())),
            None if with_keys => Err(ManifestError::Invalid(
                "a rule of puts or deletes needs a prefix; an empty one stands for all keys".to_owned(),
            )),
            Some(_) if self.ops.contains(&OpKind::LeaseGrant) => Err(ManifestError::Invalid(
                "a lease grant has no key: give it a rule of its own, without a prefix".to_owned(),
            )),
            Some(prefix) => check_prefix("prefix", prefix),
            None => Ok(()),
        }
    }
}

fn check_prefixes(field: &str, prefixes: &[ManifestKey]) -> Result<(), ManifestError> {
    if prefixes.len() > PREFIXES_MAX {
        return Err(ManifestError::Invalid(format!(
            "{field} names {} prefixes, and the limit is {PREFIXES_MAX}",
            prefixes.len()
        )));
    }
    prefixes.iter().try_for_each(|prefix| check_prefix(field, prefix))
}

fn check_prefix(field: &str, prefix: &ManifestKey) -> Result<(), ManifestError> {
    match prefix.0.len() {
        0..=PREFIX_BYTES_MAX => Ok(()),
        bytes => Err(ManifestError::Invalid(format!(
            "{field} holds a prefix of {bytes} bytes, and the limit is {PREFIX_BYTES_MAX}"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(text: &str, part: &str) {
        let error = Manifest::parse(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(part), "{error}");
        assert!(!error.contains('\n'), "{error}");
    }

    #[test]
    fn a_whole_manifest_is_read() {
        let text = r#"{"name":"admission-guard","version":"0.1.0","description":"d",
            "admission":{"match":[{"ops":["put","delete"],"prefix":"hex:2f00ff"},{"ops":["lease-grant"]}],
                         "value":{"first":64},"on_failure":"open"},
            "quota":{"prefixes":["/a/","hex:00"]},"kv_read":["/quota/"],"limits":{"fuel":1000}}"#;
        let manifest = Manifest::parse(text.as_bytes()).unwrap();
        assert_eq!(manifest.quota_prefixes(), [ManifestKey(b"/a/".to_vec()), ManifestKey(vec![0])]);
        let admission = manifest.admission.unwrap();
        assert_eq!(admission.rules[0].prefix, Some(ManifestKey(vec![0x2f, 0, 0xff])));
        assert_eq!(admission.value, InlineValue::First(64));
        assert_eq!(admission.on_failure, OnFailure::Open);
        assert_eq!(manifest.limits.fuel, Some(1000));
    }

    #[test]
    fn what_is_left_out_is_the_default() {
        let text = r#"{"name":"a","version":"1","admission":{"match":[{"ops":["put"],"prefix":""}]}}"#;
        let admission = Manifest::parse(text.as_bytes()).unwrap().admission.unwrap();
        assert_eq!(admission.value, InlineValue::None);
        assert_eq!(admission.on_failure, OnFailure::Closed);
    }

    #[test]
    fn a_bad_manifest_is_refused_with_the_name_of_the_field() {
        refused("{", "the manifest: EOF while parsing");
        refused(r#"{"name":"a","version":"1","colour":1}"#, "unknown field `colour`");
        refused(r#"{"name":"a"}"#, "missing field `version`");
        refused(r#"{"name":"A","version":"1"}"#, "name \"A\" must be");
        refused(r#"{"name":"a","version":"1","kv_read":["hex:0"]}"#, "\"hex:0\" is not a valid key");
        refused(r#"{"name":"a","version":"1","kv_read":["hex:+1"]}"#, "\"hex:+1\" is not a valid key");
        refused(
            r#"{"name":"a","version":"1","limits":{"fuel":0}}"#,
            "limits.fuel is 0, and must be from 1 to 5000000000",
        );
        refused(r#"{"name":"a","version":"1","limits":{"fuel":-1}}"#, "invalid value: integer `-1`");
        let prefixes = vec![r#""/a/""#; 65].join(",");
        refused(
            &format!(r#"{{"name":"a","version":"1","quota":{{"prefixes":[{prefixes}]}}}}"#),
            "quota.prefixes names 65 prefixes, and the limit is 64",
        );
        let admission = |rest: &str| format!(r#"{{"name":"a","version":"1","admission":{{{rest}}}}}"#);
        refused(&admission(r#""match":[]"#), "admission.match has 0 rules");
        refused(
            &admission(r#""match":[{"ops":["put"]}]"#),
            "admission.match[0]: a rule of puts or deletes needs a prefix",
        );
        refused(&admission(r#""match":[{"ops":["lease-grant"],"prefix":"/"}]"#), "a lease grant has no key");
        refused(&admission(r#""match":[{"ops":["range"],"prefix":"/"}]"#), "unknown variant `range`");
        refused(
            &admission(r#""match":[{"ops":["put"],"prefix":"/"}],"value":{"first":9000}"#),
            "admission.value.first is 9000",
        );
    }

    #[test]
    fn what_an_author_writes_becomes_the_section() {
        let text = "name = \"a\"\nversion = \"1\"\nkv_read = [\"/l/\"]\n[[admission.match]]\nops = [\"put\"]\nprefix = \
                    \"\"\n\
                    [admission]\nvalue = { first = 64 }\n";
        let (manifest, section) = Manifest::parse_toml(text).unwrap();
        assert_eq!(manifest.admission.as_ref().unwrap().value, InlineValue::First(64));
        assert_eq!(Manifest::parse(section.as_bytes()).unwrap(), manifest);
    }

    #[test]
    fn an_author_is_told_the_line() {
        let mistake = |text: &str| Manifest::parse_toml(text).unwrap_err().to_string();
        let unknown = mistake("name = \"a\"\nversion = \"1\"\ncolour = 1\n");
        assert!(unknown.starts_with("line 3: unknown field `colour`"), "{unknown}");
        let broken = mistake("name = \"a\"\nversion = 1 2\n");
        assert!(broken.starts_with("line 2: "), "{broken}");
        assert!(mistake("name = \"A\"\nversion = \"1\"\n").starts_with("name \"A\" must be"));
        let lacking = mistake("name = \"a\"\n");
        assert!(lacking.contains("missing field `version`"), "{lacking}");
    }
}
