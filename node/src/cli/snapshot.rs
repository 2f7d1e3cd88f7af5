//! `kuorum snapshot`: backups of a store, and new data directories made of them.
//!
//! It takes the flags of `etcdctl snapshot` and `etcdutl snapshot`, and prints what they print. `save` speaks to a
//! member. The others work on files alone.

mod arguments;
mod output;
mod save;

use std::ffi::OsString;
use std::io::{self, Write as _};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use kuorum_config::{Command, Config, RestoreConfig, RestoreMoment};
use kuorum_maintenance::backup::Wanted;
use kuorum_maintenance::snapshot::{Contents, Restored};

use self::arguments::{Action, Mistake};
use super::access;
use super::backup::check_is_needed;
use super::plugin::keeper::{self, Keeper};
use super::plugin::trial::Scratch;
use crate::server::{self, Source};

/// Carries out `kuorum snapshot` with these arguments.
pub fn run(arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let (word, action) = match arguments::parse(arguments) {
        Ok(request) => request,
        Err(Mistake::Help) => {
            // A reader that has closed the pipe has seen enough.
            let usage = [arguments::USAGE, access::USAGE, arguments::USAGE_OF_FILES].concat();
            io::stdout().write_all(usage.as_bytes()).ok();
            return ExitCode::SUCCESS;
        }
        Err(Mistake::Said(mistake)) => {
            super::say(&format!("kuorum snapshot: {mistake}; see kuorum snapshot --help"));
            return ExitCode::from(2);
        }
    };
    match carry_out(action) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            super::say(&format!("kuorum snapshot {word}: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

fn carry_out(action: Action) -> anyhow::Result<()> {
    let text = match action {
        Action::Save { file, endpoint, access } => save::save(&endpoint, &access, &file)?,
        Action::Status { file, format } => {
            let contents = Contents::read(&file).with_context(|| file.display().to_string())?;
            output::contents(&contents, format)
        }
        Action::Restore { flags, of_plugin, work_dir, format } => {
            let config = configuration(flags)?;
            let from = config.restore.as_ref().context("no snapshot is named")?;
            let restored = match keeper::is_component(&from.file) {
                true => restore_kept(&config, from, &of_plugin, work_dir.as_deref())?,
                false if work_dir.is_some() => {
                    bail!("--work-dir is for a plugin that keeps backups, and {} is none", from.file.display())
                }
                false => {
                    check_is_needed(&from.file, &of_plugin)?;
                    server::into_new_dir(&config, from)?
                }
            };
            restored.report().iter().for_each(|line| super::say(line));
            output::restored(&restored, format)
        }
        Action::Verify { file, skip_hash_check, identity, work_dir, format } => {
            let (moment, cluster) = (RestoreMoment::Newest, None);
            let from = RestoreConfig { file, moment, cluster, skip_hash_check, identity, bump_revision: 0 };
            output::restored(&restore_and_remove(|| server::open_snapshot(&from), &work_dir)?, format)
        }
    };
    match io::stdout().write_all(kuorum_base::trace::escaped_lines(&text).as_bytes()) {
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            Err(error).context("standard output can't be written")
        }
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Restores from a plugin that keeps backups. They are copied first, to a place beside the new data unless another is named.
fn restore_kept(
    config: &Config,
    from: &RestoreConfig,
    flags: &[(String, OsString)],
    work_dir: Option<&Path>,
) -> anyhow::Result<Restored> {
    server::check_is_new(config)?;
    let data_dir = std::path::absolute(&config.member.data_dir)?;
    let work_dir = std::path::absolute(work_dir.or(data_dir.parent()).unwrap_or(&data_dir))?;
    if work_dir.starts_with(&data_dir) {
        bail!("--work-dir {} is in the new data directory: name another place", work_dir.display());
    }
    let copies = Scratch::within(&work_dir)?;
    Keeper::open(&from.file, flags)?.fetch(Wanted { moment: from.moment.into(), cluster: from.cluster }, &copies.0)?;
    server::into_new_dir(config, &RestoreConfig { file: copies.0.clone(), cluster: None, ..from.clone() })
}

/// The configuration that the server makes of these flags.
fn configuration(flags: Vec<OsString>) -> anyhow::Result<Config> {
    match kuorum_config::parse(flags.into_iter(), std::iter::empty()) {
        Ok(Command::Serve(config, _)) => Ok(*config),
        Ok(Command::PrintVersion | Command::PrintHelp(_)) => bail!("no snapshot is named"),
        Err(error) => bail!("{error}"),
    }
}

/// Restores a snapshot into a directory that is removed again.
pub(super) fn restore_and_remove<'a>(
    open: impl FnOnce() -> anyhow::Result<Source<'a>>,
    work_dir: &Path,
) -> anyhow::Result<Restored> {
    let scratch = Scratch::within(work_dir)?;
    let mut config = configuration(Vec::new())?;
    config.member.data_dir.clone_from(&scratch.0);
    server::make_new_dir(&config, open)
}
