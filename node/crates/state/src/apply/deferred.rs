//! Deferred reads for the response to a write: ranges inside a transaction, and `prev_kv` of puts and deletes.
//!
//! These results are not replicated state, so only the proposing member computes them. Its apply thread fills in what
//! is in memory. It records every other read, with the change as of which to read. The waiting request runs those reads
//! after the commit, see [`DeferredReply::read`].

use std::iter::Peekable;
use std::slice::Iter;

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutResponse, RangeResponse, ResponseOp, response_op,
};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_store::mvcc::query::{PreviousVersion, RangeQuery, RangeResult};
use kuorum_store::mvcc::revision::{ChangeId, Revision};
use kuorum_store::mvcc::{BatchView, ReadBudget, ReadError, WriteTxn};

use crate::apply::{Reply, header};

/// Value bytes that one response takes from memory: a few values of ordinary size. The I/O worker copies them.
const INLINE_BYTES_MAX: usize = 64 << 10;

/// Where the client of an entry waits.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EntryOrigin {
    /// On this member.
    Local,
    /// On another member, or nowhere because the WAL is being replayed.
    Remote,
}

/// Collects the read results for the response to one write.
pub(super) struct ResponseReads {
    origin: EntryOrigin,
    inline_bytes: usize,
    /// Operations done so far. A nested transaction counts as its operations.
    operations: usize,
    reads: Vec<PendingRead>,
}

/// A range to be read for one operation, as of a change.
#[derive(Clone, PartialEq, Debug)]
struct PendingRead {
    operation: usize,
    query: RangeQuery,
    at: ChangeId,
}

impl ResponseReads {
    pub(super) fn new(origin: EntryOrigin) -> Self {
        Self { origin, inline_bytes: 0, operations: 0, reads: Vec::new() }
    }

    /// Call after each operation.
    pub(super) fn next_operation(&mut self) {
        self.operations += 1;
    }

    /// The response to a range inside a transaction.
    pub(super) fn range(&mut self, txn: &WriteTxn<'_>, query: RangeQuery) -> RangeResponse {
        let mut response = RangeResponse { header: header(txn.revision()), ..RangeResponse::default() };
        let is_single_key = query.range_end.is_empty() && query.is_plain() && query.wants_values() && !query.count_only;
        if is_single_key && query.revision <= 0 {
            response.kvs = self.previous(txn, &query.key).into_iter().collect();
            response.count = i64::from(!response.kvs.is_empty());
        } else {
            let requested = ChangeId::end_of(Revision(query.revision));
            self.defer(if query.revision > 0 { requested } else { txn.last_change() }, query);
        }
        response
    }

    /// The KV pairs that a delete is about to remove.
    pub(super) fn deleted(&mut self, txn: &WriteTxn<'_>, request: &DeleteRangeRequest) -> Vec<KeyValue> {
        let (key, range_end) = (request.key.clone(), request.range_end.clone());
        if range_end.is_empty() {
            return self.previous(txn, &key).into_iter().collect();
        }
        self.defer(txn.last_change(), RangeQuery { key, range_end, ..RangeQuery::default() });
        Vec::new()
    }

    /// The current KV pair of a key, if it is in memory. Otherwise defers the read.
    pub(super) fn previous(&mut self, txn: &WriteTxn<'_>, key: &Bytes) -> Option<KeyValue> {
        if self.origin == EntryOrigin::Remote {
            return None;
        }
        match txn.previous(key) {
            PreviousVersion::Absent => None,
            PreviousVersion::Known(kv) if self.inline_bytes + kv.value.len() <= INLINE_BYTES_MAX => {
                self.inline_bytes += kv.value.len();
                Some(kv)
            }
            PreviousVersion::Known(_) | PreviousVersion::Unread { .. } => {
                self.defer(txn.last_change(), RangeQuery { key: key.clone(), ..RangeQuery::default() });
                None
            }
        }
    }

    fn defer(&mut self, at: ChangeId, query: RangeQuery) {
        if self.origin == EntryOrigin::Local {
            self.reads.push(PendingRead { operation: self.operations, query, at });
        }
    }

    /// Finishes the response after the last operation.
    pub(super) fn finish(self, txn: &mut WriteTxn<'_>, reply: Reply) -> Reply {
        let mut reads = self.reads;
        if reads.is_empty() {
            return reply;
        }
        let last = txn.last_change();
        for read in reads.iter_mut().filter(|read| read.at == last) {
            // No later change has this revision. So the read can use the path for the current revision, if it still is
            // current.
            read.at = ChangeId::end_of(last.main);
        }
        Reply::Deferred(Box::new(DeferredReply { reply, reads, view: txn.batch_view() }))
    }
}

/// A response that still needs reads. The write itself is committed.
#[derive(Clone, PartialEq, Debug)]
pub struct DeferredReply {
    reply: Reply,
    reads: Vec<PendingRead>,
    view: BatchView,
}

impl DeferredReply {
    /// Runs the deferred reads, each as of its change, whatever was written since.
    ///
    /// # Errors
    /// `OverBudget` or `ResultTooLarge` when the reads exceed the budget.
    pub fn read(&self, budget: &mut ReadBudget) -> Result<Reply, ReadError> {
        let reads = self.reads.iter().peekable();
        let mut reader = DeferredReader { view: &self.view, reads, operation: 0, budget };
        let mut reply = self.reply.clone();
        match &mut reply {
            Reply::Put(put) => reader.complete_put(put)?,
            Reply::DeleteRange(delete) => reader.complete_delete(delete)?,
            Reply::Txn(txn) => reader.complete(&mut txn.responses)?,
            other => unreachable!("{other:?} has no deferred reads"),
        }
        Ok(reply)
    }
}

struct DeferredReader<'a> {
    view: &'a BatchView,
    reads: Peekable<Iter<'a, PendingRead>>,
    /// The operation whose response is next.
    operation: usize,
    budget: &'a mut ReadBudget,
}

impl DeferredReader<'_> {
    fn complete(&mut self, responses: &mut [ResponseOp]) -> Result<(), ReadError> {
        for response in responses {
            match &mut response.response {
                Some(response_op::Response::ResponseRange(range)) => {
                    if let Some(RangeResult { kvs, more, count, .. }) = self.next()? {
                        (range.kvs, range.more, range.count) = (kvs, more, count);
                    }
                }
                Some(response_op::Response::ResponsePut(put)) => self.complete_put(put)?,
                Some(response_op::Response::ResponseDeleteRange(delete)) => self.complete_delete(delete)?,
                Some(response_op::Response::ResponseTxn(txn)) => self.complete(&mut txn.responses)?,
                None => unreachable!("every operation has an answer"),
            }
        }
        Ok(())
    }

    fn complete_put(&mut self, put: &mut PutResponse) -> Result<(), ReadError> {
        if let Some(mut result) = self.next()? {
            put.prev_kv = result.kvs.pop();
        }
        Ok(())
    }

    fn complete_delete(&mut self, delete: &mut DeleteRangeResponse) -> Result<(), ReadError> {
        if let Some(result) = self.next()? {
            delete.prev_kvs = result.kvs;
        }
        Ok(())
    }

    /// Runs the deferred read of the next operation, if it has one.
    fn next(&mut self) -> Result<Option<RangeResult>, ReadError> {
        let operation = self.operation;
        self.operation += 1;
        let Some(read) = self.reads.next_if(|read| read.operation == operation) else { return Ok(None) };
        self.view.range(&read.query, read.at, self.budget).map(Some)
    }
}

#[cfg(test)]
mod tests {
    use kuorum_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest, request_op};
    use kuorum_store::mvcc::filter::CompactionFloor;
    use kuorum_store::mvcc::{self, LastApplied, MvccOptions, Store};
    use kuorum_store::storage::Storage;
    use kuorum_wal::{EntryKind, LogEntry, Term};

    use super::*;
    use crate::alarm::Alarms;
    use crate::apply::Applier;
    use crate::cluster::Members;
    use crate::command::{AdmissionStamp, Command};
    use crate::lease::Leases;
    use crate::policy::plugins::PluginRegistry;

    const ALL: &[u8] = &[0];

    struct TestApplier {
        _dir: tempfile::TempDir,
        store: Store,
        applier: Applier,
        applied: LastApplied,
        origin: EntryOrigin,
    }

    impl TestApplier {
        fn new(origin: EntryOrigin) -> Self {
            let dir = tempfile::tempdir().unwrap();
            let floor = CompactionFloor::new();
            let storage = Storage::open(&dir.path().join("store"), floor.filters()).unwrap();
            let mut options = MvccOptions::small(dir.path().join("index"), 100);
            // No value is cached.
            options.value_cache_bytes = 0;
            let (store, writer, applied) = mvcc::open(storage, floor, options).unwrap();
            let (leases, registry) = (Leases::new(1), PluginRegistry::default());
            let applier = Applier::new(writer, leases, Alarms::default(), Members::new(Vec::new()), registry);
            Self { _dir: dir, store, applier, applied, origin }
        }

        /// Applies the commands as one batch.
        fn apply(&mut self, commands: impl IntoIterator<Item = Command>) -> Vec<Reply> {
            let mut replies = Vec::new();
            for command in commands {
                self.applied.index = self.applied.index.next();
                let data = command.encode(0, AdmissionStamp::default());
                let entry = LogEntry { term: Term::new(1), index: self.applied.index, kind: EntryKind::Normal, data };
                replies.push(self.applier.apply(entry, self.origin).unwrap().unwrap());
            }
            self.applier.commit(self.applied).unwrap();
            replies
        }
    }

    fn put(key: &str, value: &str) -> PutRequest {
        PutRequest {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            prev_kv: true,
            ..PutRequest::default()
        }
    }

    fn delete(key: &str, end: &str) -> DeleteRangeRequest {
        DeleteRangeRequest { key: key.to_owned().into(), range_end: end.to_owned().into(), prev_kv: true }
    }

    fn txn(requests: impl IntoIterator<Item = request_op::Request>) -> TxnRequest {
        let success = requests.into_iter().map(|request| RequestOp { request: Some(request) }).collect();
        TxnRequest { success, ..TxnRequest::default() }
    }

    fn read(revision: i64) -> request_op::Request {
        let (key, range_end) = (Bytes::from_static(ALL), Bytes::from_static(ALL));
        request_op::Request::RequestRange(RangeRequest { key, range_end, revision, ..RangeRequest::default() })
    }

    /// Writes of every kind that return data, in one batch.
    fn writes() -> Vec<Command> {
        use request_op::Request::{RequestDeleteRange, RequestPut, RequestTxn};
        let nested = txn([RequestPut(put("d", "4")), read(0), RequestDeleteRange(delete("b", "c")), read(0)]);
        vec![
            Command::Put(put("a", "1")),
            Command::Put(put("a", "2")),
            Command::Put(put("b", "2")),
            Command::Txn(txn([read(0), RequestPut(put("a", "3")), read(0), read(3), RequestTxn(nested), read(0)])),
            Command::Txn(txn([RequestTxn(txn([read(0)]))])),
            Command::DeleteRange(delete("a", "z")),
            Command::Put(put("a", "5")),
        ]
    }

    fn completed(reply: &Reply) -> Reply {
        match reply {
            Reply::Deferred(deferred) => deferred.read(&mut ReadBudget::UNBOUNDED.clone()).unwrap(),
            completed => completed.clone(),
        }
    }

    fn returned(reply: &Reply) -> Vec<String> {
        let text = |kvs: &[KeyValue]| {
            kvs.iter().map(|kv| String::from_utf8([&kv.key[..], &kv.value].concat()).unwrap()).collect::<String>()
        };
        let operation = |response: &ResponseOp| match response.response.as_ref().unwrap() {
            response_op::Response::ResponseRange(range) => vec![text(&range.kvs)],
            response_op::Response::ResponsePut(put) => returned(&Reply::Put(put.clone())),
            response_op::Response::ResponseDeleteRange(delete) => returned(&Reply::DeleteRange(delete.clone())),
            response_op::Response::ResponseTxn(txn) => returned(&Reply::Txn(txn.clone())),
        };
        match reply {
            Reply::Put(put) => vec![text(put.prev_kv.as_slice())],
            Reply::DeleteRange(delete) => vec![text(&delete.prev_kvs)],
            Reply::Txn(txn) => txn.responses.iter().flat_map(operation).collect(),
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn deferred_reads_see_the_state_at_their_write() {
        let mut member = TestApplier::new(EntryOrigin::Local);
        let replies = member.apply(writes());
        let at_once: Vec<Reply> = replies.iter().map(completed).collect();
        let right: [&[&str]; 7] = [
            &[""],
            &["a1"],
            &[""],
            &["a2b2", "a2", "a3b2", "a2", "", "a3b2d4", "b2", "a3d4", "a3d4"],
            &["a3d4"],
            &["a3d4"],
            &[""],
        ];
        assert_eq!(at_once.iter().map(returned).collect::<Vec<_>>(), right);

        // Later writes and a compaction remove the old versions.
        member.apply([
            Command::Put(put("b", "6")),
            Command::DeleteRange(delete("a", "z")),
            Command::Put(put("c", "8")),
        ]);
        assert_eq!(replies.iter().map(completed).collect::<Vec<_>>(), at_once);
        let to = member.store.revision();
        member.apply([Command::Compact(kuorum_proto::etcdserverpb::CompactionRequest {
            revision: to.0,
            physical: false,
        })]);
        member.store.compact_physically(to, &mut || {}).unwrap();
        member.store.defragment().unwrap();
        assert_eq!(replies.iter().map(completed).collect::<Vec<_>>(), at_once);
    }

    #[test]
    fn other_members_read_nothing_and_reach_the_same_state() {
        let (mut asked, mut other) = (TestApplier::new(EntryOrigin::Local), TestApplier::new(EntryOrigin::Remote));
        let replies = other.apply(writes());
        assert!(replies.iter().all(|reply| !matches!(reply, Reply::Deferred(_))));
        assert!(replies.iter().flat_map(returned).all(|returned| returned.is_empty()));
        asked.apply(writes());
        assert_eq!(asked.store.hash_all(&[]).unwrap(), other.store.hash_all(&[]).unwrap());
    }

    #[test]
    fn an_answer_is_read_within_bounds() {
        let mut member = TestApplier::new(EntryOrigin::Local);
        let puts = (0..10).map(|number| Command::Put(put(&format!("k{number}"), &"v".repeat(1_000))));
        member.apply(puts);
        let replies =
            member.apply([Command::Txn(txn([request_op::Request::RequestPut(put("a", "")), read(0), read(0)]))]);
        let [Reply::Deferred(deferred)] = &replies[..] else { panic!("{replies:?}") };
        let read = |keys, result_bytes| {
            let mut meter = ReadBudget { keys, result_bytes, ..ReadBudget::UNBOUNDED };
            deferred.read(&mut meter).map(|reply| returned(&reply).concat().len())
        };
        assert_eq!(read(100, 30_000).unwrap(), 2 * (10 * 1_002 + 1));
        assert!(matches!(read(100, 20_000), Err(ReadError::ResultTooLarge)));
        assert_eq!(read(22, 30_000).unwrap(), 2 * (10 * 1_002 + 1));
        assert!(matches!(read(21, 30_000), Err(ReadError::OverBudget)));
    }

    #[test]
    fn a_key_in_memory_is_returned_inline() {
        let mut member = TestApplier::new(EntryOrigin::Local);
        let one = RangeRequest { key: "a".into(), ..RangeRequest::default() };
        let read = txn([request_op::Request::RequestTxn(txn([request_op::Request::RequestRange(one)]))]);
        let replies = member.apply([Command::Put(put("a", "1")), Command::Txn(read)]);
        assert!(matches!(replies[1], Reply::Txn(_)));
        assert_eq!(returned(&replies[1]), ["a1"]);
    }
}
