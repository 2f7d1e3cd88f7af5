//! The Pods that can't simply return, and `--without-pods`.

use super::object::{Object, Pod};
use crate::printer::Names;

pub(super) const PODS: &str = "pods";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PodChoice {
    /// Pods return like all other objects.
    Restored,
    /// Only a Pod without a controller returns, since nothing else would make it again.
    LeftToControllers,
}

impl PodChoice {
    /// Returns whether a Pod is left to its controller. `object` is `None` for an encrypted Pod, which may have one.
    pub(super) fn leaves_out(self, object: Option<&Object>) -> bool {
        self == Self::LeftToControllers
            && object.is_none_or(|object| object.owners.iter().any(|owner| owner.controller))
    }
}

/// Collects the Pods that return.
#[derive(Default)]
pub(super) struct ReturningPods {
    has_any: bool,
    with_device: Names,
    running_once: Names,
}

impl ReturningPods {
    /// Notes a Pod that returns, and whether it may fail to start. `object` and `pod` are `None` if it is encrypted.
    pub(super) fn add(&mut self, label: &str, object: Option<&Object>, pod: Option<&Pod>) {
        self.has_any = true;
        let Some(pod) = pod else { return };
        if pod.has_ended {
            return;
        }

        if pod.has_device {
            self.with_device.add(label);
        }
        let belongs_to_job = object.is_some_and(|object| object.owners.iter().any(|owner| owner.kind == "Job"));
        if pod.runs_once || belongs_to_job {
            self.running_once.add(label);
        }
    }

    /// Returns the warnings about the Pods that return. The first becomes the headline, so the general one is last.
    pub(super) fn warnings(&self, choice: PodChoice) -> Vec<String> {
        let remedy = match choice {
            PodChoice::Restored => "--without-pods leaves Pods to their controllers",
            PodChoice::LeftToControllers => "They have no controller: if they fail, delete them and apply them again",
        };

        let mut warnings = Vec::new();
        if let Some(names) = self.with_device.text() {
            warnings.push(format!(
                "these Pods have a device or a ResourceClaim, and may never start, since they are bound to a node and \
                 the device is released: {names}. {remedy}"
            ));
        }
        if let Some(names) = self.running_once.text() {
            warnings.push(format!(
                "these Pods belong to a Job or are never restarted, so they may fail at once, which counts against a \
                 Job's backoffLimit: {names}. {remedy}"
            ));
        }
        if self.has_any {
            warnings.push(
                "running processes do not return: the Pods start again, with empty local volumes. Until they start, \
                 their old IP addresses may lead to other Pods"
                    .to_owned(),
            );
        }
        warnings
    }
}
