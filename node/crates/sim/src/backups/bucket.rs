//! The target. It is slow, fails before or after it has done a call, and loses or corrupts objects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use kuorum_backup::stepped::{Download, ObjectMeta, TargetError, Upload, UploadReceipt};
use kuorum_backup::{ListedObject, Target};

use super::process::Host;
use super::{DEPTH_MAX, State, World};

/// The longest call, in ticks. It outlasts a member's turn.
const SLOW_TICKS_MAX: u64 = 40;

#[derive(Default)]
pub(super) struct Bucket {
    pub(super) objects: BTreeMap<String, Object>,
    /// All calls fail until then.
    pub(super) down_until_ms: u64,
}

pub(super) struct Object {
    pub(super) listed: ListedObject,
    /// The bytes as they were written.
    pub(super) bytes: Bytes,
    /// The cluster and the member that have written it.
    pub(super) cluster: usize,
    pub(super) member: usize,
    pub(super) written_ms: u64,
    pub(super) is_misdated: bool,
    /// The index before its first entry. `None` for a full backup and a marker.
    pub(super) after: Option<u64>,
    pub(super) corruption: Option<Corruption>,
    /// Whether a member has read it while it was intact. Nobody can know of corruption after that.
    pub(super) was_read: bool,
    /// The members that have read it twice in a row while it was corrupt. A failed verification does not name the
    /// object.
    pub(super) finders: Vec<usize>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Corruption {
    Lost,
    Corrupt,
}

/// The corruption that a reader sees.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum View {
    Actual,
    /// Without the corruption that came after a member had read the object.
    Knowable,
    Intact,
}

/// A member's calls to a bucket.
pub(super) struct Connection {
    pub(super) host: Host,
    pub(super) bucket: usize,
    /// The object that the last download has returned.
    pub(super) last_opened: Option<String>,
}

struct BucketUpload<'a> {
    connection: &'a Connection,
    meta: ObjectMeta,
    bytes: Vec<u8>,
}

struct BucketDownload(Bytes);

impl Object {
    pub(super) fn corruption_in(&self, view: View) -> Option<Corruption> {
        self.corruption.filter(|_| view == View::Actual || view == View::Knowable && !self.was_read)
    }

    pub(super) fn bytes_in(&self, view: View) -> Option<Bytes> {
        match self.corruption_in(view) {
            None => Some(self.bytes.clone()),
            Some(Corruption::Lost) => None,
            Some(Corruption::Corrupt) => {
                let mut bytes = self.bytes.to_vec();
                *bytes.last_mut()? ^= 1;
                Some(bytes.into())
            }
        }
    }

    pub(super) fn is_marker(&self) -> bool {
        self.listed.meta.base.is_some() && self.after.is_none()
    }

    pub(super) fn is_full(&self) -> bool {
        self.listed.meta.base.is_none() && self.after.is_none()
    }

    pub(super) fn index(&self) -> u64 {
        self.listed.meta.raft_index
    }
}

impl Bucket {
    pub(super) fn list(&self, view: View) -> Vec<ListedObject> {
        let present = self.objects.values().filter(|object| object.corruption_in(view) != Some(Corruption::Lost));
        present.map(|object| object.listed.clone()).collect()
    }

    /// The index before an object's first entry, by its base or by the format of a tail segment.
    fn start_of(&self, meta: &ObjectMeta) -> Option<u64> {
        match &meta.base {
            Some(_) if meta.format.starts_with("json") => None,
            // Its base may have been removed meanwhile.
            Some(base) => Some(self.objects.get(base).map_or(meta.raft_index, Object::index)),
            None => {
                meta.format.split(['+', '.']).find_map(|part| u64::from_str_radix(part.strip_prefix('s')?, 16).ok())
            }
        }
    }
}

impl World {
    /// In the storm, lets up to so many ticks pass, with this chance.
    pub(super) fn maybe_wait(self: &Arc<Self>, permille: u64, ticks_max: u64) {
        self.wait(self.draw_wait(permille, ticks_max));
    }

    /// The ticks for [`World::maybe_wait`].
    pub(super) fn draw_wait(&self, permille: u64, ticks_max: u64) -> u64 {
        let mut state = self.state();
        let waits = state.is_stormy() && state.depth < DEPTH_MAX && state.random.permille(permille);
        if waits { state.random.between(1, ticks_max) } else { 0 }
    }
}

impl State {
    fn has_call_fault(&mut self) -> bool {
        self.is_stormy() && self.random.permille(self.params.call_fault_permille)
    }
}

impl Connection {
    /// Does a call's work, unless a fault prevents that. A delay or the loss of the answer may follow.
    fn call<T>(&self, work: impl FnOnce(&mut State) -> Result<T, TargetError>) -> Result<T, TargetError> {
        self.suffer("a call fails")?;
        let answer = work(&mut self.host.world.state())?;
        self.suffer("an answer is lost").map(|()| answer)
    }

    fn suffer(&self, failure: &'static str) -> Result<(), TargetError> {
        let world = &self.host.world;
        if world.state().has_call_fault() {
            world.maybe_wait(500, SLOW_TICKS_MAX);
        }
        let mut state = world.state();
        let is_down = state.now_ms < state.buckets[self.bucket].down_until_ms;
        if self.host.is_alive() && !is_down && !state.has_call_fault() {
            return Ok(());
        }
        state.count(failure);
        Err(TargetError::Transient { text: failure.to_owned(), retry_ms: 0 })
    }

    fn store(&self, meta: ObjectMeta, bytes: Bytes, state: &mut State) -> Result<UploadReceipt, TargetError> {
        let (seat, id) = (self.host.seat, meta.id.clone());
        if state.buckets[self.bucket].objects.get(&id).is_some_and(|known| known.corruption != Some(Corruption::Lost)) {
            return Err(TargetError::Transient { text: format!("{id} exists already"), retry_ms: 0 });
        }
        let corruption = (state.params.corrupts_objects && state.is_stormy() && state.random.permille(40))
            .then(|| state.random.pick(&[Corruption::Lost, Corruption::Corrupt, Corruption::Corrupt]));
        let after = state.buckets[self.bucket].start_of(&meta);
        let ObjectMeta { base, raft_index, format, .. } = &meta;
        state.log(format_args!("{seat:?} writes {id} {after:?}..{raft_index} on {base:?} {format} {corruption:?}"));
        if id.ends_with("-corrupt-proof") {
            state.check_called_corrupt(self.bucket, base.as_deref().unwrap_or_default());
        }
        let member = &state.clusters[seat.cluster].members[seat.member];
        let object = Object {
            listed: ListedObject { meta, bytes: bytes.len() as u64, is_complete: true },
            cluster: seat.cluster,
            member: seat.member,
            written_ms: state.now_ms,
            is_misdated: member.jump_until_ms > 0,
            was_read: false,
            finders: Vec::new(),
            after,
            corruption,
            bytes,
        };
        let receipt = UploadReceipt { bytes: object.listed.bytes, location: id.clone() };
        state.buckets[self.bucket].objects.insert(id, object);
        Ok(receipt)
    }
}

impl Target for Connection {
    fn begin(&mut self, meta: &ObjectMeta) -> Result<Box<dyn Upload + '_>, TargetError> {
        Ok(Box::new(BucketUpload { connection: self, meta: meta.clone(), bytes: Vec::new() }))
    }

    fn list(&mut self) -> Result<Vec<ListedObject>, TargetError> {
        self.host.listed_bucket.store(self.bucket, Ordering::Relaxed);
        let (objects, at_ms) = self.call(|state| Ok((state.buckets[self.bucket].list(View::Actual), state.now_ms)))?;
        self.host.listed_ms.store(at_ms, Ordering::Relaxed);
        Ok(objects)
    }

    fn open(&mut self, id: &str) -> Result<Box<dyn Download + '_>, TargetError> {
        let is_repeated = self.last_opened.take().is_some_and(|last| last == id);
        let bytes = self.call(|state| {
            state.log(format_args!("{:?} reads {id}", self.host.seat));
            let object = state.buckets[self.bucket].objects.get_mut(id);
            let bytes = object.and_then(|object| {
                object.was_read |= object.corruption.is_none();
                object.bytes_in(View::Actual)
            });
            bytes.ok_or_else(|| TargetError::Permanent(format!("there is no {id}")))
        })?;
        if !self.host.is_verifying.load(Ordering::Relaxed) {
            self.last_opened = Some(id.to_owned());
            let mut state = self.host.world.state();
            let object = state.buckets[self.bucket].objects.get_mut(id);
            if let Some(object) = object.filter(|object| is_repeated && object.bytes != bytes) {
                object.finders.push(self.host.seat.member);
            }
        }
        Ok(Box::new(BucketDownload(bytes)))
    }

    fn remove(&mut self, id: &str) -> Result<(), TargetError> {
        self.call(|state| {
            state.log(format_args!("{:?} removes {id}", self.host.seat));
            state.check_removal(&self.host, self.bucket, id);
            state.buckets[self.bucket].objects.remove(id);
            Ok(())
        })
    }
}

impl Upload for BucketUpload<'_> {
    fn write(&mut self, chunk: &[u8]) -> Result<(), TargetError> {
        self.bytes.extend_from_slice(chunk);
        Ok(())
    }

    fn finish(self: Box<Self>, _: [u8; 32]) -> Result<UploadReceipt, TargetError> {
        let Self { connection, meta, bytes } = *self;
        connection.call(|state| connection.store(meta, bytes.into(), state))
    }

    fn abort(self: Box<Self>) {}
}

impl Download for BucketDownload {
    fn read(&mut self, max: usize) -> Result<Vec<u8>, TargetError> {
        Ok(self.0.split_to(max.min(self.0.len())).into())
    }
}
