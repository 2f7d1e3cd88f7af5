//! Checks that a new object has the encryption and the lock that its upload has asked for.
//!
//! Some servers accept the headers for both, and ignore them. So only what the server reports about an object counts.

use kuorum_plugin_sdk::{Failure, host::log};
use kuorum_plugin_xml::element;

use crate::{
    answer::{Answer, unfit},
    bucket::{Bucket, Call},
    config::{ENCRYPTION_HEADER, Encryption, KMS_KEY_HEADER},
    lock::{MODE_HEADER, Retention, UNTIL_HEADER},
    moment::Moment,
};

const FORBIDDEN: u16 = 403;

/// The lock that a server reports for an object.
pub(crate) enum ReportedLock {
    Locked {
        mode: String,
        until: Moment,
    },
    /// With the reason to think so.
    Unlocked(String),
    /// The credentials may not read it.
    Unreadable,
}

/// Confirms the encryption of an object. `stored` is the response to the request that has completed it, unless that
/// was lost.
pub(crate) fn encryption(bucket: &Bucket, key: &str, stored: Option<&Answer>) -> Result<(), Failure> {
    let Some(wanted) = &bucket.0.encryption else { return Ok(()) };
    if stored.is_some_and(|stored| encryption_mismatch(wanted, stored).is_none()) {
        return Ok(());
    }

    // Not every server repeats the encryption in that response.
    let object = head(bucket, key)?;
    let Some(report) = object.as_ref().or(stored) else {
        return Err(unfit("was lost, and the encryption can't be confirmed without the permission s3:GetObject"));
    };
    encryption_mismatch(wanted, report).map_or(Ok(()), |mismatch| {
        Err(Failure::Permanent(format!(
            "the server has not encrypted the backup as asked: {mismatch}; correct `encryption`, or remove it and \
             encrypt with --backup-recipients"
        )))
    })
}

fn encryption_mismatch(wanted: &Encryption, answer: &Answer) -> Option<String> {
    let Some(mode) = answer.header(ENCRYPTION_HEADER) else {
        return Some("it reports no encryption".to_owned());
    };
    if !mode.eq_ignore_ascii_case(&wanted.mode) {
        return Some(format!("it reports the mode {mode}, and not {}", wanted.mode));
    }

    let wanted_key = wanted.kms_key_id.as_deref()?;
    match answer.header(KMS_KEY_HEADER) {
        Some(key) if may_be_same_key(wanted_key, key) => None,
        Some(key) => Some(format!("it reports the key {key}, and not {wanted_key}")),
        None => Some(format!("it does not report the key {wanted_key}")),
    }
}

/// AWS reports a key by its ARN, whichever way the request has named it. Only KMS knows the key behind an alias.
fn may_be_same_key(wanted: &str, reported: &str) -> bool {
    let is_alias = |key: &str| key.starts_with("alias/") || key.contains(":alias/");
    let is_arn_of = |arn: &str, id: &str| arn.strip_suffix(id).is_some_and(|start| start.ends_with(['/', ':']));
    let is_same = wanted == reported || is_arn_of(reported, wanted) || is_arn_of(wanted, reported);
    is_same || (is_alias(wanted) && !is_alias(reported) && !reported.is_empty())
}

/// Confirms the lock of a new object.
pub(crate) fn lock(bucket: &Bucket, key: &str, wanted: Retention) -> Result<(), Failure> {
    match reported_lock(bucket, key)? {
        ReportedLock::Locked { mode, .. } if !mode.eq_ignore_ascii_case(wanted.mode.as_str()) => {
            Err(not_locked(key, &format!("it reports the mode {mode}, and not {}", wanted.mode.as_str())))
        }
        reported => reported.require_until(key, wanted.until),
    }
}

/// Asks the server for the lock of an object. No response to an upload has it.
pub(crate) fn reported_lock(bucket: &Bucket, key: &str) -> Result<ReportedLock, Failure> {
    let object = head(bucket, key)?;
    let in_headers =
        object.and_then(|object| ReportedLock::of(object.header(MODE_HEADER), object.header(UNTIL_HEADER)));
    if let Some(lock) = in_headers {
        return Ok(lock);
    }

    // Without the permission to read locks, S3 leaves those headers out. This request tells that from a missing lock.
    let asked = bucket.ask(&Call::new("GET", key, "?retention"), |answer| {
        if answer.0.status == FORBIDDEN {
            return Ok(ReportedLock::Unreadable);
        }
        let answer = answer.accepted()?;
        let lock = ReportedLock::of(element(answer.text(), "Mode"), element(answer.text(), "RetainUntilDate"));
        Ok(lock.unwrap_or_else(|| ReportedLock::Unlocked("it reports no lock".to_owned())))
    });
    match asked {
        Err(refusal @ Failure::Permanent(_)) => Ok(ReportedLock::Unlocked(format!("it reports no lock ({refusal})"))),
        outcome => outcome,
    }
}

impl ReportedLock {
    fn of(mode: Option<&str>, until: Option<&str>) -> Option<Self> {
        Some(Self::Locked { mode: mode?.to_owned(), until: Moment::of_list(until?)? })
    }

    /// Fails if the lock is known to end before `wanted`.
    pub(crate) fn require_until(self, key: &str, wanted: Moment) -> Result<(), Failure> {
        match self {
            Self::Locked { until, .. } if until >= wanted => Ok(()),
            Self::Locked { until, .. } => {
                Err(not_locked(key, &format!("its lock ends at {}, and not at {}", until.text(), wanted.text())))
            }
            Self::Unlocked(why) => Err(not_locked(key, &why)),
            // The lock is probably there, and a backup is worth more than its confirmation.
            Self::Unreadable => {
                let message = "the lock of a backup can't be confirmed: grant the permission s3:GetObjectRetention";
                log::warn(message, &[("object", key)]);
                Ok(())
            }
        }
    }
}

fn not_locked(key: &str, mismatch: &str) -> Failure {
    let id = crate::name::id(key);
    Failure::Permanent(format!(
        "the server has not locked {id} as asked: {mismatch}; use a bucket with Object Lock, or remove `lock`"
    ))
}

/// Sends a HEAD request for an object that was just written. `None` if the credentials may not read it.
fn head(bucket: &Bucket, key: &str) -> Result<Option<Answer>, Failure> {
    bucket.ask(&Call::new("HEAD", key, ""), |answer| match answer.0.status {
        FORBIDDEN => Ok(None),
        404 => Err(unfit("does not have an object that was just written")),
        _ => answer.accepted().map(Some),
    })
}
