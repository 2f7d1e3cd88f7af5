//! etcd's v2 store. Up to etcd 3.5 it holds the membership, and it has the keys of the v2 API.
//!
//! ```text
//! /0/members/ID/raftAttributes   peer URLs, as JSON
//! /0/members/ID/attributes       name and client URLs, as JSON
//! /0/removed_members/ID
//! /1/...                         the keys of clients
//! ```
//!
//! The store is not in the database. It is rebuilt from the newest intact `.snap` file, which has it as JSON, and the
//! later WAL entries. Without such a file it is rebuilt from a WAL that begins with the first entry.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;

use bytes::Bytes;
use kuorum_base::warn;
use kuorum_proto::{raftpb, snappb};
use kuorum_state::cluster::{Member, MemberChange, MemberId, Members};
use kuorum_wal::{EntryKind, Index, LogEntry, SkippedItem, Term};
use prost::Message;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::etcd::{self, Membership};
use super::etcd_dir::correct_members;

const KEYS_PREFIX: &str = "/1";
const MEMBERS_PREFIX: &str = "/0/members/";
/// How many keys a warning names.
const KEYS_SHOWN_MAX: usize = 20;
/// How many learners etcd 3.4 admits. So does 3.5, unless a flag says more.
const LEARNERS_MAX: usize = 1;

/// The newest part of a WAL that has no gap, as far as it concerns the v2 store.
#[derive(Default)]
pub(crate) struct V2History {
    /// The entry before that part.
    start: Index,
    last: (Index, Term),
    /// The entries at which etcd has saved the store.
    marks: Vec<(Index, Term)>,
    events: Vec<(Index, V2Event)>,
}

enum V2Event {
    Change(MemberChange),
    Published(MemberId, Attributes),
    Set(String),
    Deleted { key: String, is_recursive: bool },
}

#[derive(Deserialize, Clone, Default)]
struct Attributes {
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Option<Vec<String>>,
}

/// The store as of some entry, and what happened to it since.
pub(crate) struct V2Store {
    /// `None` if no file has it and the WAL does not reach back far enough.
    saved: Option<V2Snapshot>,
    events: Vec<(Index, V2Event)>,
}

#[derive(Default)]
struct V2Snapshot {
    members: Vec<Member>,
    removed: Vec<MemberId>,
    keys: BTreeSet<String>,
}

impl V2History {
    /// Takes the next entry or snapshot mark of the WAL. After a gap, forgets all that came before.
    pub(crate) fn observe(&mut self, item: SkippedItem<'_>) {
        match item {
            SkippedItem::Entry(entry) => self.observe_entry(entry),
            SkippedItem::Mark(mark) => self.observe_mark(mark.index, mark.term),
        }
    }

    fn observe_entry(&mut self, entry: &LogEntry) {
        let (last_index, _) = self.last;
        if entry.index != last_index.next() {
            *self = Self { start: Index::new(entry.index.get() - 1), ..Self::default() };
        }

        self.last = (entry.index, entry.term);
        if let Some(event) = V2Event::decode(entry) {
            self.events.push((entry.index, event));
        }
    }

    fn observe_mark(&mut self, index: Index, term: Term) {
        let (last_index, _) = self.last;
        if index >= last_index && (index, term) != self.last {
            // The leader sent a Raft snapshot instead of entries.
            *self = Self { start: index, last: (index, term), ..Self::default() };
        }

        if index >= self.start {
            self.marks.push((index, term));
        }
    }

    /// Builds the store from the newest saved state up to entry `applied`, and the events after that state.
    pub(crate) fn into_store(mut self, snap_dir: &Path, applied: Index) -> V2Store {
        let Some((saved_at, saved)) = self.newest_saved_state(snap_dir, applied) else {
            return V2Store { saved: None, events: self.events };
        };

        self.events.retain(|(index, _)| *index > saved_at);
        V2Store { saved: Some(saved), events: self.events }
    }

    /// Finds the newest saved state up to entry `applied` from which the WAL continues, with its index. `None` if there
    /// is no intact `.snap` file and the WAL does not begin with the first entry.
    fn newest_saved_state(&self, snap_dir: &Path, applied: Index) -> Option<(Index, V2Snapshot)> {
        for &(index, term) in self.marks.iter().rev() {
            if index <= applied
                && let Some(saved) = V2Snapshot::read(snap_dir, index, term)
            {
                return Some((index, saved));
            }
        }

        // Before the first entry, the store is empty.
        if self.start == Index::new(0) {
            return Some((self.start, V2Snapshot::default()));
        }
        None
    }
}

impl V2Store {
    /// Returns true if the store could be rebuilt, so that it knows all members.
    pub(crate) fn is_complete(&self) -> bool {
        self.saved.is_some()
    }

    /// Returns the members as of entry `applied`. `written` are the ids that have records in etcd's database.
    ///
    /// # Panics
    /// Panics unless the store [is complete](Self::is_complete).
    pub(crate) fn members(&self, applied: Index, written: &[MemberId]) -> Members {
        let saved = self.saved.as_ref().expect("the caller has checked that the store is complete");
        let members = Members::with_removed(saved.members.clone(), saved.removed.clone());

        for (_, event) in self.events.iter().take_while(|(index, _)| *index <= applied) {
            match event {
                V2Event::Change(change) => {
                    let mut change = change.clone();
                    // A member without a record may be a learner that etcd refused for its limit.
                    if let MemberChange::Add { id, learners_max, .. } = &mut change
                        && !written.contains(id)
                    {
                        *learners_max = LEARNERS_MAX;
                    }
                    // The WAL also has the changes that etcd refused, for the same reasons.
                    members.change(&change).ok();
                }
                V2Event::Published(id, attributes) => {
                    if let Some(member) = members.get(*id) {
                        members.put(attributes.clone().apply_to(member));
                    }
                }
                V2Event::Set(_) | V2Event::Deleted { .. } => {}
            }
        }
        members
    }

    /// Returns the keys of clients. Those whose TTL has run out since the last `.snap` file are among them.
    fn keys(&self) -> BTreeSet<String> {
        let mut keys = self.saved.as_ref().map(|saved| saved.keys.clone()).unwrap_or_default();
        for (_, event) in &self.events {
            match event {
                V2Event::Set(key) => {
                    keys.insert(key.clone());
                }
                V2Event::Deleted { key, is_recursive } => {
                    keys.remove(key);
                    if *is_recursive {
                        let below = format!("{key}/");
                        keys.retain(|key| !key.starts_with(&below));
                    }
                }
                V2Event::Change(_) | V2Event::Published(..) => {}
            }
        }
        keys
    }

    /// Logs a warning if clients have keys in the v2 store, since those keys are not taken over.
    pub(crate) fn warn_of_keys(&self, snap_dir: &Path) {
        let keys = self.keys();
        if keys.is_empty() {
            return;
        }
        warn!(
            "etcd has keys of the v2 API, which Kuorum does not serve; they are left behind in etcd's files",
            path = snap_dir.display().to_string(),
            count = keys.len() as u64,
            keys = keys.iter().take(KEYS_SHOWN_MAX).map(String::as_str).collect::<Vec<_>>().join(",")
        );
    }
}

impl Attributes {
    /// Returns the member with this name and these client URLs.
    fn apply_to(self, member: Member) -> Member {
        Member { name: self.name, client_urls: self.client_urls.unwrap_or_default(), ..member }
    }
}

/// The fields of a request to the v2 store that matter here.
#[derive(Clone, PartialEq, Message)]
struct V2Request {
    #[prost(string, tag = "2")]
    method: String,
    #[prost(bytes = "bytes", tag = "3")]
    path: Bytes,
    #[prost(bytes = "bytes", tag = "4")]
    value: Bytes,
    #[prost(bytes = "bytes", tag = "6")]
    previous_value: Bytes,
    #[prost(uint64, tag = "7")]
    previous_index: u64,
    #[prost(bool, tag = "8")]
    must_exist: bool,
    #[prost(bool, tag = "12")]
    is_recursive: bool,
}

/// An entry of the v3 API, which may hold a request to the v2 store.
#[derive(Clone, PartialEq, Message)]
struct WrappedRequest {
    #[prost(message, optional, tag = "2")]
    request: Option<V2Request>,
}

impl V2Request {
    /// Decodes the v2 request of an entry, whether it is bare or wrapped in a v3 request. `None` for any other entry.
    fn from_entry(entry: &LogEntry) -> Option<Self> {
        if let Ok(bare) = Self::decode(entry.data.clone())
            && bare.has_v2_method()
        {
            return Some(bare);
        }

        let wrapped = WrappedRequest::decode(entry.data.clone()).ok()?;
        wrapped.request.filter(Self::has_v2_method)
    }

    /// Returns true if the method is one of the v2 API. Other protobuf messages may decode as a request by chance.
    fn has_v2_method(&self) -> bool {
        matches!(self.method.as_str(), "PUT" | "POST" | "DELETE" | "QGET" | "SYNC")
    }
}

/// Returns true if an entry leaves the keys, leases, users and alarms of the v3 API as they are.
pub(crate) fn is_not_for_v3(entry: &LogEntry) -> bool {
    entry.kind == EntryKind::ConfChange || entry.data.is_empty() || V2Request::from_entry(entry).is_some()
}

impl V2Event {
    /// Decodes what an entry does to the v2 store. `None` if it changes no member and no key there.
    fn decode(entry: &LogEntry) -> Option<Self> {
        if entry.kind == EntryKind::ConfChange {
            return MemberChange::decode(&entry.data).ok().map(V2Event::Change);
        }

        let request = V2Request::from_entry(entry)?;
        let path = String::from_utf8_lossy(&request.path);
        if let Some(id) = path.strip_prefix(MEMBERS_PREFIX).and_then(|rest| rest.strip_suffix("/attributes")) {
            let attributes = serde_json::from_slice(&request.value).ok()?;
            return Some(Self::Published(etcd::parse_member_key(id.as_bytes())?, attributes));
        }

        let key = path.strip_prefix(KEYS_PREFIX).filter(|key| key.starts_with('/'))?.to_owned();
        // A conditional request creates no key. Its condition is not evaluated, so a key that it deleted may still be
        // reported.
        let has_condition = request.must_exist || request.previous_index > 0 || !request.previous_value.is_empty();
        match &*request.method {
            "PUT" | "POST" if !has_condition => Some(Self::Set(key)),
            "DELETE" if !has_condition => Some(Self::Deleted { key, is_recursive: request.is_recursive }),
            _ => None,
        }
    }
}

/// The JSON of a store, with the keys of clients as `K`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct V2Json<K> {
    root: V2Root<K>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct V2Root<K> {
    children: V2Namespaces<K>,
}

#[derive(Deserialize)]
struct V2Namespaces<K> {
    #[serde(rename = "0")]
    cluster: Option<V2Node>,
    #[serde(rename = "1")]
    keys: Option<K>,
}

/// A key, or a directory.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct V2Node {
    value: String,
    children: Option<BTreeMap<String, Self>>,
}

impl V2Node {
    fn child(&self, name: &str) -> Option<&Self> {
        self.children.as_ref()?.get(name)
    }

    fn children(&self) -> impl Iterator<Item = (&String, &Self)> {
        self.children.iter().flatten()
    }

    /// Adds the keys and the empty directories below this one.
    fn add_keys(&self, path: &str, keys: &mut BTreeSet<String>) {
        for (name, node) in self.children() {
            let path = format!("{path}/{name}");
            node.add_keys(&path, keys);
            if node.children().next().is_none() {
                keys.insert(path);
            }
        }
    }
}

impl V2Snapshot {
    /// Reads the `.snap` file of an entry. Skips one that is missing or corrupt, as etcd does.
    fn read(snap_dir: &Path, index: Index, term: Term) -> Option<Self> {
        let path = snap_dir.join(format!("{:016x}-{:016x}.snap", term.get(), index.get()));
        if !path.is_file() {
            return None;
        }
        let saved = fs::read(&path).ok().and_then(|file| Self::decode(file.into()));
        if saved.is_none() {
            warn!("a snapshot file of etcd can't be read; it is skipped", path = path.display().to_string());
        }
        saved
    }

    /// Decodes the content of a `.snap` file. `None` if its CRC is wrong, or if its members can't be read.
    fn decode(file: Bytes) -> Option<Self> {
        let frame = snappb::Snapshot::decode(file).ok()?;
        let content = frame.data?;
        if frame.crc != Some(crc32c::crc32c(&content)) {
            return None;
        }
        let snapshot = raftpb::Snapshot::decode(content).ok()?;
        let json = snapshot.data?;
        let conf_state = snapshot.metadata?.conf_state?;

        // The members are read without the keys of clients, which may be nested too deep for the JSON parser.
        let cluster = serde_json::from_slice::<V2Json<IgnoredAny>>(&json).ok()?.root.children.cluster?;
        let mut saved = Self::default();
        for (id, node) in cluster.child("members")?.children() {
            let id = etcd::parse_member_key(id.as_bytes())?;
            saved.members.push(parse_member(id, node)?);
        }
        if let Some(removed) = cluster.child("removed_members") {
            for (id, _) in removed.children() {
                saved.removed.push(etcd::parse_member_key(id.as_bytes())?);
            }
        }

        // An update of a learner's URLs makes it a voter in the store, and not for Raft.
        let membership = Membership { voters: conf_state.voters, learners: conf_state.learners };
        correct_members(&mut saved.members, &mut saved.removed, &membership);

        match serde_json::from_slice::<V2Json<V2Node>>(&json) {
            Ok(all) => all.root.children.keys.unwrap_or_default().add_keys("", &mut saved.keys),
            Err(_) => {
                saved.keys.insert("(directories nested too deep to list)".to_owned());
            }
        }
        Some(saved)
    }
}

/// Decodes a member from its directory in the store, as a voter. `None` if its attributes are not valid JSON.
fn parse_member(id: MemberId, node: &V2Node) -> Option<Member> {
    #[derive(Deserialize)]
    struct RaftAttributes {
        #[serde(rename = "peerURLs", default)]
        peer_urls: Option<Vec<String>>,
    }

    let RaftAttributes { peer_urls } = serde_json::from_str(&node.child("raftAttributes")?.value).ok()?;
    let attributes = match node.child("attributes") {
        Some(attributes) => serde_json::from_str(&attributes.value).ok()?,
        None => Attributes::default(),
    };
    Some(attributes.apply_to(Member::unstarted(id, peer_urls.unwrap_or_default(), false)))
}

#[cfg(test)]
mod tests;
