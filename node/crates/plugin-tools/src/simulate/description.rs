//! The load of a simulation, as flags and a TOML file describe it.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use clap::Args;
use kuorum_base::files;
use kuorum_client::units::size_text;
use kuorum_config::Command;
use kuorum_plugin_host::{ManifestKey, PolicyKind};
use kuorum_policy::plugin_simulator::{Load, ManualBackup, Pattern, Phase};
use kuorum_state::policy::backup::BuiltinBackupSchedule;
use kuorum_state::policy::compaction::AutoCompactionMode;
use serde::Deserialize;

use super::recorded::RecordedLoad;
use super::units::{DAY_MS, Rate, Size, Span, UnixTime, span_text};

pub(super) const HEADING: &str = "Load";

/// The default load. The help of the flags and the manual state it too.
const WRITES_PER_S: f64 = 20.0;
/// The default load for a backup schedule. The changes of a day fit into the spool, so its chains have increments as on
/// most clusters.
const SCHEDULE_WRITES_PER_S: f64 = 5.0;
const VALUE_BYTES: u64 = 1_024;
const KEYS: u64 = 10_000;
const NEW_KEYS_PER_DAY: u64 = 1_000;
const MEMBERS: u64 = 3;
const PREFIX: &str = "/registry/";
const RETENTION_MS: u64 = 3_600_000;
/// 2026-01-01T00:00:00Z. A fixed start makes runs repeatable.
const START_MS: u64 = 1_767_225_600_000;

const MEMBERS_MAX: u64 = 9;
const PHASES_MAX: usize = 1_000;
/// Parts of the daily pattern: one for each minute.
const DAILY_MAX: usize = 1_440;

#[derive(Args, Deserialize, Clone, Default, Debug)]
#[command(next_help_heading = HEADING, about = None, long_about = None)]
#[serde(deny_unknown_fields)]
pub(super) struct LoadDescription {
    /// Writes a second (default: 20, and 5 for a backup schedule).
    #[arg(long, value_name = "N", aliases = ["write-rate", "writes-per-s"])]
    #[serde(alias = "write_rate", alias = "writes_per_s")]
    writes_per_second: Option<Rate>,
    /// The size of a value (default: 1KiB).
    #[arg(long, value_name = "SIZE", alias = "value-bytes")]
    #[serde(alias = "value_bytes")]
    value_size: Option<Size>,
    /// The number of keys at the start (default: 10000).
    #[arg(long, value_name = "N")]
    keys: Option<u64>,
    /// The growth: how many writes a day create a key (default: 1000).
    #[arg(long, value_name = "N", alias = "growth")]
    #[serde(alias = "growth")]
    new_keys_per_day: Option<u64>,
    /// The prefix of all keys, for the limits of a quota plugin (default: /registry/).
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,
    /// The quota, or 0 for none (default: 2GiB).
    #[arg(long, value_name = "SIZE", aliases = ["quota-bytes", "quota-backend-bytes"])]
    #[serde(alias = "quota_bytes")]
    quota: Option<Size>,
    /// The number of members (default: 3).
    #[arg(long, value_name = "N")]
    members: Option<u64>,
    /// The history that periodic auto-compaction keeps, or 0 for all (default: 1h, and 0 for a compaction plugin).
    #[arg(long, value_name = "TIME")]
    auto_compaction_retention: Option<Span>,
    /// The date or time at which the simulation begins (default: 2026-01-01).
    #[arg(long, value_name = "DATE")]
    start: Option<UnixTime>,
    /// Factors on the write rate, for equal parts of the UTC day.
    #[arg(skip)]
    daily: Option<Vec<Rate>>,
    #[arg(skip)]
    #[serde(default, rename = "phase", alias = "phases")]
    phases: Vec<PhaseDescription>,
}

#[derive(Deserialize, Clone, Debug)]
#[serde(deny_unknown_fields)]
struct PhaseDescription {
    from: Option<Span>,
    #[serde(rename = "for")]
    length: Option<Span>,
    every: Option<Span>,
    #[serde(alias = "write_rate", alias = "writes_per_s")]
    writes_per_second: Option<Rate>,
    #[serde(alias = "value_bytes")]
    value_size: Option<Size>,
    #[serde(alias = "growth")]
    new_keys_per_day: Option<u64>,
    write_latency: Option<Span>,
    clock_ahead: Option<Span>,
    clock_behind: Option<Span>,
    #[serde(default)]
    watcher_stalled: bool,
    #[serde(default)]
    target_down: bool,
    #[serde(default)]
    member_down: bool,
    #[serde(default)]
    cluster_down: bool,
    manual_backup: Option<ManualBackup>,
}

impl LoadDescription {
    pub(super) fn read(path: &Path) -> Result<Self> {
        let shown = path.display();
        let bytes = std::fs::read(path).with_context(|| format!("load {shown}"))?;
        if bytes.starts_with(crate::recording::MAGIC.as_bytes()) {
            bail!("{shown} is a recording: name it with --recording");
        }
        let text = files::text::decode(&bytes).with_context(|| format!("load {shown}"))?;
        if text.trim().is_empty() {
            kuorum_client::output::warn_later(format!("{shown} is empty, so it does not change the load"));
        }
        Self::parse(&text).map_err(|problem| anyhow!("{shown}: {problem}"))
    }

    fn parse(text: &str) -> Result<Self> {
        toml::from_str(text).map_err(|error| {
            let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
            anyhow!("line {}: {}", before.matches('\n').count() + 1, error.message().trim_end())
        })
    }

    /// Takes from a file what the flags do not set.
    pub(super) fn or(self, file: Option<Self>) -> Self {
        let file = file.unwrap_or_default();
        Self {
            writes_per_second: self.writes_per_second.or(file.writes_per_second),
            value_size: self.value_size.or(file.value_size),
            keys: self.keys.or(file.keys),
            new_keys_per_day: self.new_keys_per_day.or(file.new_keys_per_day),
            prefix: self.prefix.or(file.prefix),
            quota: self.quota.or(file.quota),
            members: self.members.or(file.members),
            auto_compaction_retention: self.auto_compaction_retention.or(file.auto_compaction_retention),
            start: self.start.or(file.start),
            ..file
        }
    }

    /// Fills the rest from a recording and the defaults. Also returns the load in a sentence.
    pub(super) fn resolve(self, recorded: Option<RecordedLoad>, kinds: &[PolicyKind]) -> Result<(Load, String)> {
        let plugin_compacts = kinds.contains(&PolicyKind::Compaction);
        let writes_per_s =
            if kinds.contains(&PolicyKind::BackupSchedule) { SCHEDULE_WRITES_PER_S } else { WRITES_PER_S };
        let members = self.members.unwrap_or(MEMBERS);
        if !(1..=MEMBERS_MAX).contains(&members) {
            bail!("members is {members}, and must be from 1 to {MEMBERS_MAX}");
        }
        if self.phases.len() > PHASES_MAX {
            bail!("the load has {} phases, and may have {PHASES_MAX}: repeat one with `every`", self.phases.len());
        }
        let phases = self.phases.iter().zip(1..);
        let phases =
            phases.map(|(phase, number): (_, u32)| phase.resolve(members).with_context(|| format!("phase {number}")));
        let (pattern, pattern_text) = self.pattern(recorded.as_ref())?;
        let (quota_bytes, backup_schedule) = member_defaults()?;
        let retention_ms =
            self.auto_compaction_retention.map_or(if plugin_compacts { 0 } else { RETENTION_MS }, |span| span.0);
        let recorded = recorded.as_ref();
        let load = Load {
            start_ms: self.start.map(|start| start.0).or(recorded.map(|load| load.start_ms)).unwrap_or(START_MS),
            writes_per_s: self
                .writes_per_second
                .map(|rate| rate.0)
                .or(recorded.map(|load| load.writes_per_s))
                .unwrap_or(writes_per_s),
            value_bytes: self
                .value_size
                .map(|size| size.0)
                .or(recorded.and_then(|load| load.value_bytes))
                .unwrap_or(VALUE_BYTES),
            keys: self.keys.or(recorded.and_then(|load| load.keys)).unwrap_or(KEYS),
            new_keys_per_day: self.new_keys_per_day.unwrap_or(if recorded.is_some() { 0 } else { NEW_KEYS_PER_DAY }),
            prefix: ManifestKey::parse(self.prefix.as_deref().unwrap_or(PREFIX))
                .map_err(|problem| anyhow!("prefix: {problem}"))?
                .0,
            quota_bytes: self
                .quota
                .map(|size| size.0)
                .or(recorded.and_then(|load| load.quota_bytes))
                .unwrap_or(quota_bytes),
            members,
            auto_compaction: if retention_ms == 0 {
                AutoCompactionMode::Off
            } else {
                AutoCompactionMode::Periodic { retention_ms }
            },
            backup_schedule,
            pattern,
            phases: phases.collect::<Result<_>>()?,
        };
        let text = sentence(&load, &pattern_text, retention_ms);
        Ok((load, text))
    }

    fn pattern(&self, recorded: Option<&RecordedLoad>) -> Result<(Option<Pattern>, String)> {
        Ok(match (&self.daily, recorded) {
            (Some(daily), _) if !(1..=DAILY_MAX).contains(&daily.len()) => {
                bail!("daily has {} factors, and must have 1 to {DAILY_MAX}", daily.len())
            }
            (Some(daily), _) => {
                let factors: Vec<f64> = daily.iter().map(|factor| factor.0).collect();
                (Some(Pattern::new(0, DAY_MS, &factors)), " in a daily pattern".to_owned())
            }
            (None, Some(RecordedLoad { start_ms, period_ms, factors, .. })) => {
                let text = format!(" as in a recording of {} that repeats", span_text(*period_ms));
                (Some(Pattern::new(*start_ms, *period_ms, factors)), text)
            }
            (None, None) => (None, String::new()),
        })
    }
}

impl PhaseDescription {
    fn resolve(&self, members: u64) -> Result<Phase> {
        let ms = |span: Option<Span>| span.map(|span| span.0);
        let length = ms(self.length).or(self.manual_backup.map(|_| 1));
        match (length, ms(self.every)) {
            (Some(0), _) => bail!("`for` is 0: give it a length, or leave it out for a phase that does not end"),
            (length, Some(every)) if length.is_none_or(|length| length >= every) => {
                bail!("a phase with `every` needs a `for` that is shorter than `every`")
            }
            _ if self.member_down && members < 3 => {
                bail!("member_down needs at least 3 members, or the quorum is lost")
            }
            _ if self.clock_ahead.and(self.clock_behind).is_some() => {
                bail!("set clock_ahead or clock_behind, not both")
            }
            _ => {}
        }
        Ok(Phase {
            from_ms: ms(self.from).unwrap_or(0),
            for_ms: length.unwrap_or(u64::MAX),
            every_ms: ms(self.every),
            writes_per_s: self.writes_per_second.map(|rate| rate.0),
            value_bytes: self.value_size.map(|size| size.0),
            new_keys_per_day: self.new_keys_per_day,
            p99_write_us: ms(self.write_latency).map(|ms| u32::try_from(ms * 1_000).unwrap_or(u32::MAX)),
            clock_offset_ms: ms(self.clock_ahead)
                .map(u64::cast_signed)
                .or(ms(self.clock_behind).map(|ms| -ms.cast_signed())),
            has_stalled_watcher: self.watcher_stalled,
            is_target_down: self.target_down,
            is_member_down: self.member_down,
            is_cluster_down: self.cluster_down,
            manual_backup: self.manual_backup,
        })
    }
}

/// Returns the quota and the native backup schedule of a member without flags.
fn member_defaults() -> Result<(u64, BuiltinBackupSchedule)> {
    let Command::Serve(config, _) = kuorum_config::parse(std::iter::empty(), std::iter::empty())? else {
        bail!("internal error: the default flags of a member can't be read");
    };
    let ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX);
    let full_interval_ms = ms(config.backup.full_interval);
    let increment_interval_ms = ms(config.backup.interval);
    let schedule = BuiltinBackupSchedule { full_interval_ms, increment_interval_ms, keep_ms: ms(config.backup.keep) };
    Ok((config.limits.quota_bytes.unwrap_or(0), schedule))
}

fn sentence(load: &Load, pattern: &str, retention_ms: u64) -> String {
    let Load { keys, new_keys_per_day, members, .. } = load;
    let rate = (load.writes_per_s * 1_000.0).round() / 1_000.0;
    let value = size_text(load.value_bytes);
    let quota = if load.quota_bytes == 0 { "off".to_owned() } else { size_text(load.quota_bytes) };
    let retention = if retention_ms == 0 { "off".to_owned() } else { span_text(retention_ms) };
    let phases = if load.phases.is_empty() { String::new() } else { format!(", phases {}", load.phases.len()) };
    format!(
        "{rate} writes/s of {value}{pattern}, {keys} keys and {new_keys_per_day} more a day; members {members}, quota \
         {quota}, auto-compaction {retention}{phases}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resolved(flags: LoadDescription, text: &str) -> Result<(Load, String)> {
        flags.or(Some(LoadDescription::parse(text)?)).resolve(None, &[])
    }

    #[test]
    fn flags_override_the_file_and_the_file_the_defaults() {
        let flags = LoadDescription { keys: Some(5), ..LoadDescription::default() };
        let text = "keys = 9\nquota = '8GiB'\nstart = 2027-03-01\ndaily = [1, 0.5]\n[[phase]]\nfrom = \
                    '1w'\nclock_behind = '2s'";
        let (load, sentence) = resolved(flags, text).unwrap();
        let expected = "20 writes/s of 1.0 KiB in a daily pattern, 5 keys and 1000 more a day; members 3, quota 8.0 \
            GiB, auto-compaction 1h, phases 1";
        assert_eq!((sentence.as_str(), load.start_ms), (expected, 1_803_859_200_000));
        assert_eq!((load.phases[0].from_ms, load.phases[0].clock_offset_ms), (7 * DAY_MS, Some(-2_000)));
    }

    #[test]
    fn a_mistake_is_named_with_its_place() {
        for (text, expected) in [
            ("keys = 1\nqota = 2", "line 2: unknown field `qota`"),
            ("\n\nwrites_per_second = nan", "line 3: expected a number from 0"),
            ("[[phase]]\nfor = 5", "line 2: expected a time"),
            (
                "[[phase]]\n[[phase]]\nevery = '0'",
                "phase 2: a phase with `every` needs a `for` that is shorter than `every`",
            ),
            ("members = 1\n[[phase]]\nmember_down = true", "phase 1: member_down needs"),
            ("daily = []", "daily has 0 factors"),
            ("members = 0", "members is 0"),
        ] {
            let problem = format!("{:#}", resolved(LoadDescription::default(), text).err().unwrap());
            assert!(problem.starts_with(expected), "{problem}");
        }
    }
}
