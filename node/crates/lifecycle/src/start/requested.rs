//! Makes the forced start that an operator has requested with `kuorum member force-new-cluster`.
//!
//! That command leaves a request in the data directory: see [`crate::force_request`]. The next start then acts once as
//! if it had `--force-new-cluster` and `--notify-clients`.

use anyhow::Result;
use kuorum_base::clock::unix_ms;
use kuorum_base::warn;

use super::forced::ForceRefused;
use super::{Opened, StartParts};
use crate::dir::{LOCK_TIMEOUT, Marker, MemberDir};
use crate::force_request::{ForceRequest, Progress};
use crate::plan::ForceFlag;

/// Makes a forced start if the data directory has a request for one, and returns the open data. Returns `None` if the
/// member is to start as usual: there is no request, it has expired, or the forced start was refused.
///
/// # Errors
/// If the forced start has failed halfway. The next start resumes it.
pub fn run_if_requested(parts: &StartParts<'_>) -> Result<Option<Opened>> {
    let dir = MemberDir::of(parts.config);
    // The usual start reports a directory that can't be read.
    let Ok(Some(request)) = ForceRequest::read(&dir) else { return Ok(None) };
    if !begin_if_due(&dir, &request)? {
        return Ok(None);
    }

    let mut config = parts.config.clone();
    config.cluster.force_new = true;
    let mut options = parts.options.clone();
    options.has_automatic_bump = true;
    let outcome = super::run(&StartParts { config: &config, options: &options, ..*parts });

    // The start has pinned the directory, so the earlier handle is outdated.
    let dir = MemberDir::of(parts.config);
    match outcome {
        Ok(mut opened) => {
            request.save(&dir, Progress::Done)?;

            // No flag is left behind in the configuration, so its record is not needed.
            dir.set_force_flag(ForceFlag::New)?;
            parts.state.update(|state| {
                state.force_flag_file = None;
                state.has_leftover_force = false;
            });
            opened.location.config.cluster.force_new = false;
            Ok(Some(opened))
        }
        Err(error) => {
            let has_failed_halfway = dir.has(Marker::Forcing) && dir.force_flag()? != ForceFlag::Refused;
            if has_failed_halfway {
                return Err(error);
            }

            let refusal = refusal_for_operator(&error);
            warn!(
                "the forced start that `kuorum member force-new-cluster` requested failed; the member starts as usual",
                error = refusal
            );
            request.save(&dir, Progress::Refused(refusal))?;
            Ok(None)
        }
    }
}

/// Records that the requested forced start has begun, and returns true. If the request has expired or is finished,
/// removes it instead, and returns false.
fn begin_if_due(dir: &MemberDir, request: &ForceRequest) -> Result<bool> {
    let _lock = dir.lock(LOCK_TIMEOUT)?;

    if !request.is_due(unix_ms(), dir.has(Marker::Forcing)) {
        if matches!(request.progress, Progress::Requested | Progress::Begun) {
            warn!("an old request of `kuorum member force-new-cluster` has expired, and is ignored");
        }
        dir.remove(Marker::ForceRequest)?;
        return Ok(false);
    }

    if request.progress == Progress::Requested {
        // This is a new request, so the outcome of an earlier attempt no longer counts.
        dir.set_force_flag(ForceFlag::New)?;
        request.save(dir, Progress::Begun)?;
    }
    Ok(true)
}

/// Returns the text that says to the operator why the requested forced start has failed. The usual remedy of a refusal
/// is left out, since it speaks of a flag that this operator has not used.
fn refusal_for_operator(error: &anyhow::Error) -> String {
    match error.downcast_ref::<ForceRefused>() {
        Some(ForceRefused(wait_report)) => {
            let reason = &wait_report.reason;
            format!(
                "{reason}; see `kuorum status`, and run `kuorum member force-new-cluster` again only if the other \
                 members are stopped or lost"
            )
        }
        None => format!("{error:#}"),
    }
}
