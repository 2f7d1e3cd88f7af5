//! Raises and clears alarms.

use kuorum_proto::etcdserverpb::alarm_request::AlarmAction;
use kuorum_proto::etcdserverpb::{AlarmRequest, AlarmResponse, AlarmType};

use super::{Applier, ApplyError, Reply};
use crate::admission::validation;
use crate::alarm::{self, reached_quota};
use crate::cluster::Feature;

impl Applier {
    /// `quota_bytes` is set if a member raises NOSPACE at that quota.
    pub(super) fn alarm(&mut self, request: &AlarmRequest, quota_bytes: Option<u64>) -> Result<Reply, ApplyError> {
        let action = validation::check_alarm(request)?;
        if action != AlarmAction::Get && request.alarm == i32::from(AlarmType::Nospace) {
            self.record_cause(request, quota_bytes);
        }
        let alarms = match action {
            AlarmAction::Get => self.alarms.list(request.alarm),
            // etcd accepts a request to raise NONE, and raises nothing.
            AlarmAction::Activate if request.alarm == i32::from(AlarmType::None) => Vec::new(),
            AlarmAction::Activate => vec![self.alarms.activate(request.member_id, request.alarm)],
            AlarmAction::Deactivate => self.alarms.deactivate(request.member_id, request.alarm).into_iter().collect(),
        };
        if action != AlarmAction::Get {
            self.writer.sys_put(alarm::RECORD_KEY, self.alarms.to_record());
        }
        Ok(Reply::Alarm(AlarmResponse { header: self.header(), alarms }))
    }

    /// An alarm that an operator raises is the operator's, whether the quota raises it before or after.
    fn record_cause(&mut self, request: &AlarmRequest, quota_bytes: Option<u64>) {
        let is_raised = self.alarms.list(request.alarm).iter().any(|alarm| alarm.member_id == request.member_id);
        if (is_raised && quota_bytes.is_some()) || self.level().require(Feature::QuotaAlarms).is_err() {
            return;
        }
        if let Some(record) = self.alarms.reached_quotas.set(request.member_id, quota_bytes) {
            self.writer.sys_put(reached_quota::RECORD_KEY, record);
        }
    }
}
