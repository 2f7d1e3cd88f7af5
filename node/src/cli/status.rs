//! `kuorum status`: the state of all members, and each problem with what to do. The serving member finds the problems;
//! this module prints them.

mod backups;
mod copies;
mod json;
mod printed_commands;
mod survey;
mod table;

use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, ValueEnum};
use kuorum_base::clock::date;
use kuorum_client::access::ClusterFlags;
use kuorum_client::exit_code;
use kuorum_client::output::{self, OutputFormat};
use kuorum_proto::kuorum::v1::{CertificateStatus, MemberStatus, Problem, Severity};

use self::survey::Survey;

const EVENTS_SHOWN: usize = 8;

#[derive(Args, Debug)]
pub(super) struct StatusArgs {
    /// The least severe problem for which the exit code is 1.
    #[arg(long, value_name = "SEVERITY", default_value = "warning")]
    fail_on: FailOn,
    /// How many of the newest events to show (default: a table shows 8 and leaves out the events about problems; JSON
    /// has all).
    #[arg(long, value_name = "COUNT")]
    events: Option<usize>,
    /// The output format.
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterFlags,
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum FailOn {
    Warning,
    Critical,
}

/// Prints the status. The exit code is 0 unless a problem is at least as severe as `--fail-on`.
pub(super) fn execute(StatusArgs { fail_on, events, output, cluster }: StatusArgs) -> Result<ExitCode> {
    let Survey { mut status, unknown } = kuorum_client::block_on(survey::survey(&cluster.resolve()?))?;

    if let Some(count) = events {
        status.events.truncate(count);
    } else if output == OutputFormat::Table {
        // Scripts search the table for a problem's name, and must not find one that has ended.
        status.events.retain(|event| event.kind != "problem");
        status.events.truncate(EVENTS_SHOWN);
    }

    match output {
        OutputFormat::Json => output::json(&json::status_json(&status, &unknown)),
        OutputFormat::Table => {
            table::show_cluster(&status);
            table::show_problems(&status.problems);
            table::show_failed_endpoints(&unknown);
        }
    }

    let failing_severity = match fail_on {
        FailOn::Warning => Severity::Warning,
        FailOn::Critical => Severity::Critical,
    };
    Ok(exit_code(status.health < failing_severity.into()))
}

fn severity_text(severity: Severity) -> &'static str {
    match severity {
        Severity::Ok => "ok",
        Severity::Note => "note",
        Severity::Warning => "warning",
        Severity::Critical => "critical",
    }
}

fn role(member: &MemberStatus) -> &'static str {
    match member {
        MemberStatus { is_reachable: false, .. } => "unreachable",
        MemberStatus { is_leader: true, .. } => "leader",
        MemberStatus { is_standby: true, .. } => "standby",
        MemberStatus { is_learner: true, .. } => "learner",
        _ => "follower",
    }
}

/// Returns the path of a problem's entry in the manual. The problem's alert has the same path as `runbook_url`.
fn runbook_of(problem: &Problem) -> String {
    format!("node/docs/troubleshooting.md#{}", problem.code)
}

/// Returns the date and time at which a certificate expires.
fn expiry_text(certificate: &CertificateStatus) -> String {
    date::text(u64::try_from(certificate.not_after_s).unwrap_or(0).saturating_mul(1_000))
}
