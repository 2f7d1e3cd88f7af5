//! `kuorum backup`: backups that a member takes, and those in a directory.

mod arguments;
mod member;
mod show;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, anyhow};
use kuorum_config::age::Keys;
use kuorum_maintenance::backup::{self, Moment, Wanted};
use kuorum_proto::kuorum::v1::BackupTakeRequest;

use self::arguments::{Action, Mistake, Output, Request};
use super::plugin::keeper::{self, Keeper};
use super::plugin::output;
use super::plugin::trial::Scratch;
use super::{access, snapshot};
use crate::server::Source;

/// How many faults of backups are named.
const FAULTS_SHOWN: usize = 10;

/// Carries out `kuorum backup` with these arguments.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let Request { word, action, output: format } = match arguments::parse(arguments) {
        Ok(request) => request,
        Err(Mistake::Help) => {
            let usage = [arguments::USAGE, access::USAGE, arguments::USAGE_OF_FILES, keeper::USAGE].concat();
            // A reader that has closed the pipe has seen enough.
            io::stdout().write_all(usage.as_bytes()).ok();
            return ExitCode::SUCCESS;
        }
        Err(Mistake::Said(mistake)) => {
            output::say(&format!("kuorum backup: {mistake}; see kuorum backup --help"));
            return ExitCode::from(2);
        }
    };
    let action = match action {
        Action::Restore(arguments) => return snapshot::run(arguments.into_iter()),
        action => action,
    };
    match carry_out(action, format).and_then(|()| output::check_written().context("standard output can't be written")) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            output::say(&format!("kuorum backup {word}: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn carry_out(action: Action, format: Output) -> anyhow::Result<()> {
    match action {
        Action::Now { is_full, accepts_loss, member } => {
            show::taken(member::take(&member, BackupTakeRequest { full: is_full, accept_loss: accepts_loss })?, format);
        }
        Action::ListOfMember(member) => show::list_of_member(member::list(&member)?, format),
        Action::List(component, flags) if keeper::is_component(&component) => {
            show::list(&Keeper::open(&component, &flags)?.list()?, format);
        }
        Action::List(dir, of_plugin) => {
            check_is_needed(&dir, &of_plugin)?;
            show::list(&backup::inventory(&dir, None)?, format);
        }
        Action::Verify { dir: component, of_plugin, identity, work_dir } if keeper::is_component(&component) => {
            let copies = Scratch::within(&work_dir)?;
            Keeper::open(&component, &of_plugin)?.fetch(Wanted { moment: Moment::Newest, cluster: None }, &copies.0)?;
            let verify = Action::Verify { dir: copies.0.clone(), of_plugin: Vec::new(), identity, work_dir };
            carry_out(verify, format)?;
        }
        Action::Verify { dir, of_plugin, identity, work_dir } => {
            check_is_needed(&dir, &of_plugin)?;
            let keys = Keys::read(identity.as_deref()).map_err(anyhow::Error::msg)?;
            let (inventory, faults) = backup::check(&dir, &keys).with_context(|| dir.display().to_string())?;
            inventory.gaps().iter().for_each(|gap| output::say(&format!("There is a gap: {gap}")));
            let route = inventory.newest().map_err(|error| anyhow!("{}: {error}", dir.display()));
            let tried = route.and_then(|route| try_one(&dir, (&route[route.len() - 1].id, keys), &work_dir, format));
            if faults.is_empty() {
                return tried;
            }
            let more = match faults.len().saturating_sub(FAULTS_SHOWN) {
                0 => String::new(),
                more => format!("; and {more} more"),
            };
            return Err(anyhow!("{}: {}{more}", dir.display(), faults[..faults.len().min(FAULTS_SHOWN)].join("; ")));
        }
        Action::VerifyForMember { dir, id, work_dir } => {
            backup::prepare_child()?;
            let text = io::read_to_string(io::stdin())?;
            let keys =
                if text.is_empty() { Keys::default() } else { Keys::parse(&text).map_err(anyhow::Error::msg)? };
            // The member has had all but the last one read before.
            try_one(&dir, (&id, keys), &work_dir, format)?;
        }
        Action::Restore(_) => unreachable!("handed to kuorum snapshot above"),
    }
    Ok(())
}

/// Refuses flags for a plugin where none is named.
pub(super) fn check_is_needed(place: &Path, of_plugin: &[(String, OsString)]) -> anyhow::Result<()> {
    match of_plugin.first() {
        Some((flag, _)) => Err(anyhow!("--{flag} is for a plugin, and {} is none", place.display())),
        None => Ok(()),
    }
}

/// Restores a backup for trial.
fn try_one(dir: &Path, (id, keys): (&str, Keys), work_dir: &Path, format: Output) -> anyhow::Result<()> {
    let open = || {
        let incoming = backup::open_one(dir, id, keys).with_context(|| dir.display().to_string())?;
        Ok(Source { incoming, name: dir, bump_revision: 0 })
    };
    show::verified(id, &snapshot::restore_and_remove(open, work_dir)?, format);
    Ok(())
}
