//! `tail`: shows what a plugin decides and logs on one member, as it happens.

mod callers;

use kuorum_client::connection::{MemberConnection, is_auth_error};
use kuorum_client::output::{self, OutputFormat, key_text, mode_text};
use kuorum_proto::kuorum::v1::{PluginTailLine, PluginTailRequest, PluginTailWhat};
use serde_json::json;
use tonic::{Status, Streaming};

/// Runs until the member stops, the user is no longer root, or standard output is closed.
pub(super) async fn tail(connection: &mut MemberConnection, output: OutputFormat, name: &str) -> anyhow::Result<()> {
    let request = PluginTailRequest { name: name.to_owned() };
    let mut lines = connection.call(async |client| client.tail(request.clone()).await).await?;
    loop {
        let _token = connection.keep_token_alive();
        let shown = tokio::select! {
            shown = show(&mut lines, output) => shown,
            never = callers::explain(connection.service.clone(), name, output) => never,
        };
        match shown {
            Ok(()) => return Ok(()),
            Err(status) if is_auth_error(&status) => connection.log_in().await?,
            Err(status) => return Err(connection.error_of(&status)),
        }
        lines = connection.call(async |client| client.tail(request.clone()).await).await?;
        output::say("logged in again; lines of this moment may be missing");
    }
}

async fn show(lines: &mut Streaming<PluginTailLine>, output: OutputFormat) -> Result<(), Status> {
    while let Some(line) = lines.message().await? {
        let is_written = match output {
            OutputFormat::Json => output::try_line(&as_json(&line).to_string()),
            OutputFormat::Table => output::try_line(&as_text(&line)),
        };
        if !is_written {
            break;
        }
    }
    Ok(())
}

fn what_text(line: &PluginTailLine) -> &'static str {
    match line.what() {
        PluginTailWhat::Verdict => "verdict",
        PluginTailWhat::Plan => "plan",
        PluginTailWhat::Log => "log",
        PluginTailWhat::Failure => "failure",
    }
}

fn as_json(line: &PluginTailLine) -> serde_json::Value {
    json!({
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
    })
}

/// A line for people: time of day (UTC), revision, mode, and what happened. Empty fields are left out.
fn as_text(line: &PluginTailLine) -> String {
    let mut fields = vec![time_of_day(line.unix_ms), format!("{}/{}", line.plugin, line.revision)];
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
    if line.left_out > 0 {
        push(&format!("[{} lines before this one were left out]", line.left_out));
    }
    fields.join(" ")
}

/// The time of day in UTC.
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
