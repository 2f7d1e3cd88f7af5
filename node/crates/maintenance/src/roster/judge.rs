//! Calls the active admission plugins for one request.
//!
//! Enforced plugins are called first, in name order, until one denies. The keys that they read travel with the request as its
//! read set. Then the plugins in shadow mode are called. Their verdicts are counted, compared and logged, and have no effect.
//! A request that matches no plugin's rules costs two comparisons per plugin.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kuorum_base::info;
use kuorum_plugin_host::{Code, Failure, Judged, Kind, Op, Prepared, Question, Verdict};
use kuorum_proto::etcdserverpb::{PutRequest, ReadSetEntry, TxnRequest, request_op};
use kuorum_proto::mvccpb::KeyValue;
use kuorum_state::admission::ReadSet;
use kuorum_state::refusal::{Denial, DenialCode, Refusal, Unjudged};

use super::tail::Broadcaster;
use super::{Asked, Readiness, Table, Weight};

/// How many characters of a plugin's failure a client sees.
const FAILURE_SHOWN_CHARS_MAX: usize = 256;
/// Why a plugin in shadow mode was skipped.
const SPARED: &str = "it may take long, and others would have to wait for it";

/// The thread on which plugins are called.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Place {
    /// An I/O worker. Its other clients wait meanwhile, so slow plugins are not called here.
    Shard,
    /// A busy I/O worker. Slow plugins in shadow mode are skipped instead of being called on another thread.
    BusyShard,
    /// A thread of the pool for slow plugins, with nothing else queued.
    SlowLane,
    /// The same while other requests are queued for the pool. Slow plugins in shadow mode are skipped.
    BusyLane,
}

impl Place {
    /// Whether the thread belongs to the pool for slow plugins.
    pub fn is_lane(self) -> bool {
        matches!(self, Place::SlowLane | Place::BusyLane)
    }
}

/// The caller of the plugins.
pub struct Asker<'a> {
    /// Publishes the verdicts to `plugin tail`.
    pub broadcaster: &'a Broadcaster,
    /// Whether the request has already waited for plugins that are being prepared. It does not wait again.
    pub has_waited: bool,
    /// How long requests wait for a plugin that is not ready.
    pub patience: Duration,
    pub place: Place,
}

/// The values and leases that a request's puts leave unchanged (`ignore_value`, `ignore_lease`). Plugins see them as if they
/// were written again. Usually empty.
#[derive(Default)]
pub struct Kept(HashMap<Bytes, KeyValue>);

impl Kept {
    /// Looks up the keys of these puts.
    ///
    /// # Errors
    /// The errors of `newest`, which reads a key's current version.
    pub fn of_puts<'a, E>(
        puts: impl IntoIterator<Item = &'a PutRequest>,
        mut newest: impl FnMut(&PutRequest) -> Result<Option<KeyValue>, E>,
    ) -> Result<Kept, E> {
        let mut kept = HashMap::new();
        for put in puts {
            // A key may be put in both branches, and one of the puts may keep only the lease.
            if put.ignore_value || !kept.contains_key(&put.key) {
                // Such a put needs an existing key. Without one it fails, unless the key is created meanwhile.
                kept.insert(put.key.clone(), newest(put)?.unwrap_or_default());
            }
        }
        Ok(Kept(kept))
    }

    /// The keys that were looked up. The verdicts depend on them.
    fn read_set(&self) -> ReadSet {
        let entry = |(key, kv): (&Bytes, &KeyValue)| ReadSetEntry { key: key.clone(), mod_revision: kv.mod_revision };
        self.0.iter().map(entry).collect()
    }
}

/// A put as plugins see it, with the value and the lease that it keeps.
pub fn op_of_put<'a>(request: &'a PutRequest, kept: &'a Kept) -> Op<'a> {
    let (mut value, mut lease) = (&request.value, request.lease);
    if let Some(known) = kept.0.get(&request.key) {
        value = if request.ignore_value { &known.value } else { value };
        lease = if request.ignore_lease { known.lease } else { lease };
    }
    Op::Put { key: &request.key, value, lease, prev_kv: request.prev_kv }
}

/// Whether a put leaves its key's value or lease unchanged.
pub fn keeps(put: &PutRequest) -> bool {
    put.ignore_value || put.ignore_lease
}

/// The puts of a transaction that keep a value or a lease.
pub fn keeping_puts_of_txn(request: &TxnRequest) -> Vec<&PutRequest> {
    let mut puts = Vec::new();
    visit(request, &mut false, &mut |operation| match operation {
        request_op::Request::RequestPut(put) if keeps(put) => puts.push(put),
        _ => {}
    });
    puts
}

/// The operations of a transaction that plugins check: puts and deletes of both branches, at any depth and in order.
/// The flag says whether compares decide between the branches. The list is empty if the transaction only deletes single
/// keys, because no plugin may prevent that.
pub fn ops_of_txn<'a>(request: &'a TxnRequest, kept: &'a Kept) -> (Vec<Op<'a>>, bool) {
    let (mut ops, mut conditional) = (Vec::new(), false);
    visit(request, &mut conditional, &mut |operation| match operation {
        request_op::Request::RequestPut(put) => ops.push(op_of_put(put, kept)),
        request_op::Request::RequestDeleteRange(delete) => {
            let range_end = (!delete.range_end.is_empty()).then_some(&delete.range_end[..]);
            ops.push(Op::Delete { key: &delete.key, range_end });
        }
        request_op::Request::RequestRange(_) | request_op::Request::RequestTxn(_) => {}
    });
    if ops.iter().all(|op| matches!(op, Op::Delete { range_end: None, .. })) {
        ops.clear();
    }
    (ops, conditional)
}

/// Calls `show` on the operations of both branches of a transaction, in order, descending into nested transactions. Sets
/// `conditional` if any transaction has compares.
fn visit<'a>(request: &'a TxnRequest, conditional: &mut bool, show: &mut impl FnMut(&'a request_op::Request)) {
    *conditional |= !request.compare.is_empty();
    for operation in request.success.iter().chain(&request.failure) {
        match &operation.request {
            Some(request_op::Request::RequestTxn(txn)) => visit(txn, conditional, show),
            Some(other) => show(other),
            None => {}
        }
    }
}

impl Table {
    /// Whether any plugin must check one of these operations.
    #[inline]
    pub fn concern(&self, ops: &[Op<'_>]) -> bool {
        self.of(Kind::Admission).iter().any(|asked| ops.iter().any(|op| asked.concerns(op)))
    }

    /// Whether an enforced plugin would have to check more than `ops_max` operations.
    pub fn is_too_much(&self, ops: &[Op<'_>], ops_max: usize) -> bool {
        let concerned = |asked: &Arc<Asked>| ops.iter().filter(|op| asked.concerns(op)).count();
        let mut enforced = self.of(Kind::Admission).iter().filter(|asked| asked.weight == Weight::Enforced);
        ops.len() > ops_max && enforced.any(|asked| concerned(asked) > ops_max)
    }

    /// Whether a plugin that must check these operations may be too slow for this thread.
    #[inline]
    pub fn takes_too_long(&self, ops: &[Op<'_>], place: Place) -> bool {
        let is_slow = |asked: &Arc<Asked>| {
            let is_asked = !(place == Place::BusyShard && asked.weight == Weight::Shadow);
            is_asked && asked.may_take_long() && ops.iter().any(|op| asked.concerns(op))
        };
        !place.is_lane() && self.of(Kind::Admission).iter().any(is_slow)
    }

    fn concerned(&self, weight: Weight, question: &Question<'_>) -> impl Iterator<Item = &Arc<Asked>> {
        let of_weight = self.of(Kind::Admission).iter().filter(move |asked| asked.weight == weight);
        of_weight.filter(move |asked| question.ops.iter().any(|op| asked.concerns(op)))
    }

    /// Calls the enforced plugins that match a request. Returns the keys on which the verdicts depend: those that plugins read,
    /// and those whose value or lease the request keeps.
    ///
    /// # Errors
    /// `Denied` if a plugin denies the request. `Unjudged` if an enforced plugin gave no verdict. `SlowPolicy` if one must be
    /// called on another thread.
    pub fn judge(&self, asker: &Asker<'_>, question: &Question<'_>, kept: &Kept) -> Result<ReadSet, Refusal> {
        let mut read_set = kept.read_set();
        for asked in self.concerned(Weight::Enforced, question) {
            self.enforce(asked, question, asker, &mut read_set)?;
        }
        Ok(read_set)
    }

    fn enforce(
        &self,
        asked: &Asked,
        question: &Question<'_>,
        asker: &Asker<'_>,
        read_set: &mut ReadSet,
    ) -> Result<(), Refusal> {
        let broadcaster = asker.broadcaster;
        let prepared = match asked.readiness() {
            Readiness::Ready(prepared) => prepared,
            Readiness::Failed(failure) => {
                broadcaster.send_unjudged(asked, question, asked.fails_open(), failure);
                return if asked.fails_open() { Ok(()) } else { Err(unjudged(asked, Some(failure.to_owned()))) };
            }
            Readiness::Preparing | Readiness::Hindered(_)
                if asked.fails_open() && (asker.has_waited || asked.missed_for() > asker.patience) =>
            {
                broadcaster.send_unjudged(asked, question, true, "it is not ready on this member yet");
                return Ok(());
            }
            Readiness::Preparing | Readiness::Hindered(_) => return Err(unjudged(asked, None)),
        };
        let outcome = self.ask_enforced(asked, prepared, question, asker.place);
        if outcome == Err(Failure::StartsSlowly) {
            return Err(Refusal::SlowPolicy);
        }
        match &outcome {
            Ok(judged) => broadcaster.send_verdict(asked, question, judged),
            Err(failure) => broadcaster.send_unjudged(asked, question, asked.fails_open(), &failure.to_string()),
        }
        match outcome {
            Ok(Judged { verdict, read_set: reads, .. }) => {
                verdict.count(&prepared.counts().enforced);
                for read in reads {
                    if !read_set.iter().any(|known| known.key[..] == read.key[..]) {
                        read_set.push(ReadSetEntry { key: read.key.into(), mod_revision: read.mod_revision });
                    }
                }
                match verdict {
                    Verdict::Allow => Ok(()),
                    Verdict::Warn(message) => {
                        log_remark(prepared, asked, "a plugin warns of a request that it lets pass", &message);
                        Ok(())
                    }
                    Verdict::Deny { code, message } => {
                        let (plugin, code) = (asked.name.clone(), denial_code(code));
                        let has_read = !read_set.is_empty();
                        Err(Refusal::Denied(Box::new(Denial { plugin, code, message, has_read })))
                    }
                }
            }
            Err(failure) if asked.fails_open() => {
                prepared.counts().passed_unjudged.increment(1);
                log_remark(prepared, asked, "a request passes that a plugin could not check", &failure.to_string());
                Ok(())
            }
            Err(failure) => {
                prepared.counts().refused_unjudged.increment(1);
                Err(unjudged(asked, Some(shown(&failure))))
            }
        }
    }

    /// Calls an enforced plugin. If memory is short, frees the spare instances of plugins in shadow mode and retries.
    fn ask_enforced(
        &self,
        asked: &Asked,
        prepared: &Prepared,
        question: &Question<'_>,
        place: Place,
    ) -> Result<Judged, Failure> {
        let outcome = ask(prepared, question, place);
        if !matches!(outcome, Err(Failure::OutOfMemory { .. })) {
            return outcome;
        }
        log_remark(prepared, asked, "a plugin lacks memory", "freeing the spare instances of plugins in shadow mode");
        let in_shadow = self.of(Kind::Admission).iter().filter(|asked| asked.weight == Weight::Shadow);
        for asked in in_shadow {
            if let Readiness::Ready(prepared) = asked.readiness() {
                prepared.free_spares();
            }
        }
        ask(prepared, question, place)
    }

    /// Calls the plugins in shadow mode that match a request. `passes` says whether the enforced ones allowed it.
    pub fn ask_shadows(&self, asker: &Asker<'_>, question: &Question<'_>, passes: bool) {
        for asked in self.concerned(Weight::Shadow, question) {
            ask_in_shadow(asked, question, asker, passes);
        }
    }
}

fn ask(prepared: &Prepared, question: &Question<'_>, place: Place) -> Result<Judged, Failure> {
    match place {
        Place::Shard | Place::BusyShard => prepared.admission_on_shard(question),
        Place::SlowLane | Place::BusyLane => prepared.admission(question),
    }
}

/// Calls a plugin in shadow mode, and records whether its verdict would have changed the outcome.
fn ask_in_shadow(asked: &Asked, question: &Question<'_>, asker: &Asker<'_>, passes: bool) {
    let broadcaster = asker.broadcaster;
    let Readiness::Ready(prepared) = asked.readiness() else { return };
    let outcome = match asker.place {
        Place::BusyShard | Place::BusyLane if prepared.may_take_long() => Err(Failure::StartsSlowly),
        // Starting a new instance must not occupy the thread for long either.
        Place::BusyLane => ask(prepared, question, Place::BusyShard),
        place => ask(prepared, question, place),
    };
    match outcome {
        Err(Failure::StartsSlowly) => {
            prepared.counts().shadow_spared.increment(1);
            broadcaster.send_unjudged(asked, question, true, SPARED);
        }
        Ok(judged) => {
            broadcaster.send_verdict(asked, question, &judged);
            let verdict = judged.verdict;
            verdict.count(&prepared.counts().shadow);
            let would_pass = !matches!(verdict, Verdict::Deny { .. });
            if would_pass != passes {
                prepared.counts().shadow_differs.increment(1);
                let text = match &verdict {
                    Verdict::Deny { message, .. } => message.as_str(),
                    Verdict::Allow | Verdict::Warn(_) => "it would let the request pass",
                };
                log_remark(prepared, asked, "a plugin in shadow would have decided otherwise", text);
            }
        }
        Err(failure) => {
            let failure = failure.to_string();
            broadcaster.send_unjudged(asked, question, true, &failure);
            log_remark(prepared, asked, "a plugin in shadow did not answer", &failure);
        }
    }
}

/// Writes a log line, which counts against the plugin's log rate limit.
fn log_remark(prepared: &Prepared, asked: &Asked, what: &str, text: &str) {
    if prepared.may_log() {
        info!(what, plugin = asked.name.as_str(), revision = asked.revision, text = text);
    }
}

fn denial_code(code: Code) -> DenialCode {
    match code {
        Code::PermissionDenied => DenialCode::PermissionDenied,
        Code::InvalidArgument => DenialCode::InvalidArgument,
        Code::FailedPrecondition => DenialCode::FailedPrecondition,
        Code::ResourceExhausted => DenialCode::ResourceExhausted,
    }
}

fn unjudged(asked: &Asked, failure: Option<String>) -> Refusal {
    Refusal::Unjudged(Box::new(Unjudged { plugin: asked.name.clone(), failure }))
}

fn shown(failure: &Failure) -> String {
    failure.brief().chars().take(FAILURE_SHOWN_CHARS_MAX).collect()
}
