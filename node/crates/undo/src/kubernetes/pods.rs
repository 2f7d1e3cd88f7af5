//! The Pods that can't simply return, and `--without-pods`.

use super::object::{Object, Pod};
use crate::printer::Names;

pub(super) const PODS: &str = "pods";

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PodChoice {
    Restored,
    /// Only a Pod without a controller returns, since nothing else would make it again.
    LeftToControllers,
}

impl PodChoice {
    /// `object` is `None` for an encrypted Pod, which may have a controller.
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
    pub(super) fn add(&mut self, label: &str, object: Option<&Object>, pod: Option<&Pod>) {
        self.has_any = true;
        let Some(pod) = pod.filter(|pod| !pod.has_ended) else { return };
        if pod.has_device {
            self.with_device.add(label);
        }
        if pod.runs_once || object.is_some_and(|object| object.owners.iter().any(|owner| owner.kind == "Job")) {
            self.running_once.add(label);
        }
    }

    pub(super) fn warnings(&self, choice: PodChoice) -> impl Iterator<Item = String> {
        let remedy = match choice {
            PodChoice::Restored => "--without-pods leaves Pods to their controllers",
            PodChoice::LeftToControllers => "They have no controller: if they fail, delete them and apply them again",
        };
        let warnings = [
            self.has_any.then(|| {
                "running processes do not return: Pods start anew, with empty local volumes. Until then their old \
                 addresses may lead to other Pods"
                    .to_owned()
            }),
            self.with_device.text().map(|names| {
                format!(
                    "these have a device or a ResourceClaim, and may never start, since they are bound to a node and \
                     the device is released: {names}. {remedy}"
                )
            }),
            self.running_once.text().map(|names| {
                format!(
                    "these belong to a Job or are never restarted, so they may fail at once, which counts against a \
                     Job's backoffLimit: {names}. {remedy}"
                )
            }),
        ];
        warnings.into_iter().flatten()
    }
}
