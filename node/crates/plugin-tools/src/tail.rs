//! `tail`: shows what a plugin decides and logs on one member, as it happens, and before that its history on all.

mod callers;

use std::time::Duration;

use kuorum_base::clock::date;
use kuorum_client::connection::{MemberConnection, is_auth_error};
use kuorum_client::output::{self, OutputFormat, key_text, mode_text};
use kuorum_proto::kuorum::v1::{
    PluginHistory, PluginInspectRequest, PluginTailLine, PluginTailRequest, PluginTailWhat,
};
use serde_json::json;
use tonic::{Status, Streaming};

use super::arguments::TailArgs;

/// Runs until the member stops, the user is no longer root, or standard output is closed.
pub(super) async fn tail(
    connection: &mut MemberConnection,
    output: OutputFormat,
    args: &TailArgs,
) -> anyhow::Result<()> {
    let name = &args.name;
    let request = PluginTailRequest { name: name.to_owned() };
    let mut lines = connection.call(async |client| client.tail(request.clone()).await).await?;
    // The history is read second, so no line falls between the two.
    let past = match args.since {
        Some(since) => show_history(connection, output, name, since).await?,
        None => Vec::new(),
    };
    loop {
        let _token = connection.keep_token_alive();
        let shown = tokio::select! {
            shown = show(&mut lines, output, &past) => shown,
            never = callers::explain(connection.service.clone(), name, output) => never,
        };
        match shown {
            Ok(()) => return Ok(()),
            Err(status) if is_auth_error(&status) => connection.log_in().await?,
            Err(status) => return Err(connection.error_of(&status)),
        }
        lines = connection.call(async |client| client.tail(request.clone()).await).await?;
        output::say("logged in again; lines during the login may be missing");
    }
}

/// Returns the lines of the connection's own member.
async fn show_history(
    connection: &MemberConnection,
    output: OutputFormat,
    name: &str,
    since: Duration,
) -> anyhow::Result<Vec<PluginTailLine>> {
    let history_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX).max(1);
    let request = PluginInspectRequest { name: name.to_owned(), serializable: true, history_ms, history_lines_max: 0 };
    let inspected = connection.clone().call(async |client| client.inspect(request).await).await?;
    let PluginHistory { mut lines, gaps } = history_of(inspected.history);
    output::warn(&gaps);
    _ = lines.iter().all(|line| write(line, output));
    lines.retain(|line| line.member_id == inspected.member_id);
    Ok(lines)
}

pub(super) fn history_of(answered: Option<PluginHistory>) -> PluginHistory {
    let gap = "the member that was asked runs an older build, which keeps no history";
    answered.unwrap_or_else(|| PluginHistory { lines: Vec::new(), gaps: vec![gap.to_owned()] })
}

async fn show(
    lines: &mut Streaming<PluginTailLine>,
    output: OutputFormat,
    past: &[PluginTailLine],
) -> Result<(), Status> {
    while let Some(line) = lines.message().await? {
        let is_same = |old: &PluginTailLine| {
            (old.first_ms..=old.unix_ms).contains(&line.unix_ms) && (&old.text, &old.key) == (&line.text, &line.key)
        };
        if !past.iter().any(is_same) && !write(&line, output) {
            break;
        }
    }
    Ok(())
}

/// Prints a line. Returns false if standard output is closed.
fn write(line: &PluginTailLine, output: OutputFormat) -> bool {
    match output {
        OutputFormat::Json => output::try_line(&as_json(line).to_string()),
        OutputFormat::Table => output::try_line(&as_text(line)),
    }
}

fn what_text(line: &PluginTailLine) -> &'static str {
    match line.what() {
        PluginTailWhat::Verdict => "verdict",
        PluginTailWhat::Plan => "plan",
        PluginTailWhat::Log => "log",
        PluginTailWhat::Failure => "failure",
    }
}

pub(super) fn as_json(line: &PluginTailLine) -> serde_json::Value {
    let mut value = json!({
        "unix_ms": line.unix_ms,
        "plugin": line.plugin,
        "revision": line.revision,
        "mode": mode_text(line.mode()),
        "kind": line.kind,
        "what": what_text(line),
        "operation": line.operation,
        "key": key_text(&line.key),
        "more_operations": line.more_operations,
        "verdict": line.verdict,
        "code": line.code,
        "level": line.level,
        "text": line.text,
        "elapsed_us": line.elapsed_us,
        "fuel": line.fuel,
        "left_out": line.left_out,
        "inputs": line.inputs,
        "next_call_ms": line.next_call_ms,
    });
    if line.member_id != 0 {
        value["member"] = json!({ "id": format!("{:x}", line.member_id), "name": line.member_name });
        (value["repeats"], value["first_ms"]) = (line.repeats.into(), line.first_ms.into());
    }
    value
}

/// Returns a line for people: time of day (UTC), revision, mode, and what happened. Empty fields are left out. A line
/// of the history also has its date and its member.
pub(super) fn as_text(line: &PluginTailLine) -> String {
    let mut fields = match line.member_id {
        0 => vec![time_of_day(line.unix_ms)],
        _ => vec![date::text(line.unix_ms.unsigned_abs()), output::sanitize(&line.member_name)],
    };
    fields.push(format!("{}/{}", line.plugin, line.revision));
    fields.push(mode_text(line.mode()).to_owned());
    let mut push = |text: &str| {
        if !text.is_empty() {
            fields.push(text.to_owned());
        }
    };
    match line.what() {
        PluginTailWhat::Verdict => {}
        PluginTailWhat::Plan | PluginTailWhat::Failure => push(what_text(line)),
        PluginTailWhat::Log => push(&line.level),
    }
    push(&line.operation);
    push(&key_text(&line.key));
    if line.more_operations > 0 {
        push(&format!("(+{})", line.more_operations));
    }
    push(&line.verdict);
    push(&line.code);
    if line.elapsed_us > 0 {
        push(&format!("{} us", line.elapsed_us));
    }
    // The text must not break the line.
    push(&output::sanitize(&line.text));
    if !line.inputs.is_empty() {
        let next = time_of_day(line.next_call_ms + 500);
        push(&format!("[given {}; next call at {next:.8}]", output::sanitize(&line.inputs)));
    }
    if line.repeats > 0 {
        push(&format!("[{} times since {}]", line.repeats + 1, date::text(line.first_ms.unsigned_abs())));
    }
    if line.left_out > 0 {
        push(&format!("[{} lines before this one were left out]", line.left_out));
    }
    fields.join(" ")
}

/// Returns the time of day in UTC.
pub(super) fn time_of_day(unix_ms: i64) -> String {
    let ms = unix_ms.rem_euclid(86_400_000);
    let seconds = ms / 1_000;
    let ms = ms % 1_000;
    format!("{:02}:{:02}:{:02}.{ms:03}", seconds / 3_600, seconds / 60 % 60, seconds % 60)
}

#[cfg(test)]
mod tests {
    use kuorum_proto::kuorum::v1::PluginMode;

    use super::*;

    #[test]
    fn a_line_says_what_there_is_to_say() {
        let mut line = PluginTailLine {
            unix_ms: 1_796_229_561_407,
            plugin: "guard".to_owned(),
            revision: 2,
            mode: PluginMode::Enforce.into(),
            kind: "admission".to_owned(),
            operation: "put".to_owned(),
            key: b"/a/b"[..].into(),
            more_operations: 2,
            verdict: "deny".to_owned(),
            code: "invalid-argument".to_owned(),
            text: "too long".to_owned(),
            elapsed_us: 12,
            left_out: 7,
            ..PluginTailLine::default()
        };
        let expected = "16:39:21.407 guard/2 enforce put /a/b (+2) deny invalid-argument 12 us too long \
                        [7 lines before this one were left out]";
        assert_eq!(as_text(&line), expected);
        assert_eq!(as_json(&line)["what"], "verdict");
        line = PluginTailLine { unix_ms: 5, plugin: "guard".to_owned(), revision: 2, text: "a\nb".to_owned(), ..line };
        line.set_what(PluginTailWhat::Log);
        (line.level, line.left_out) = ("warn".to_owned(), 0);
        line.operation.clear();
        line.verdict.clear();
        assert!(as_text(&line).starts_with("00:00:00.005 guard/2 enforce warn"), "{}", as_text(&line));
        assert!(as_text(&line).ends_with("a b"));
    }
}
