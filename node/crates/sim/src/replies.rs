//! Checks the data in a write's reply: the previous KV pairs, and the ranges of a transaction.
//!
//! A member reads much of that data long after it applied the write, and must not see later changes.

use kuorum_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse, request_op,
    response_op,
};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_state::apply::Reply;
use kuorum_state::command::Command;
use kuorum_wal::Index;

use crate::checker::{Violation, show};
use crate::history::ClientOperations;

/// Compares the reply to an entry with the model.
pub(super) fn check(history: &ClientOperations, index: Index, reply: &Reply) -> Result<(), Violation> {
    let entry = history.entry(index);
    let revision = |index| history.after(index).map_or(0, |after| after.revision);
    let checker = ReplyChecker { history, index, before: revision(index - 1), after: revision(index) };
    match (Command::decode(entry.kind, entry.data.clone()), reply) {
        (Ok((_, Command::Put(put))), Reply::Put(answer)) => checker.put(&put, answer),
        (Ok((_, Command::DeleteRange(delete))), Reply::DeleteRange(answer)) => checker.delete(&delete, answer),
        (Ok((_, Command::Txn(txn))), Reply::Txn(answer)) => {
            let operations = if answer.succeeded { txn.success } else { txn.failure };
            for (position, (operation, response)) in operations.iter().zip(&answer.responses).enumerate() {
                match (&operation.request, &response.response) {
                    (Some(request_op::Request::RequestPut(put)), Some(response_op::Response::ResponsePut(answer))) => {
                        checker.put(put, answer)?;
                    }
                    (
                        Some(request_op::Request::RequestDeleteRange(delete)),
                        Some(response_op::Response::ResponseDeleteRange(answer)),
                    ) => checker.delete(delete, answer)?,
                    (
                        Some(request_op::Request::RequestRange(range)),
                        Some(response_op::Response::ResponseRange(answer)),
                    ) => checker.range(range, answer, position == 0)?,
                    other => return Err(format!("entry {index} has an answer of another kind: {other:?}")),
                }
            }
            Ok(())
        }
        _ => Ok(()),
    }
}

struct ReplyChecker<'a> {
    history: &'a ClientOperations,
    index: Index,
    /// Revisions before and after the entry.
    before: i64,
    after: i64,
}

impl ReplyChecker<'_> {
    fn put(&self, put: &PutRequest, answer: &PutResponse) -> Result<(), Violation> {
        let expected = if put.prev_kv { self.history.range(&put.key, &[], self.before) } else { Vec::new() };
        self.same(answer.prev_kv.as_slice(), &expected)
    }

    fn delete(&self, delete: &DeleteRangeRequest, answer: &DeleteRangeResponse) -> Result<(), Violation> {
        let all = self.history.range(&delete.key, &delete.range_end, self.before);
        self.same(&answer.prev_kvs, if delete.prev_kv { &all } else { &[] })
    }

    /// The clients' transactions read either before all their writes or after them.
    fn range(&self, range: &RangeRequest, answer: &RangeResponse, first: bool) -> Result<(), Violation> {
        let at = if first { self.before } else { self.after };
        self.same(&answer.kvs, &self.history.range(&range.key, &range.range_end, at))
    }

    fn same(&self, actual: &[KeyValue], expected: &[KeyValue]) -> Result<(), Violation> {
        if actual == expected {
            return Ok(());
        }
        Err(format!("entry {} is answered with {}; expected {}", self.index, show(actual), show(expected)))
    }
}
