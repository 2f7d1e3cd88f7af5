//! A machine whose flags name only itself. Without its volume it bootstraps a cluster of one, until a peer calls.

use kuorum_lifecycle::called::Called;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};

use super::{Machine, World, initial_member, name, urls};
use crate::checker::Violation;

/// The ids of the cluster of one that a machine would found.
pub(super) fn lone_identity(number: usize) -> MemberIdentity {
    let member_id = MemberId(initial_member(number));
    MemberIdentity { cluster_id: ClusterId::of(&[member_id]), member_id }
}

impl World {
    /// Whether a machine knows no peer: its flags name none, and its volume remembers none.
    pub(super) fn knows_no_peer(&self, number: usize) -> bool {
        let Machine { names_only_itself, volume, .. } = &self.recovery.machines[number];
        let is_lone = volume.data.as_ref().is_none_or(|data| data.identity == lone_identity(number));
        *names_only_itself && is_lone && volume.markers.second_cluster.is_none()
    }

    /// Does what `LoneBootstrap` does with the calls of running members. Returns whether the member must exit.
    pub(super) fn is_second_cluster(&mut self, number: usize) -> Result<bool, Violation> {
        let own = lone_identity(number);
        if self.serving_data(number).identity != own || !self.others(number).is_empty() {
            return Ok(false);
        }
        let callers = self
            .numbers()
            .filter(|other| *other != number && self.can_dial(*other, number) && self.can_dial(number, *other));
        let called = Vec::from_iter(callers.filter_map(|caller| {
            let listed =
                self.answering(caller)?.members().list().into_iter().find(|member| member.peer_urls == urls(number))?;
            Some(Called {
                identity: MemberIdentity {
                    cluster_id: self.data_at(caller)?.identity.cluster_id,
                    member_id: listed.id,
                },
                has_started: listed.has_started(),
                has_own_name: listed.name == name(number),
                has_own_urls: true,
            })
        }));
        let is_found = called.iter().any(|called| called.is(own));
        if !is_found && called.iter().any(|called| called.has_started) {
            return Err(format!(
                "machine {} serves as a second cluster, although its peer calls",
                initial_member(number)
            ));
        }
        self.markers(number).second_cluster = is_found.then(|| "a second cluster".to_owned());
        Ok(is_found)
    }
}
