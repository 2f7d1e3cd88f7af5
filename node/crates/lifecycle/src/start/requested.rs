//! The forced start that [`crate::force_request`] asks for.

use anyhow::Result;
use kuorum_base::clock::unix_ms;
use kuorum_base::warn;

use super::{Opened, StartParts};
use crate::dir::{LOCK_TIMEOUT, Marker, MemberDir};
use crate::force_request::{ForceRequest, Progress};
use crate::plan::ForceFlag;

/// Makes the forced start that an operator has asked for. Returns `None` if the member is to start as usual.
///
/// # Errors
/// If the forced start has failed halfway. The next start resumes it.
pub fn run_if_requested(parts: &StartParts<'_>) -> Result<Option<Opened>> {
    let dir = MemberDir::of(parts.config);
    // The usual start reports a directory that can't be read.
    let Ok(Some(request)) = ForceRequest::read(&dir) else { return Ok(None) };
    let lock = dir.lock(LOCK_TIMEOUT)?;
    if !request.is_due(unix_ms(), dir.has(Marker::Forcing)) {
        if matches!(request.progress, Progress::Requested | Progress::Begun) {
            warn!("an old request of `kuorum member force-new-cluster` has expired, and is ignored");
        }
        dir.remove(Marker::ForceRequest)?;
        return Ok(None);
    }
    if request.progress == Progress::Requested {
        // The operator asks anew, whatever has become of an earlier attempt.
        dir.set_force_flag(ForceFlag::New)?;
        request.save(&dir, Progress::Begun)?;
    }
    drop(lock);

    let (mut config, mut options) = (parts.config.clone(), parts.options.clone());
    config.cluster.force_new = true;
    options.has_automatic_bump = true;
    let outcome = super::run(&StartParts { config: &config, options: &options, ..*parts });

    // The start has pinned the directory.
    let dir = MemberDir::of(parts.config);
    match outcome {
        Ok(mut opened) => {
            request.save(&dir, Progress::Done)?;
            // No flag is left behind, so its record is not needed.
            dir.set_force_flag(ForceFlag::New)?;
            parts.state.update(|state| (state.force_flag_file, state.has_leftover_force) = (None, false));
            opened.location.config.cluster.force_new = false;
            Ok(Some(opened))
        }
        Err(error) if dir.has(Marker::Forcing) && dir.force_flag()? != ForceFlag::Refused => Err(error),
        Err(error) => {
            warn!("the forced start has failed; the member starts as usual", error = format!("{error:#}"));
            request.save(&dir, Progress::Refused(reason_of(&error)))?;
            Ok(None)
        }
    }
}

/// The remedy of a refusal speaks of the flag, which this operator has not used.
fn reason_of(error: &anyhow::Error) -> String {
    match error.downcast_ref::<super::ForceRefused>() {
        Some(super::ForceRefused(wait_report)) => format!("{}; see `kuorum status`", wait_report.reason),
        None => format!("{error:#}"),
    }
}
