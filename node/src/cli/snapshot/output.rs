//! The output of the snapshot commands, in etcdutl's formats.

use kuorum_base::clock::date;
use kuorum_base::size;
use kuorum_snapshot::{RestoreSummary, SnapshotStatus};
use serde_json::json;

use super::SnapshotFormat;

/// One column: its heading in `table`, its name in `fields`, and its value.
struct Column {
    heading: &'static str,
    field: &'static str,
    text: String,
    /// The text for the format `fields`, if it differs.
    exact: Option<String>,
}

fn column(heading: &'static str, field: &'static str, text: impl ToString) -> Column {
    Column { heading, field, text: text.to_string(), exact: None }
}

pub(super) fn contents(contents: &SnapshotStatus, format: SnapshotFormat) -> String {
    let SnapshotStatus { hash, revision, keys, file_bytes, version, policy } = contents;
    if format == SnapshotFormat::Json {
        let policy = if policy.is_empty() { String::new() } else { format!(",\"policy\":{}", policy.to_json()) };
        // In etcd's order, which json! would not keep.
        return format!(
            "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{keys},\"totalSize\":{file_bytes},\
             \"version\":{}{policy}}}\n",
            json!(version)
        );
    }
    let cells = [
        Column { exact: Some(hash.to_string()), ..column("HASH", "Hash", format!("{hash:x}")) },
        column("REVISION", "Revision", revision),
        column("TOTAL KEYS", "Keys", keys),
        Column { exact: Some(file_bytes.to_string()), ..column("TOTAL SIZE", "Size", size::etcdutl(*file_bytes)) },
        column("VERSION", "Version", version),
    ];
    render(&cells, format)
}

pub(super) fn restored(restored: &RestoreSummary, format: SnapshotFormat) -> String {
    let RestoreSummary { revision, compacted, keys, hash, .. } = restored;
    if format == SnapshotFormat::Json {
        let revision = revision.0;
        let compacted = compacted.0;
        let value = json!({
            "hash": hash,
            "revision": revision,
            "compactRevision": compacted,
            "totalKey": keys,
            "time": restored.at_ms.map(date::exact),
            "passedOver": restored.passed_over,
            "authEnabled": restored.is_auth_enabled,
            "policy": restored.policy.to_json(),
        });
        return format!("{value}\n");
    }
    let cells = [
        column("HASHKV", "HashKV", hash),
        column("REVISION", "Revision", revision),
        column("COMPACT REVISION", "CompactRevision", compacted),
        column("TOTAL KEYS", "Keys", keys),
    ];
    render(&cells, format)
}

fn render(cells: &[Column], format: SnapshotFormat) -> String {
    match format {
        SnapshotFormat::Fields => {
            let line =
                |column: &Column| format!("\"{}\" : {}\n", column.field, column.exact.as_ref().unwrap_or(&column.text));
            cells.iter().map(line).collect()
        }
        SnapshotFormat::Table => table(cells),
        SnapshotFormat::Simple | SnapshotFormat::Json => {
            let texts: Vec<&str> = cells.iter().map(|column| column.text.as_str()).collect();
            format!("{}\n", texts.join(", "))
        }
    }
}

/// A table of one row, with centred headings and right-aligned values.
fn table(cells: &[Column]) -> String {
    let widths = cells.iter().map(|column| column.heading.len().max(column.text.len()));
    let columns: Vec<(&Column, usize)> = cells.iter().zip(widths).collect();
    let rule = |left: &str, middle: &str, right: &str| {
        let lines: Vec<String> = columns.iter().map(|(_, width)| "─".repeat(width + 2)).collect();
        format!("{left}{}{right}\n", lines.join(middle))
    };
    let headings: String = columns.iter().map(|(column, width)| format!("│ {:^width$} ", column.heading)).collect();
    let texts: String = columns.iter().map(|(column, width)| format!("│ {:>width$} ", column.text)).collect();
    [rule("┌", "┬", "┐"), headings, "│\n".into(), rule("├", "┼", "┤"), texts, "│\n".into(), rule("└", "┴", "┘")]
        .concat()
}

#[cfg(test)]
mod tests {
    use kuorum_snapshot::{PolicyReport, PolicyState};
    use kuorum_store::mvcc::revision::Revision;

    use super::*;

    #[test]
    fn a_file_is_shown_as_etcdutl_shows_it() {
        // Printed by etcdutl 3.7.3 of a file with these figures.
        let file = SnapshotStatus {
            hash: 0x41c6_a4df,
            revision: Revision(6),
            keys: 2,
            file_bytes: 20_480,
            version: "3.7.0".to_owned(),
            policy: PolicyReport::none(PolicyState::Absent),
        };
        assert_eq!(contents(&file, SnapshotFormat::Simple), "41c6a4df, 6, 2, 20 kB, 3.7.0\n");
        assert_eq!(
            contents(&file, SnapshotFormat::Table),
            "\
┌──────────┬──────────┬────────────┬────────────┬─────────┐
│   HASH   │ REVISION │ TOTAL KEYS │ TOTAL SIZE │ VERSION │
├──────────┼──────────┼────────────┼────────────┼─────────┤
│ 41c6a4df │        6 │          2 │      20 kB │   3.7.0 │
└──────────┴──────────┴────────────┴────────────┴─────────┘
"
        );
        assert_eq!(
            contents(&file, SnapshotFormat::Json),
            "{\"hash\":1103537375,\"revision\":6,\"totalKey\":2,\"totalSize\":20480,\"version\":\"3.7.0\"}\n"
        );
        assert_eq!(
            contents(&file, SnapshotFormat::Fields),
            "\"Hash\" : 1103537375\n\"Revision\" : 6\n\"Keys\" : 2\n\"Size\" : 20480\n\"Version\" : 3.7.0\n"
        );
    }
}
