//! The active alarms, and the requests that they forbid. Alarms change through the Raft log.

pub mod reached_quota;

use std::collections::BTreeSet;
use std::sync::Arc;

use kuorum_proto::etcdserverpb::{AlarmMember, AlarmType};
use parking_lot::RwLock;

use self::reached_quota::ReachedQuotas;

/// The key of the alarms' record in the store's `sys` keyspace.
pub const RECORD_KEY: &[u8] = b"alarms";

/// The active alarms. Cheap to clone. Only apply changes them.
#[derive(Clone, Default)]
pub struct Alarms {
    // A lock, because I/O workers and health checks read while apply writes. It is held only for a lookup.
    raised: Arc<RwLock<BTreeSet<(i32, u64)>>>,
    pub reached_quotas: ReachedQuotas,
}

/// The member id of a NOSPACE alarm that a quota plugin raised.
pub const NO_MEMBER: u64 = 0;
/// The member id of the NOSPACE alarm for low disks, which free disk space clears. An id of its own keeps it apart from
/// those of quotas and operators, and tells every member its cause. Apply treats it like any other id.
pub const LOW_DISKS: u64 = 0xd15c;

impl Alarms {
    /// Raises an alarm for a member. Returns the alarm, even if it was raised before.
    pub fn activate(&self, member_id: u64, alarm: i32) -> AlarmMember {
        self.raised.write().insert((alarm, member_id));
        AlarmMember { member_id, alarm }
    }

    /// Clears an alarm. `None` when it was not raised.
    pub(crate) fn deactivate(&self, member_id: u64, alarm: i32) -> Option<AlarmMember> {
        self.raised.write().remove(&(alarm, member_id)).then_some(AlarmMember { member_id, alarm })
    }

    /// The raised alarms of one type, or of every type for `NONE`.
    pub fn list(&self, alarm: i32) -> Vec<AlarmMember> {
        let all = alarm == i32::from(AlarmType::None);
        let raised = self.raised.read();
        let wanted = raised.iter().filter(|(raised, _)| all || *raised == alarm);
        wanted.map(|(alarm, member_id)| AlarmMember { member_id: *member_id, alarm: *alarm }).collect()
    }

    /// Returns true when writes that need space are refused.
    pub fn no_space(&self) -> bool {
        self.is_raised(AlarmType::Nospace)
    }

    /// Whether the alarm for low disks is raised.
    pub fn has_low_disks(&self) -> bool {
        self.raised.read().contains(&(AlarmType::Nospace.into(), LOW_DISKS))
    }

    /// Whether a NOSPACE alarm is raised that free disk space does not clear.
    pub fn has_lasting_no_space(&self) -> bool {
        self.list(AlarmType::Nospace.into()).iter().any(|alarm| alarm.member_id != LOW_DISKS)
    }

    /// Whether CORRUPT is raised. Apply then refuses every command that concerns keys.
    pub fn corrupt(&self) -> bool {
        self.is_raised(AlarmType::Corrupt)
    }

    /// Whether the alarm CORRUPT names this member.
    pub fn is_member_corrupt(&self, member_id: u64) -> bool {
        self.raised.read().contains(&(AlarmType::Corrupt.into(), member_id))
    }

    fn is_raised(&self, alarm: AlarmType) -> bool {
        self.raised.read().iter().any(|(raised, _)| *raised == i32::from(alarm))
    }

    /// Encodes the alarms as their record in the store.
    pub fn to_record(&self) -> Vec<u8> {
        let raised = self.raised.read();
        raised.iter().flat_map(|(alarm, member)| [&alarm.to_be_bytes()[..], &member.to_be_bytes()].concat()).collect()
    }

    /// Restores the alarms from their record. Returns false and changes nothing if the record is corrupt.
    pub fn recover(&self, record: &[u8]) -> bool {
        let (entries, rest) = record.as_chunks::<12>();
        if !rest.is_empty() {
            return false;
        }
        let parse = |entry: &[u8; 12]| {
            let (alarm, member) = entry.split_at(4);
            Some((i32::from_be_bytes(alarm.try_into().ok()?), u64::from_be_bytes(member.try_into().ok()?)))
        };
        let Some(alarms) = entries.iter().map(parse).collect() else { return false };
        *self.raised.write() = alarms;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn alarms_round_trip_through_their_record() {
        let alarms = Alarms::default();
        alarms.activate(7, AlarmType::Nospace.into());
        alarms.activate(8, AlarmType::Corrupt.into());
        let again = Alarms::default();
        assert!(again.recover(&alarms.to_record()));
        assert_eq!(again.list(0), alarms.list(0));
        assert!(again.no_space() && again.corrupt());
        assert!(!again.recover(b"x"));
    }

    #[test]
    fn an_alarm_of_one_member_outlives_another_members() {
        let alarms = Alarms::default();
        alarms.activate(7, AlarmType::Nospace.into());
        alarms.activate(8, AlarmType::Nospace.into());
        assert!(alarms.deactivate(7, AlarmType::Nospace.into()).is_some());
        assert!(alarms.deactivate(7, AlarmType::Nospace.into()).is_none());
        assert!(alarms.no_space());
    }
}
