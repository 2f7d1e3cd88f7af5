//! Decides the steps of one Lock or Campaign call. It does no I/O, and [a model](super::model) runs it.
//!
//! All calls with one lease share one key. They may overlap, on any members, and one that its client has given up may
//! act arbitrarily late. Three rules keep such a call from deleting a key that another has won:
//!
//! 1. A call *owns* the key while the key's mod revision is that of the call's own write. Only the owner deletes it
//!    when it gives up, in a txn that compares that revision.
//! 2. A call becomes the owner by creating the key, or by writing it while an older key exists. Nobody has won it then.
//! 3. A call wins once the key is the oldest. Unless it is the owner, it first writes the key, after which nobody is.
//!
//! So a first call writes what etcd's does, and a further call with the same lease costs one revision.
//!
//! The network may hide from a call that its client has gone. So a call writes its value only once, and ends when its
//! key was released or deleted. It joins again only if another call took the key over and gave up in the queue.

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{Compare, ResponseHeader, TxnRequest, TxnResponse};
use kuorum_proto::mvccpb::KeyValue;

use super::keys::{QueueKey, WaitQueue, created_at, found, get, get_key, modified_at, put, read, revision_of};
use super::removal::Removal;

/// How often one call joins the queue. It also joins again if the queue moved during a takeover.
const JOINS_MAX: usize = 1_000;

pub(in crate::service) struct Candidate {
    queue: WaitQueue,
    key: Bytes,
    lease: i64,
    /// A lock has no value of its own, and keeps that of an existing key.
    value: Option<Bytes>,
    stage: Stage,
    ownership: Ownership,
    /// The key's create revision. 0 until it is known.
    place: i64,
    joins: usize,
    join_header: Option<ResponseHeader>,
}

/// The key as the call last saw it.
#[derive(Clone, Copy)]
struct ObservedKey {
    /// The revision of the read.
    revision: i64,
    mod_revision: i64,
}

/// A wait for the key ahead, which has ended.
#[derive(Clone, Copy)]
struct EndedWait {
    before: ObservedKey,
    /// The revision of the deletion.
    until: i64,
}

/// The deletion of a watched key.
#[derive(Clone, Copy)]
pub(super) struct KeyEnd {
    pub(super) revision: i64,
    /// Whether the watch saw a put before it.
    pub(super) was_written: bool,
}

enum Stage {
    /// Creates the key, or finds that of another call.
    Join,
    /// Becomes the owner of an existing key, if it is unchanged and the older one still exists.
    TakeOver {
        mod_revision: i64,
        older: QueueKey,
    },
    /// Reads the key and the one ahead of it.
    Look(Option<EndedWait>),
    /// Waits for the deletion of the key ahead.
    Wait {
        ahead: Bytes,
        own: ObservedKey,
    },
    /// Reads from the history how the key was deleted during a wait.
    Trace(EndedWait),
    /// Writes a key that is the oldest, so that no other call owns it.
    Claim {
        mod_revision: i64,
    },
    Lost,
    /// The header is that of the response that showed it.
    Won(Option<ResponseHeader>),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ownership {
    None,
    /// The mod revision of this call's write.
    Since(i64),
    /// A write has failed, and may still take effect.
    InDoubt,
}

pub(super) enum Step {
    /// Pass the response to [`Candidate::advance`], even if the caller has gone by then.
    Write(TxnRequest),
    /// Pass the response to [`Candidate::advance`].
    Read(TxnRequest),
    /// Watch the key from this revision, and pass its deletion to [`Candidate::wake`].
    Watch {
        key: Bytes,
        revision: i64,
    },
    Won(Victory),
    /// The key is gone, with its lease or without.
    Lost,
    TooManyJoins,
}

pub(in crate::service) struct Victory {
    pub(in crate::service) key: QueueKey,
    /// The header of the txn that put the key into the queue, or found it there.
    pub(in crate::service) join_header: Option<ResponseHeader>,
    /// The header of the txn that showed the key to be the oldest.
    pub(in crate::service) header: Option<ResponseHeader>,
}

impl Candidate {
    pub(in crate::service) fn new(queue: WaitQueue, lease: i64, value: Option<Bytes>) -> Self {
        let key = queue.key(lease);
        Self {
            queue,
            key,
            lease,
            value,
            stage: Stage::Join,
            ownership: Ownership::None,
            place: 0,
            joins: 0,
            join_header: None,
        }
    }

    /// The next step. With [`Step::Won`] the key belongs to the client.
    pub(super) fn step(&mut self) -> Step {
        match &self.stage {
            Stage::Join if self.joins == JOINS_MAX => Step::TooManyJoins,
            Stage::Join => Step::Write(TxnRequest {
                compare: vec![created_at(&self.key, 0)],
                success: vec![
                    put(&self.key, Some(self.value.clone().unwrap_or_default()), self.lease),
                    get(self.queue.oldest()),
                ],
                failure: vec![get_key(&self.key), get(self.queue.oldest())],
            }),
            Stage::TakeOver { mod_revision, older } => self.rewrite(*mod_revision, Some(older.exists())),
            Stage::Look(_) => Step::Read(read(vec![get_key(&self.key), get(self.queue.ahead_of(self.place))])),
            Stage::Wait { ahead, own } => Step::Watch { key: ahead.clone(), revision: own.revision },
            Stage::Trace(wait) => Step::Watch { key: self.key.clone(), revision: wait.before.revision + 1 },
            Stage::Claim { mod_revision } => self.rewrite(*mod_revision, None),
            Stage::Lost => Step::Lost,
            Stage::Won(header) => {
                self.ownership = Ownership::None;
                let key = QueueKey { key: self.key.clone(), create_revision: self.place };
                Step::Won(Victory { key, join_header: self.join_header, header: *header })
            }
        }
    }

    pub(super) fn advance(&mut self, response: &TxnResponse) {
        self.stage = match &self.stage {
            Stage::Join => self.after_join(response),
            Stage::TakeOver { .. } | Stage::Claim { .. } if !response.succeeded => {
                if self.has_written() {
                    Stage::Look(None)
                } else {
                    Stage::Join
                }
            }
            Stage::TakeOver { .. } => {
                self.ownership = Ownership::Since(revision_of(response));
                Stage::Look(None)
            }
            Stage::Look(wait) => self.after_look(response, *wait),
            Stage::Claim { .. } => Stage::Won(response.header),
            Stage::Wait { .. } | Stage::Trace(_) | Stage::Lost | Stage::Won(_) => {
                unreachable!("this stage sends no txn")
            }
        };
    }

    /// `end` is `None` if the watch's revision is compacted.
    pub(super) fn wake(&mut self, end: Option<KeyEnd>) {
        self.stage = match &self.stage {
            Stage::Wait { own, .. } => Stage::Look(end.map(|end| EndedWait { before: *own, until: end.revision })),
            Stage::Trace(wait) => {
                let was_owner = self.ownership == Ownership::Since(wait.before.mod_revision);
                let was_withdrawn = |end: KeyEnd| (end.was_written || !was_owner) && end.revision < wait.until;
                if end.is_some_and(was_withdrawn) { Stage::Join } else { Stage::Lost }
            }
            _ => unreachable!("this stage watches nothing"),
        };
    }

    pub(super) fn lease(&self) -> i64 {
        self.lease
    }

    /// Records that the outcome of a write is unknown.
    pub(super) fn doubt(&mut self) {
        self.ownership = Ownership::InDoubt;
    }

    /// Whether the key has been in the queue. A lease that is not found after that has expired.
    pub(super) fn has_joined(&self) -> bool {
        self.place != 0
    }

    /// The removal that is due if the call ends now.
    pub(super) fn withdrawal(&self) -> Option<Removal> {
        match self.ownership {
            Ownership::None => None,
            Ownership::Since(revision) => Some(Removal::if_unchanged(self.key.clone(), revision)),
            Ownership::InDoubt => Some(Removal::unless_oldest(self.key.clone(), self.queue.clone())),
        }
    }

    fn has_written(&self) -> bool {
        self.ownership != Ownership::None
    }

    fn rewrite(&self, mod_revision: i64, condition: Option<Compare>) -> Step {
        Step::Write(TxnRequest {
            compare: std::iter::once(modified_at(&self.key, mod_revision)).chain(condition).collect(),
            success: vec![put(&self.key, self.value.clone().filter(|_| !self.has_written()), self.lease)],
            failure: Vec::new(),
        })
    }

    fn after_join(&mut self, response: &TxnResponse) -> Stage {
        self.joins += 1;
        self.join_header = response.header;
        let existing = found(response, 0);
        self.place = existing.map_or(revision_of(response), |own| own.create_revision);
        let older = found(response, 1).filter(|oldest| oldest.create_revision < self.place);
        let Some(&KeyValue { mod_revision, .. }) = existing else {
            self.ownership = Ownership::Since(self.place);
            return if older.is_some() { Stage::Look(None) } else { Stage::Won(response.header) };
        };
        match older {
            // The key is that of a later call, which stays its owner.
            _ if self.has_written() => Stage::Look(None),
            Some(older) => Stage::TakeOver { mod_revision, older: QueueKey::of(older) },
            None => Stage::Claim { mod_revision },
        }
    }

    fn after_look(&self, response: &TxnResponse, wait: Option<EndedWait>) -> Stage {
        let Some(&KeyValue { mod_revision, .. }) = found(response, 0).filter(|own| own.create_revision == self.place)
        else {
            return wait.map_or(Stage::Lost, Stage::Trace);
        };
        let own = ObservedKey { revision: revision_of(response), mod_revision };
        match found(response, 1) {
            Some(ahead) => Stage::Wait { ahead: QueueKey::of(ahead).key, own },
            None if self.ownership == Ownership::Since(mod_revision) => Stage::Won(response.header),
            None => Stage::Claim { mod_revision },
        }
    }
}
