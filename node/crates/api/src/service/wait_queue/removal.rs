//! Decides the steps that delete a key from a wait queue. It does no I/O, and [a model](super::model) runs it.
//!
//! Each delete compares the key's mod revision, and a later call with the same lease
//! [writes the key](super::candidate) before it wins. So a delete that comes late deletes nothing.

use bytes::Bytes;
use kuorum_proto::etcdserverpb::{ResponseHeader, TxnRequest, TxnResponse};

use super::keys::{QueueKey, WaitQueue, created_at, delete, found, get, get_key, modified_at, read};

const LOGGED_KEY_BYTES_MAX: usize = 256;

pub(super) struct Removal {
    key: Bytes,
    condition: Condition,
    /// The next delete. `None` if the key has to be read first.
    deletion: Option<Deletion>,
}

enum Condition {
    /// Nobody has written the key since the caller did.
    Unchanged,
    /// The key has this create revision. `None` until the first read returns it.
    CreatedAt(Option<i64>),
    /// An older key is in this queue, so nobody has won this one.
    NotOldest(WaitQueue),
}

struct Deletion {
    mod_revision: i64,
    older: Option<QueueKey>,
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Progress {
    /// Send the next request.
    Continues,
    Ended(Removed),
}

#[derive(Clone, Copy, PartialEq, Debug)]
pub(super) enum Removed {
    /// The key is gone, or belongs to a later call. The header is that of the last txn.
    Done(Option<ResponseHeader>),
    /// The key is the oldest, and a client may have been told so. It stays.
    MayBeHeld,
}

impl Removal {
    /// For the owner of a key, when it gives up.
    pub(super) fn if_unchanged(key: Bytes, mod_revision: i64) -> Self {
        Self { key, condition: Condition::Unchanged, deletion: Some(Deletion { mod_revision, older: None }) }
    }

    /// For a call that does not know whether it has written the key.
    pub(super) fn unless_oldest(key: Bytes, queue: WaitQueue) -> Self {
        Self { key, condition: Condition::NotOldest(queue), deletion: None }
    }

    /// For Unlock and Resign. A member that stood still sees the client's cancellation while it reads the key, and so
    /// never deletes what the client has won since.
    pub(super) fn release(key: Bytes, create_revision: Option<i64>) -> Self {
        Self { key, condition: Condition::CreatedAt(create_revision), deletion: None }
    }

    /// The key, for a log line.
    pub(super) fn key_text(&self) -> String {
        self.key[..self.key.len().min(LOGGED_KEY_BYTES_MAX)].escape_ascii().to_string()
    }

    /// Whether the caller is known to have written the key.
    pub(super) fn is_of_owner(&self) -> bool {
        matches!(self.condition, Condition::Unchanged)
    }

    /// The next txn. It may be sent any number of times.
    pub(super) fn request(&self) -> TxnRequest {
        let mut gets = vec![get_key(&self.key)];
        if let Condition::NotOldest(queue) = &self.condition {
            gets.push(get(queue.oldest()));
        }
        let Some(Deletion { mod_revision, older }) = &self.deletion else { return read(gets) };
        let mut compare = vec![modified_at(&self.key, *mod_revision)];
        compare.extend(older.as_ref().map(QueueKey::exists));
        if let Condition::CreatedAt(Some(revision)) = self.condition {
            compare.push(created_at(&self.key, revision));
        }
        TxnRequest { compare, success: vec![delete(&self.key)], failure: gets }
    }

    pub(super) fn advance(&mut self, response: &TxnResponse) -> Progress {
        let done = Progress::Ended(Removed::Done(response.header));
        let was_deletion = self.deletion.take().is_some();
        if was_deletion && response.succeeded {
            return done;
        }
        let own = found(response, 0);
        let [create_revision, mod_revision] = own.map_or([0, 0], |own| [own.create_revision, own.mod_revision]);
        let older = found(response, 1).filter(|oldest| oldest.create_revision < create_revision).map(QueueKey::of);
        match &mut self.condition {
            Condition::Unchanged => return done,
            Condition::NotOldest(_) if own.is_none() => return done,
            Condition::NotOldest(_) if older.is_none() => return Progress::Ended(Removed::MayBeHeld),
            Condition::NotOldest(_) => {}
            // The first delete is sent even if it can't match, so that permissions and plugins refuse it as any other.
            Condition::CreatedAt(wanted) => {
                if *wanted.get_or_insert(create_revision) != create_revision && was_deletion {
                    return done;
                }
            }
        }
        self.deletion = Some(Deletion { mod_revision, older });
        Progress::Continues
    }
}
