//! Derives a load from a recording.
//!
//! Each record has the time and the store's revision. So the write rate is that of the whole cluster, even if the
//! recording covers one member or one prefix, or has dropped records.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::path::Path;

use anyhow::{Result, bail};
use kuorum_client::output;
use kuorum_plugin_host::MemoryKv;
use kuorum_proto::kuorum::v1::plugin_record::What;
use kuorum_proto::kuorum::v1::plugin_recorded_op::Op;
use serde_json::Value;

use crate::recording::{self, RecordingReader};

/// The parts in which the write rate is measured. Each is a second long at least.
const PARTS_MAX: u64 = 1_440;
/// The distinct keys that are counted.
const KEYS_MAX: usize = 2_000_000;

pub(super) struct RecordedLoad {
    pub(super) start_ms: u64,
    pub(super) period_ms: u64,
    /// The mean rate, and the factor on it in each part of the period.
    pub(super) writes_per_s: f64,
    pub(super) factors: Vec<f64>,
    /// The size of a value. `None` if the recording does not show it.
    pub(super) value_bytes: Option<u64>,
    pub(super) keys: Option<u64>,
    pub(super) quota_bytes: Option<u64>,
    /// The keys that the plugin can read.
    pub(super) stored: MemoryKv,
}

pub(super) fn read(path: &Path) -> Result<RecordedLoad> {
    let summary = recording::scan(path)?;
    if summary.is_truncated {
        output::say(&format!("{} is truncated, so only its complete records are used", path.display()));
    }
    let mut start_ms = u64::MAX;
    let mut end_ms = 0;
    let mut first_revision = i64::MAX;
    let mut puts = 0;
    let mut value_bytes = 0_u64;
    let mut keys = BTreeSet::new();
    let mut quota_bytes = None;
    for_each(path, |what, at_ms, revision| {
        (start_ms, end_ms, first_revision) = (start_ms.min(at_ms), end_ms.max(at_ms), first_revision.min(revision));
        let What::Request(request) = what else { return };
        quota_bytes = Some(request.quota_bytes);
        for op in &request.ops {
            let Some(Op::Put(put)) = &op.op else { continue };
            (puts, value_bytes) = (puts + 1, value_bytes.saturating_add(put.value_bytes));
            if keys.len() < KEYS_MAX {
                keys.insert(BuildHasherDefault::<DefaultHasher>::default().hash_one(&put.key));
            }
        }
    })?;
    if end_ms <= start_ms {
        bail!("{} spans no time, so it shows no write rate: record for longer, while clients write", path.display());
    }
    let period_ms = (end_ms - start_ms).max(1_000);
    let parts = (period_ms / 1_000).min(PARTS_MAX);
    // The highest revision in each part.
    let mut reached: Vec<i64> = (0..parts).map(|_| first_revision).collect();
    for_each(path, |_, at_ms, revision| {
        let part = (at_ms.saturating_sub(start_ms).saturating_mul(parts) / period_ms).min(parts - 1);
        let reached = &mut reached[usize::try_from(part).expect("there are few parts")];
        *reached = revision.max(*reached);
    })?;
    let mut before = first_revision;
    let mut writes = Vec::new();
    for reached in reached {
        writes.push(reached.max(before).abs_diff(before) as f64);
        before = reached.max(before);
    }
    let total: f64 = writes.iter().sum();
    Ok(RecordedLoad {
        start_ms,
        period_ms,
        writes_per_s: total * 1_000.0 / period_ms as f64,
        factors: writes.iter().map(|writes| if total > 0.0 { writes * parts as f64 / total } else { 1.0 }).collect(),
        value_bytes: value_bytes.checked_div(puts),
        keys: (puts > 0).then_some(keys.len() as u64),
        quota_bytes,
        stored: summary.keys,
    })
}

/// Calls `visit` with each record that has a time and a revision.
fn for_each(path: &Path, mut visit: impl FnMut(&What, u64, i64)) -> Result<()> {
    let mut reader = RecordingReader::open(path)?;
    while let Some(records) = reader.next()? {
        for what in records.records.iter().filter_map(|record| record.what.as_ref()) {
            let time_and_revision = match what {
                What::Request(request) => request.ctx.map(|ctx| (ctx.now_ms, ctx.revision)),
                What::Question(question) => serde_json::from_str::<Value>(&question.question)
                    .ok()
                    .and_then(|input| input["ctx"]["now_ms"].as_u64().zip(input["ctx"]["revision"].as_i64())),
                What::Key(_) => None,
            };
            if let Some((at_ms, revision)) = time_and_revision {
                visit(what, at_ms, revision);
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::{
        PluginRecord, PluginRecordedMoment, PluginRecordedOp, PluginRecordedPut, PluginRecordedRequest, PluginRecords,
    };

    use super::*;
    use crate::recording::RecordingWriter;

    #[test]
    fn the_rate_follows_the_revisions() {
        let record = |(now_ms, revision, key): (u64, i64, &'static str)| {
            let put = PluginRecordedPut { key: key.into(), value_bytes: 100, ..PluginRecordedPut::default() };
            let ctx = Some(PluginRecordedMoment { now_ms, revision, ..PluginRecordedMoment::default() });
            let ops = vec![PluginRecordedOp { op: Some(Op::Put(put)) }];
            PluginRecord { what: Some(What::Request(PluginRecordedRequest { ctx, ops, ..Default::default() })) }
        };
        let records = [(5_000, 10, "a"), (8_000, 40, "a"), (5_900, 30, "b")].map(record).to_vec();
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("recording");
        let mut writer = RecordingWriter::create(&path, 1 << 20).unwrap();
        assert!(read(&path).err().unwrap().to_string().contains("spans no time"));
        writer.add(&PluginRecords { records, left_out: 0 }).unwrap();
        let load = read(&path).unwrap();
        assert_eq!((load.start_ms, load.period_ms, load.writes_per_s), (5_000, 3_000, 10.0));
        assert_eq!((load.factors, load.value_bytes, load.keys), (vec![2.0, 0.0, 1.0], Some(100), Some(2)));
    }
}
