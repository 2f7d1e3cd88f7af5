//! Diagnosis: what `kuorum status`, the console and the metric `kuorum_problem` conclude from the members' reports.
//!
//! The entry is [`assess`]. It takes an [`Observation`], which has the reports and the time. It returns the status of
//! the cluster, with each problem and its remedy.
//!
//! - A client may learn more than the serving member. [`reassess`] adds the states that members have told it, and
//!   [`assess_states`] needs nothing else. [`commits_writes`] and [`split_brain_with`] judge an endpoint's answer.
//! - [`reported_problems`], [`open_problems`] and [`failing_plugins`] select what a member puts into its metrics and
//!   events. [`sentence_of`] words an event.
//! - [`Rollout`] says whether a release of the Helm chart is complete.
//! - [`CODES`] lists every problem.
//!
//! Each result depends on the arguments alone. This crate asks no member, reads no clock and sets no metric. The
//! service `Monitor` in `kuorum-api` gathers the reports and publishes the results.

mod assessment;
mod backup_lag;
mod backup_problems;
mod backup_targets;
mod certificate_problems;
mod codes;
mod leader_priority;
mod plugin_problems;
mod pods;
mod problems;
mod quorum;
mod quorum_loss;
mod remedies;
mod reporting;
mod rollout;
mod sentences;
mod standby;
mod state_json;
mod states;
mod timeline;

pub use self::assessment::{Observation, assess, assess_states, reassess, unreached_member};
pub use self::backup_lag::{is_target_unlisted, unsaved_age_ms};
pub use self::codes::CODES;
pub use self::plugin_problems::failing_plugins;
pub use self::quorum::commits_writes;
pub use self::reporting::{OpenProblem, ProblemChange, open_problems, reported_problems};
pub use self::rollout::{PodAnswer, Rollout, RolloutState, WantedPod};
pub use self::sentences::sentence_of;
pub use self::state_json::state_of;
pub use self::states::split_brain_with;
pub use self::timeline::merge_events;
