//! Interprets Azure's errors: whether a retry may help, and what the operator can do.

use std::time::Duration;

use kuorum_plugin_sdk::Failure;
use kuorum_plugin_sdk::host::outbound_http::Response;
use kuorum_plugin_xml::{element, lossy_text, unescaped};

/// The delay before the next backup attempt when the server stays busy or broken.
const RETRY_AFTER: Duration = Duration::from_secs(30);
/// Characters of the server's own text in a message.
const DETAIL_CHARS_MAX: usize = 300;

pub(crate) const NO_CONTAINER: &str = "the granted URL must end with the container's name, as in \
    https://ACCOUNT.blob.core.windows.net/CONTAINER; a folder goes into `prefix`";

/// The body of an error. A response to HEAD has none.
struct ErrorBody {
    code: String,
    message: String,
    /// The reason why a token is refused.
    detail: String,
}

impl ErrorBody {
    fn of(response: &Response) -> Self {
        let text = lossy_text(&response.body);
        // The fields of a body that is cut off still help.
        let fields = text.split_once("<Error").map_or("", |(_, fields)| fields);
        let field = |name| first_line(&unescaped(element(fields, name).unwrap_or_default()));
        Self {
            code: response.header("x-ms-error-code").map_or_else(|| field("Code"), first_line),
            message: field("Message"),
            detail: field("AuthenticationErrorDetail"),
        }
    }
}

/// Further lines have the request's id, or the string that was signed.
fn first_line(text: &str) -> String {
    let line = text.trim().lines().next().unwrap_or_default();
    let line = line.split(" String to sign").next().unwrap_or_default();
    line.trim_end_matches('.').chars().take(DETAIL_CHARS_MAX).collect()
}

/// Azure's error code. Empty if there is none.
pub(crate) fn error_code(response: &Response) -> String {
    if response.status < 300 { String::new() } else { ErrorBody::of(response).code }
}

/// The failure for a response with an error status.
pub(crate) fn refusal(action: &str, response: &Response) -> Failure {
    let (status, ErrorBody { code, message, detail }) = (response.status, ErrorBody::of(response));
    let advice = advice(status, &code);
    // Azure's message for a known code says less than the advice.
    let message = if advice.is_empty() { message.as_str() } else { "" };
    let reasons = [message, &detail, advice].into_iter().filter(|reason| !reason.is_empty());
    let reasons = reasons.collect::<Vec<_>>().join("; ");
    let space = if code.is_empty() { "" } else { " " };
    let colon = if reasons.is_empty() { "" } else { ": " };
    let why = format!("the server refuses to {action} ({status}{space}{code}){colon}{reasons}");
    match matches!(status, 408 | 429 | 500 | 502..=599) || code == "Md5Mismatch" {
        true => Failure::transient(why, RETRY_AFTER),
        false => Failure::Permanent(why),
    }
}

fn advice(status: u16, code: &str) -> &'static str {
    match (status, code) {
        (300..=399, _) => "a redirect is not followed; grant the final URL",
        (_, "BlobImmutableDueToPolicy") => "an immutability policy protects the blob until its retention period ends",
        (_, "BlobImmutableDueToLegalHold") => "a legal hold protects the blob until somebody clears the hold",
        (_, "SnapshotsPresent") => "the blob has snapshots, which Kuorum never deletes; delete them to let it go",
        (_, "LeaseIdMissing") => "another program holds a lease on the blob; release or break the lease",
        (_, "BlobArchived") => {
            "the blob is in the archive tier; rehydrate it with `az storage blob set-tier --tier Hot`, which takes hours, and \
             keep lifecycle rules from archiving backups"
        }
        (_, "BlobBeingRehydrated") => "the blob is leaving the archive tier, which takes hours; try again later",
        (_, "BlobAlreadyExists" | "ConditionNotMet") => "another blob has this name, and is not overwritten",
        (_, "ContainerNotFound") => "create the container, or correct the granted URL",
        (_, "InvalidUri" | "InvalidResourceName" | "InvalidQueryParameterValue") | (400, "") => NO_CONTAINER,
        (
            _,
            "AuthorizationPermissionMismatch" | "AuthorizationResourceTypeMismatch" | "AuthorizationServiceMismatch",
        ) => {
            "a SAS token must be for the container, with the permissions rwdl; an identity needs the role Storage Blob Data \
             Contributor"
        }
        (_, "AuthorizationSourceIPMismatch") => "issue a SAS token whose IP range has the addresses of all members",
        (_, "AuthorizationFailure") => {
            "check that the account's firewall admits this member, and that --credentials names a token for this container"
        }
        (_, "NoAuthenticationInformation" | "PublicAccessNotPermitted" | "ResourceNotFound") => {
            "check the granted URL, and that --credentials store=ENTRY names an entry with `azure`"
        }
        (_, "AuthenticationFailed") => "issue a new SAS token for this container, or check the identity",
        (401, _) => "check that the identity belongs to the tenant of the storage account",
        _ => "",
    }
}

/// The failure for a successful response that is unusable.
pub(crate) fn unfit(how: &str) -> Failure {
    Failure::transient(format!("the server's answer {how}"), RETRY_AFTER)
}
