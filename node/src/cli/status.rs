//! `kuorum status`: the state of all members, and each problem with what to do. The serving member finds the problems;
//! this module prints them.

mod backups;
mod copies;
mod followers;
mod json;
mod printed_commands;
mod problems;
mod survey;
mod table;

use std::io::IsTerminal as _;
use std::process::ExitCode;

use anyhow::Result;
use clap::{Args, ValueEnum};
use kuorum_base::clock::date;
use kuorum_client::access::ClusterFlags;
use kuorum_client::connection::ClusterEndpoints;
use kuorum_client::exit_code;
use kuorum_client::output::{self, OutputFormat};
use kuorum_diagnosis::{group_by_cause, sentence_of};
use kuorum_proto::kuorum::v1::{
    CertificateStatus, ClusterEvent, ClusterStatusResponse, MemberStatus, Problem, Severity,
};

use self::followers::Followers;
use self::survey::Survey;

const EVENTS_SHOWN: usize = 8;

#[derive(Args, Debug)]
pub(super) struct StatusArgs {
    /// The least severe problem for which the exit code is 1.
    #[arg(long, value_name = "SEVERITY", default_value = "warning")]
    fail_on: FailOn,
    /// Explain each problem in full, with all its remedies and consequences, and show all facts about the cluster.
    #[arg(long, short)]
    verbose: bool,
    /// How many of the newest events to show (default: 8 for a healthy cluster or with --verbose; all in JSON).
    #[arg(long, value_name = "COUNT")]
    events: Option<usize>,
    /// The output format.
    #[arg(long, value_name = "FORMAT", default_value = "table")]
    output: OutputFormat,
    #[command(flatten)]
    cluster: ClusterFlags,
}

/// How much the table says.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Detail {
    /// The summary of each problem.
    Brief,
    /// Also the numbered steps of a recovery, which scripts read from the table.
    BriefWithSteps,
    Full,
}

impl Detail {
    fn choose(is_verbose: bool) -> Self {
        if is_verbose {
            Self::Full
        } else if std::io::stdout().is_terminal() {
            Self::Brief
        } else {
            Self::BriefWithSteps
        }
    }
}

#[derive(ValueEnum, Clone, Copy, Debug)]
enum FailOn {
    Warning,
    Critical,
}

/// Prints the status. The exit code is 0 unless a problem is at least as severe as `--fail-on`.
pub(super) fn execute(StatusArgs { fail_on, verbose, events, output, cluster }: StatusArgs) -> Result<ExitCode> {
    let members = cluster.resolve()?;
    let Survey { mut status, unknown } = match kuorum_client::block_on(survey::survey(&members)) {
        Ok(survey) => survey,
        Err(failure) => return followers::show_alone(&members, output, failure),
    };
    let followers = Followers::of_unreachable(&status)?;
    printed_commands::complete(&mut status, &members, output);
    status.groups = group_by_cause(&status);

    match output {
        OutputFormat::Json => {
            status.events.truncate(events.unwrap_or(usize::MAX));
            let mut value = json::status_json(&status, &unknown);
            value["etcd_followers"] = followers.json();
            output::json(&value);
        }
        OutputFormat::Table => {
            show_table(&mut status, Detail::choose(verbose), events);
            table::show_failed_endpoints(&unknown);
            followers.show();
        }
    }

    let failing_severity = match fail_on {
        FailOn::Warning => Severity::Warning,
        FailOn::Critical => Severity::Critical,
    };
    Ok(exit_code(status.health < failing_severity.into()))
}

/// Prints the members and the problems. The other facts and the events make way for any problem above a note.
fn show_table(status: &mut ClusterStatusResponse, detail: Detail, event_count: Option<usize>) {
    let has_room = detail == Detail::Full || status.health() == Severity::Ok;
    match event_count {
        Some(_) => status.events.retain(|event| !event.is_folded),
        // Scripts search the table for a problem's name, and must not find one that has ended.
        None => status.events.retain(|event| has_room && event.kind != "problem"),
    }
    status.events.truncate(event_count.unwrap_or(EVENTS_SHOWN));

    table::show_members(status, detail);
    table::show_facts(status, if has_room { Detail::Full } else { detail });
    table::show_events(&status.events);
    for line in problems::lines(&status.groups, detail) {
        output::line(&line);
    }
}

/// Returns the status that this command would show.
pub(super) async fn best_status(members: &ClusterEndpoints) -> Result<ClusterStatusResponse> {
    let mut status = survey::survey(members).await?.status;
    status.groups = group_by_cause(&status);
    Ok(status)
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

/// An older build sends its events without their sentences.
fn event_sentence(event: &ClusterEvent) -> String {
    if event.sentence.is_empty() { sentence_of(event) } else { event.sentence.clone() }
}

/// Returns the path of a problem's entry in the manual. The problem's alert has the same path as `runbook_url`.
fn runbook_of(problem: &Problem) -> String {
    format!("node/docs/troubleshooting.md#{}", problem.code)
}

/// Returns the date and time at which a certificate expires.
fn expiry_text(certificate: &CertificateStatus) -> String {
    date::text(u64::try_from(certificate.not_after_s).unwrap_or(0).saturating_mul(1_000))
}
