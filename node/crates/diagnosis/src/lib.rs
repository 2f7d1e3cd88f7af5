//! Diagnosis: what `kuorum status`, the console and the metric `kuorum_problem` conclude from the members' reports.
//!
//! The entry is [`assess`]. It takes an [`Observation`], which has the reports and the time. It returns the status of
//! the cluster, with each problem and its remedy.
//!
//! - A client may learn more than the serving member. [`reassess`] adds the states that members have reported to it,
//!   and [`assess_states`] needs nothing else. [`commits_writes`] and [`split_brain_with`] judge an endpoint's answer.
//! - [`reported_problems`], [`open_problems`] and [`failing_plugins`] select what a member puts into its metrics and
//!   events. [`sentence_of`] words an event.
//! - [`Rollout`] says whether a release of the Helm chart is complete, and [`FailureWatch`] whether it has failed.
//! - [`redact`] removes from an observation what only root may see.
//! - [`ProblemCode`] names every problem. [`group_by_cause`] makes one headline of the problems that have one cause.
//!
//! A member describes itself in two ways. Its *report* has its figures, and needs a running server. Its *state* has its
//! phase and the end of its log, and is also available from a member that waits or has no quorum. The *serving member*
//! is the one that answers the request for the status.
//!
//! Each result depends on the arguments alone. This crate asks no member, reads no clock and sets no metric. The
//! service `Monitor` in `kuorum-api` gathers the reports and publishes the results.

mod alarm_problems;
mod assessment;
mod backup_lag;
mod backup_problems;
mod backup_targets;
mod causes;
mod certificate_problems;
mod codes;
mod desired_members;
mod disk_problems;
mod groups;
mod leader_priority;
mod member_problems;
mod plugin_problems;
mod pods;
mod problems;
mod quorum;
mod quorum_loss;
mod quorum_summary;
mod recovery_steps;
mod redaction;
mod refused_certificates;
mod remedies;
mod reporting;
mod restore_problems;
mod rollout;
mod rollout_failure;
mod sentences;
mod space_remedies;
mod standby;
mod state_json;
mod states;
mod timeline;

pub use self::assessment::{Observation, assess, assess_states, reassess, unreached_member};
pub use self::backup_lag::{is_target_unlisted, unsaved_age_ms};
pub use self::backup_problems::history_id;
pub use self::certificate_problems::CertificateRole;
pub use self::codes::{Draft, ProblemCode, problem};
pub use self::groups::group_by_cause;
pub use self::plugin_problems::failing_plugins;
pub use self::quorum::commits_writes;
pub use self::quorum_summary::NO_QUORUM_HEADLINE;
pub use self::redaction::redact;
pub use self::reporting::{OpenProblem, ProblemChange, open_problems, reported_problems};
pub use self::rollout::{PodAnswer, Rollout, RolloutState, WantedPod};
pub use self::rollout_failure::FailureWatch;
pub use self::sentences::{PluginChangeText, sentence_of};
pub use self::state_json::state_of;
pub use self::states::split_brain_with;
pub use self::timeline::merge_events;
