//! Test cases for quota plugins.

use kuorum_plugin_host::quota::{Alarm, Input, MemberUsage, PrefixUsage};
use kuorum_plugin_host::{Manifest, ManifestKey};
use serde::{Deserialize, Deserializer};

use super::{CtxCase, GivenState, QUOTA_BYTES};

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct QuotaCase {
    name: String,
    pub(crate) expect: Option<String>,
    pub(crate) state: GivenState,
    pub(crate) expect_state: GivenState,
    ctx: CtxCase,
    quota_bytes: u64,
    members: Vec<UsageCase>,
    prefixes: Vec<PrefixCase>,
    growth_bytes_per_s: i64,
    raised: AlarmCase,
}

impl Default for QuotaCase {
    fn default() -> Self {
        Self {
            name: String::new(),
            expect: None,
            state: GivenState::default(),
            expect_state: GivenState::default(),
            ctx: CtxCase::default(),
            quota_bytes: QUOTA_BYTES,
            members: Vec::new(),
            prefixes: Vec::new(),
            growth_bytes_per_s: 0,
            raised: AlarmCase::None,
        }
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct UsageCase {
    member: u64,
    db_bytes: u64,
    in_use_bytes: u64,
    disk_free_bytes: u64,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PrefixCase {
    #[serde(deserialize_with = "prefix")]
    prefix: ManifestKey,
    keys: u64,
    bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
enum AlarmCase {
    #[default]
    #[serde(alias = "None")]
    None,
    #[serde(alias = "Warn")]
    Warn,
    #[serde(alias = "Nospace")]
    Nospace,
}

/// Reads a prefix as authors write it, or as the list of bytes in a recording.
fn prefix<'de, D: Deserializer<'de>>(deserializer: D) -> Result<ManifestKey, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Prefix {
        Written(ManifestKey),
        Recorded(Vec<u8>),
    }
    Prefix::deserialize(deserializer).map(|prefix| match prefix {
        Prefix::Written(key) => key,
        Prefix::Recorded(bytes) => ManifestKey(bytes),
    })
}

impl QuotaCase {
    pub(crate) fn title(&self) -> String {
        if self.name.is_empty() {
            let fullest = self.members.iter().map(|member| member.db_bytes).max().unwrap_or(0);
            return format!("{fullest} of {} bytes", self.quota_bytes);
        }
        self.name.clone()
    }

    /// Calls `call` with the plugin's input, which borrows from the case.
    pub(crate) fn with<R>(&self, call: impl FnOnce(&Input<'_>) -> R) -> R {
        let members = self.members.iter().map(|case| MemberUsage {
            member: case.member,
            db_bytes: case.db_bytes,
            in_use_bytes: case.in_use_bytes,
            disk_free_bytes: case.disk_free_bytes,
        });
        let members: Vec<MemberUsage> = members.collect();
        let prefixes = self.prefixes.iter().map(|PrefixCase { prefix, keys, bytes }| PrefixUsage {
            prefix: &prefix.0,
            keys: *keys,
            bytes: *bytes,
        });
        let prefixes: Vec<PrefixUsage<'_>> = prefixes.collect();
        call(&Input {
            ctx: self.ctx.ctx(),
            quota_bytes: self.quota_bytes,
            members: &members,
            prefixes: &prefixes,
            growth_bytes_per_s: self.growth_bytes_per_s,
            raised: match self.raised {
                AlarmCase::None => Alarm::None,
                AlarmCase::Warn => Alarm::Warn,
                AlarmCase::Nospace => Alarm::Nospace,
            },
        })
    }

    /// Returns cases for a cluster of three members: nearly empty, filling up within the hour, and nearly full.
    pub(super) fn suggested(manifest: &Manifest) -> [Self; 3] {
        let case = |name: &str, percent: u64, growth_bytes_per_s: i64| {
            let db_bytes = QUOTA_BYTES / 100 * percent;
            let usage =
                |member: u64| UsageCase { member, db_bytes, in_use_bytes: db_bytes, disk_free_bytes: 4 * QUOTA_BYTES };
            let prefix = |prefix: &ManifestKey| PrefixCase { prefix: prefix.clone(), keys: 1_000, bytes: db_bytes / 4 };
            Self {
                name: name.to_owned(),
                members: (1..=3).map(usage).collect(),
                prefixes: manifest.quota_prefixes().iter().map(prefix).collect(),
                growth_bytes_per_s,
                ..Self::default()
            }
        };
        [
            case("a cluster that is nearly empty", 5, 0),
            case("a cluster that fills up within the hour", 50, 400_000),
            case("a cluster that is nearly full", 95, 1_000),
        ]
    }
}
