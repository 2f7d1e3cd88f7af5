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
    pub(crate) fn observe(&mut self, item: SkippedItem<'_>) {
        match item {
            SkippedItem::Entry(entry) => {
                if entry.index != self.last.0.next() {
                    *self = Self { start: Index::new(entry.index.get() - 1), ..Self::default() };
                }
                self.last = (entry.index, entry.term);
                self.events.extend(V2Event::of(entry).map(|event| (entry.index, event)));
            }
            SkippedItem::Mark(mark) => {
                let at = (mark.index, mark.term);
                if mark.index >= self.last.0 && at != self.last {
                    // The leader sent a Raft snapshot instead of entries.
                    *self = Self { start: mark.index, last: at, ..Self::default() };
                }
                if mark.index >= self.start {
                    self.marks.push(at);
                }
            }
        }
    }

    /// Finds the newest saved state up to entry `applied` from which the WAL continues.
    pub(crate) fn into_store(mut self, snap_dir: &Path, applied: Index) -> V2Store {
        let mut marks = self.marks.iter().rev().filter(|(index, _)| *index <= applied);
        let found = marks.find_map(|&(index, term)| Some((index, V2Snapshot::read(snap_dir, index, term)?)));
        let found = found.or_else(|| (self.start == Index::new(0)).then(|| (self.start, V2Snapshot::default())));
        if let Some((saved_at, _)) = found {
            self.events.retain(|(index, _)| *index > saved_at);
        }
        V2Store { saved: found.map(|(_, saved)| saved), events: self.events }
    }
}

impl V2Store {
    pub(crate) fn is_complete(&self) -> bool {
        self.saved.is_some()
    }

    /// The members as of an entry. `written` are the ids that have records in etcd's database.
    pub(crate) fn members(&self, applied: Index, written: &[MemberId]) -> Members {
        let saved = self.saved.as_ref().expect("only a whole store is asked");
        let members = Members::with_removed(saved.members.clone(), saved.removed.clone());
        for (_, event) in self.events.iter().take_while(|(index, _)| *index <= applied) {
            match event {
                V2Event::Change(change) => {
                    let mut change = change.clone();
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
                        members.put(attributes.clone().of(member));
                    }
                }
                V2Event::Set(_) | V2Event::Deleted { .. } => {}
            }
        }
        members
    }

    /// The keys of clients. Those whose TTL has run out since the last `.snap` file are among them.
    fn keys(&self) -> BTreeSet<String> {
        let mut keys = self.saved.as_ref().map(|saved| saved.keys.clone()).unwrap_or_default();
        for (_, event) in &self.events {
            match event {
                V2Event::Set(key) => drop(keys.insert(key.clone())),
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
    fn of(self, member: Member) -> Member {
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
    fn of(entry: &LogEntry) -> Option<Self> {
        let is_request = |request: &Self| ["PUT", "POST", "DELETE", "QGET", "SYNC"].contains(&&*request.method);
        let bare = Self::decode(entry.data.clone()).ok().filter(is_request);
        bare.or_else(|| WrappedRequest::decode(entry.data.clone()).ok()?.request.filter(is_request))
    }
}

/// Whether an entry leaves the keys, leases, users and alarms of the v3 API as they are.
pub(crate) fn is_not_for_v3(entry: &LogEntry) -> bool {
    entry.kind == EntryKind::ConfChange || entry.data.is_empty() || V2Request::of(entry).is_some()
}

impl V2Event {
    fn of(entry: &LogEntry) -> Option<Self> {
        if entry.kind == EntryKind::ConfChange {
            return MemberChange::decode(&entry.data).ok().map(V2Event::Change);
        }
        let request = V2Request::of(entry)?;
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

    fn decode(file: Bytes) -> Option<Self> {
        let frame = snappb::Snapshot::decode(file).ok()?;
        let content = frame.data.filter(|content| Some(crc32c::crc32c(content)) == frame.crc)?;
        let snapshot = raftpb::Snapshot::decode(content).ok()?;
        let (json, membership) = (snapshot.data?, snapshot.metadata?.conf_state?);
        let cluster = serde_json::from_slice::<V2Json<IgnoredAny>>(&json).ok()?.root.children.cluster?;
        let mut saved = Self::default();
        for (id, node) in cluster.child("members")?.children() {
            saved.members.push(member(etcd::parse_member_key(id.as_bytes())?, node)?);
        }
        for (id, _) in cluster.child("removed_members").into_iter().flat_map(V2Node::children) {
            saved.removed.push(etcd::parse_member_key(id.as_bytes())?);
        }
        // An update of a learner's URLs makes it a voter in the store, and not for Raft.
        let membership = Membership { voters: membership.voters, learners: membership.learners };
        correct_members(&mut saved.members, &mut saved.removed, &membership);
        match serde_json::from_slice::<V2Json<V2Node>>(&json) {
            Ok(all) => all.root.children.keys.unwrap_or_default().add_keys("", &mut saved.keys),
            Err(_) => drop(saved.keys.insert("(directories nested too deep to list)".to_owned())),
        }
        Some(saved)
    }
}

fn member(id: MemberId, node: &V2Node) -> Option<Member> {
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
    Some(attributes.of(Member::unstarted(id, peer_urls.unwrap_or_default(), false)))
}

#[cfg(test)]
mod tests;
