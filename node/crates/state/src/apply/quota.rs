//! Applies quota changes to the store's prefix limits and to the alarms.
//!
//! A plugin's decision lasts while a revision of that plugin is enforced. So the entry that switches the plugin off
//! also removes its limits and its alarm.

use kuorum_proto::etcdserverpb::{AlarmType, RequestOp, TxnRequest, request_op};
use kuorum_proto::kuorum::v1::{QuotaCommand, QuotaDecision, quota_command};
use kuorum_store::mvcc::key_range::KeyRange;
use kuorum_store::mvcc::limits::WriteSet;
use kuorum_store::storage::StorageError;

use super::{Applier, ApplyError, Reply};
use crate::alarm;
use crate::policy::quota;
use crate::refusal::Refusal;

impl Applier {
    pub(super) fn quota(&mut self, command: QuotaCommand) -> Result<Reply, ApplyError> {
        match command.change {
            Some(quota_command::Change::Resize(size)) => {
                quota::check_size(size).map_err(Refusal::Invalid)?;
                let record = self.registry.quota().resize(size);
                self.writer.sys_put(quota::RECORD_KEY, record);
            }
            Some(quota_command::Change::Decide(decision)) if decision.plugin.is_empty() => self.decide(None)?,
            Some(quota_command::Change::Decide(decision)) => {
                // The plugin was switched off or replaced during its call.
                if self.registry.enforced_revision(&decision.plugin) != Some(decision.revision) {
                    return Err(Refusal::StalePolicy.into());
                }
                let prefixes = decision.limits.iter().map(|limit| &limit.prefix[..]);
                kuorum_base::bounds::check_prefix_limits(prefixes).map_err(Refusal::Invalid)?;
                self.decide(Some(decision))?;
            }
            None => return Err(Refusal::Invalid("a change of the quota that this version does not know".into()).into()),
        }
        Ok(Reply::Empty)
    }

    /// Drops the decision of a plugin that is no longer enforced. Call it before the entry writes anything.
    pub(super) fn drop_stale_decision(&mut self) -> Result<(), StorageError> {
        let is_stale = |decision: QuotaDecision| self.registry.enforced_revision(&decision.plugin).is_none();
        if self.registry.quota().decision().is_some_and(is_stale) { self.decide(None) } else { Ok(()) }
    }

    /// The alarm changes only when the decision does. So a disarmed alarm stays off until the plugin's decision
    /// changes.
    fn decide(&mut self, decision: Option<QuotaDecision>) -> Result<(), StorageError> {
        let quota = self.registry.quota().clone();
        let before = quota.decision();
        let limits = |decision: &Option<QuotaDecision>| {
            decision.as_ref().map_or_else(Vec::new, |decision| decision.limits.clone())
        };
        let (was_full, is_full) = (quota::is_full(before.as_ref()), quota::is_full(decision.as_ref()));
        let changes_limits = limits(&before) != limits(&decision);
        if changes_limits {
            self.commit_early()?;
        }
        let record = quota.decide(decision);
        if changes_limits {
            self.writer.set_limits(quota.limits());
        }
        self.writer.sys_put(quota::RECORD_KEY, record);
        if was_full != is_full {
            let no_space = AlarmType::Nospace.into();
            if is_full {
                self.alarms.activate(alarm::NO_MEMBER, no_space);
            } else {
                self.alarms.deactivate(alarm::NO_MEMBER, no_space);
            }
            self.writer.sys_put(alarm::RECORD_KEY, self.alarms.to_record());
        }
        Ok(())
    }
}

/// Whether a transaction deletes a range in any branch. With prefix limits, the open batch must be committed before it.
pub(super) fn deletes_ranges(request: &TxnRequest) -> bool {
    let deletes = |operation: &RequestOp| match &operation.request {
        Some(request_op::Request::RequestDeleteRange(delete)) => !delete.range_end.is_empty(),
        Some(request_op::Request::RequestTxn(nested)) => deletes_ranges(nested),
        Some(request_op::Request::RequestPut(_) | request_op::Request::RequestRange(_)) | None => false,
    };
    request.success.iter().chain(&request.failure).any(deletes)
}

/// Adds an operation's puts and deletes to the write set. Ignores nested transactions.
pub(super) fn add_operation<'a>(write_set: &mut WriteSet<'a>, operation: &'a RequestOp) {
    match &operation.request {
        // With `ignore_value` the usage does not grow.
        Some(request_op::Request::RequestPut(put)) if !put.ignore_value => {
            write_set.puts.push((&put.key[..], put.value.len()));
        }
        Some(request_op::Request::RequestDeleteRange(delete)) if delete.range_end.is_empty() => {
            write_set.deleted_keys.insert(&delete.key);
        }
        Some(request_op::Request::RequestDeleteRange(delete)) => {
            write_set.deleted_ranges.insert(KeyRange::from_wire(&delete.key, &delete.range_end));
        }
        Some(_) | None => {}
    }
}
