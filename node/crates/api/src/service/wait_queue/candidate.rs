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

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{Compare, ResponseHeader, TxnRequest, TxnResponse};

use super::keys::{QueueKey, WaitQueue, created_at, found, get, get_key, put, read, revision_of};
use super::removal::Removal;

/// How often one call joins the queue. It joins again if its key was deleted, or the queue moved during a takeover.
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

enum Stage {
    /// Creates the key, or finds that of another call.
    Join,
    /// Becomes the owner of an existing key, if this older one still exists.
    TakeOver(QueueKey),
    /// Reads the key and the one ahead of it.
    Look,
    /// Waits for the deletion of this key, which existed at this revision.
    Wait { ahead: Bytes, revision: i64 },
    /// Writes a key that is the oldest, so that no other call owns it.
    Claim,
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
    /// Watch the key from this revision. Call [`Candidate::wake`] once it is deleted, or if the watch can't tell.
    Wait {
        key: Bytes,
        revision: i64,
    },
    Won(Victory),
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
            Stage::TakeOver(older) => self.rewrite(Some(older.exists())),
            Stage::Look => Step::Read(read(vec![get_key(&self.key), get(self.queue.ahead_of(self.place))])),
            Stage::Wait { ahead, revision } => Step::Wait { key: ahead.clone(), revision: *revision },
            Stage::Claim => self.rewrite(None),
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
            Stage::TakeOver(_) | Stage::Claim if !response.succeeded => Stage::Join,
            Stage::TakeOver(_) => {
                self.ownership = Ownership::Since(revision_of(response));
                Stage::Look
            }
            Stage::Look => self.after_look(response),
            Stage::Claim => Stage::Won(response.header),
            Stage::Wait { .. } | Stage::Won(_) => unreachable!("these stages send no txn"),
        };
    }

    pub(super) fn wake(&mut self) {
        self.stage = Stage::Look;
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

    fn rewrite(&self, condition: Option<Compare>) -> Step {
        Step::Write(TxnRequest {
            compare: std::iter::once(created_at(&self.key, self.place)).chain(condition).collect(),
            success: vec![put(&self.key, self.value.clone(), self.lease)],
            failure: Vec::new(),
        })
    }

    fn after_join(&mut self, response: &TxnResponse) -> Stage {
        self.joins += 1;
        self.join_header = response.header;
        let existing = found(response, 0).map(|own| own.create_revision);
        self.place = existing.unwrap_or(revision_of(response));
        let older = found(response, 1).filter(|oldest| oldest.create_revision < self.place);
        if !response.succeeded {
            return older.map_or(Stage::Claim, |older| Stage::TakeOver(QueueKey::of(older)));
        }
        self.ownership = Ownership::Since(self.place);
        if older.is_some() { Stage::Look } else { Stage::Won(response.header) }
    }

    fn after_look(&self, response: &TxnResponse) -> Stage {
        let Some(own) = found(response, 0).filter(|own| own.create_revision == self.place) else { return Stage::Join };
        match found(response, 1) {
            Some(ahead) => Stage::Wait { ahead: QueueKey::of(ahead).key, revision: revision_of(response) },
            None if self.ownership == Ownership::Since(own.mod_revision) => Stage::Won(response.header),
            None => Stage::Claim,
        }
    }
}
