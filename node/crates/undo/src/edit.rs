//! `kuorum keys put` and `delete`: one write each, with the output of etcdctl.
//!
//! A write is sent once, to one member. Unlike the writes of a restore it has no compare, so a second attempt after an
//! unknown outcome could overwrite a later write of another client.

use std::ffi::OsString;
use std::io::{self, IsTerminal as _, Read as _};
use std::os::unix::ffi::OsStringExt as _;
use std::path::Path;

use anyhow::{Context as _, Error, Result, anyhow, bail, ensure};
use bytes::Bytes;
use clap::Args;
use kuorum_base::error_text::{CallFailure, TerseError, without_kuorum_prefix};
use kuorum_client::access::ClusterFlags;
use kuorum_client::connection::{MemberConnection, is_transport_error};
use kuorum_client::output::{self, OutputFormat, key_text};
use kuorum_client::units::size_text;
use kuorum_client::usage::UsageError;
use kuorum_net::channel::AuthChannel;
use kuorum_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest};
use serde_json::json;
use tonic::{Code, Response, Status};

use super::arguments::{self, KeyFlags, Selection, usage_error};
use super::cluster::{kv, range_request};
use super::write::is_quota_full;

/// The most bytes that are read from standard input. By default, a member accepts 1.5 MiB.
const VALUE_BYTES_MAX: u64 = 128 << 20;
const UNKNOWN_OUTCOME: &str =
    "the write may have been applied, and was not sent again: check with `kuorum keys get` before you repeat it";

#[derive(Args, Debug)]
pub(crate) struct PutArgs {
    /// The key. Write bytes as hex:00ff.
    #[arg(value_name = "KEY", value_parser = arguments::key)]
    written_key: Bytes,
    /// The value, taken literally (default: all of standard input). Put -- before a value that begins with a dash.
    value: Option<OsString>,
    #[command(flatten)]
    flags: WriteFlags,
}

#[derive(Args, Debug)]
pub(crate) struct DeleteArgs {
    #[command(flatten)]
    keys: KeyFlags,
    /// Confirm a delete with --all or with --prefix /.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    flags: WriteFlags,
}

#[derive(Args, Debug)]
struct WriteFlags {
    /// The output format.
    #[arg(short, long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    connection: ClusterFlags,
}

/// Runs `kuorum keys put`.
pub(super) fn put(PutArgs { written_key: key, value, mut flags }: PutArgs) -> Result<()> {
    ensure!(!key.is_empty(), usage_error("KEY is empty"));
    let value = match value {
        Some(value) => value.into_vec(),
        None => {
            flags.connection.note_input_file(Some(Path::new("/dev/stdin")));
            read_value()?
        }
    };

    let request = PutRequest { key: key.clone(), value: value.into(), ..PutRequest::default() };
    let response = send_once(&flags.connection, async |service| kv(service).put(request).await)?;
    let revision = response.header.unwrap_or_default().revision;
    output::json_or_line(flags.output, &json!({ "key": key_text(&key), "revision": revision }), "OK");
    Ok(())
}

/// Runs `kuorum keys delete`, which prints the number of deleted keys.
pub(super) fn delete(DeleteArgs { keys, yes, flags }: &DeleteArgs) -> Result<()> {
    let selection = keys.resolve()?;
    if !yes {
        refuse_whole_store(&selection)?;
    }

    let RangeRequest { key, range_end, .. } = range_request(selection.range());
    let request = DeleteRangeRequest { key, range_end, prev_kv: false };
    let response = send_once(&flags.connection, async |service| kv(service).delete_range(request).await)?;
    let revision = response.header.unwrap_or_default().revision;
    let deleted = response.deleted;
    output::json_or_line(flags.output, &json!({ "deleted": deleted, "revision": revision }), &deleted.to_string());
    Ok(())
}

/// Reads a value from standard input, byte for byte.
fn read_value() -> Result<Vec<u8>> {
    if io::stdin().is_terminal() {
        output::say("type the value, and end it with Ctrl-D");
    }

    let mut value = Vec::new();
    io::stdin().take(VALUE_BYTES_MAX + 1).read_to_end(&mut value).context("standard input can't be read")?;
    // An unset shell variable, or a failed command before a pipe, must not empty the key.
    ensure!(
        !value.is_empty(),
        usage_error("VALUE is missing, and standard input is empty: for an empty value, pass ''")
    );
    if value.len() as u64 > VALUE_BYTES_MAX {
        bail!("standard input has more than {}, which is too large for a value", size_text(VALUE_BYTES_MAX));
    }
    Ok(value)
}

/// Refuses `--all`, and the prefix that a shell makes of `"$UNSET/"`. In most stores, every key begins with a slash.
fn refuse_whole_store(selection: &Selection) -> Result<(), UsageError> {
    match selection {
        Selection::Prefix { prefix, .. } if prefix.is_empty() => {
            Err(usage_error("--all deletes every key: to confirm that, add --yes"))
        }
        Selection::Prefix { prefix, .. } if prefix == "/" => Err(usage_error(
            "--prefix / may delete every key, and can come from an unset shell variable: to confirm it, add --yes",
        )),
        Selection::Prefix { .. } | Selection::Key(_) => Ok(()),
    }
}

/// Sends a write to the first member that serves, and to no other.
fn send_once<T>(
    connection: &ClusterFlags,
    write: impl AsyncFnOnce(AuthChannel) -> Result<Response<T>, Status>,
) -> Result<T> {
    connection.run(async |member| match member.in_time(write(member.service.clone())).await {
        Ok(Ok(response)) => Ok(response.into_inner()),
        Ok(Err(status)) => Err(failure(member, &status)),
        Err(timeout) => Err(anyhow!("{timeout}; {UNKNOWN_OUTCOME}")),
    })
}

/// Returns the error of a write, which says whether it was refused or may have been applied.
fn failure(member: &MemberConnection, status: &Status) -> Error {
    if is_transport_error(status) {
        return anyhow!("the connection to {} broke; {UNKNOWN_OUTCOME}", member.endpoint);
    }

    let error = member.error_of(status);
    if !is_refusal(status) {
        anyhow!("{error}; {UNKNOWN_OUTCOME}")
    } else if is_quota_full(status) {
        anyhow!("refused: {error}; see `kuorum status`")
    } else {
        anyhow!("refused: {error}")
    }
}

/// Returns true if a member's answer proves that the write was not applied.
fn is_refusal(status: &Status) -> bool {
    let message = status.message();
    match status.code() {
        Code::InvalidArgument
        | Code::FailedPrecondition
        | Code::PermissionDenied
        | Code::Unauthenticated
        | Code::ResourceExhausted
        | Code::OutOfRange
        | Code::Unimplemented => true,
        // Kuorum's own errors with this code come from the admission check, such as that of a plugin that fails.
        Code::Unavailable => {
            without_kuorum_prefix(message) != message || TerseError::classify(message) == TerseError::NoLeader
        }
        _ => CallFailure::classify(message) == CallFailure::TooManyRequests,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_counts_as_refused_only_if_the_answer_proves_it() {
        for (code, message, expected) in [
            (Code::InvalidArgument, "/apps/web needs 1 to 9 replicas", true),
            (Code::Unavailable, "kuorum: plugin guard, which is enforced, is not ready on this member yet", true),
            (Code::Unavailable, "etcdserver: no leader", true),
            (Code::Unknown, "etcdserver: too many requests", true),
            (Code::Unavailable, "etcdserver: request timed out", false),
            (Code::Unavailable, "etcdserver: server stopped", false),
            (Code::Unavailable, "upstream connect error", false),
            (Code::Unknown, "context deadline exceeded", false),
            (Code::Cancelled, "", false),
        ] {
            assert_eq!(is_refusal(&Status::new(code, message)), expected, "{message}");
        }
    }
}
