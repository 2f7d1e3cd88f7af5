//! Membership changes: their rules, and their encoding as a ConfChange.
//!
//! An entry holds etcd's `ConfChange`, with the member as JSON in its context. The change type says only whether a
//! member is removed, and the context says the rest. The reason is that raft-rs reads the type too, and refuses etcd's
//! numbers for AddLearnerNode and UpdateNode. Apply validates a change against the members as of its entry, so every
//! member decides alike. The learner limit is a flag of one member, so it travels in the entry.

use std::fmt;

use bytes::Bytes;
use kuorum_proto::raftpb::{ConfChange, ConfChangeType};
use kuorum_wal::{EntryKind, Index, LogEntry, Term};
use prost::Message as _;
use serde::{Deserialize, Serialize};

use super::{Member, MemberId, MemberList};

#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MemberChange {
    /// Adds a member that has not started yet. A learner is added only while there are fewer than `learners_max`.
    /// Standbys do not count.
    Add {
        id: MemberId,
        peer_urls: Vec<String>,
        is_learner: bool,
        learners_max: usize,
    },
    /// Turns a learner into a voter.
    Promote(MemberId),
    Remove(MemberId),
    Update {
        id: MemberId,
        peer_urls: Vec<String>,
    },
}

/// The reason why a change is refused. Every member refuses the same changes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MembershipError {
    MemberNotFound,
    MemberExists,
    MemberNotLearner,
    MemberIsStandby,
    PeerUrlExists,
    TooManyLearners,
    /// The last voter can't be removed. Without it no entry could commit, not even one that adds a member.
    LastVoter,
    /// The downgrade target is missing or malformed.
    NoVersion,
    /// The downgrade target is not the previous minor version.
    WrongTarget,
    /// One downgrade at a time.
    DowngradeInProcess,
}

/// The effect of an applied change on the Raft configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Reconfiguration {
    Voter(MemberId),
    Learner(MemberId),
    Removed(MemberId),
    /// The voters stay the same.
    None,
}

/// etcd's JSON of a member and its change.
#[derive(Serialize, Deserialize, Default)]
struct ChangeContext {
    id: u64,
    #[serde(rename = "peerURLs", default)]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner", default, skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(rename = "isPromote", default, skip_serializing_if = "std::ops::Not::not")]
    is_promote: bool,
    /// Kuorum's own field, like the next one. etcd uses a ConfChange type instead.
    #[serde(rename = "isUpdate", default, skip_serializing_if = "std::ops::Not::not")]
    is_update: bool,
    #[serde(rename = "maxLearners", default, skip_serializing_if = "Option::is_none")]
    learners_max: Option<usize>,
}

/// Why the payload of an entry is no [`MemberChange`].
#[derive(Debug)]
pub enum MalformedChange {
    Protobuf(prost::DecodeError),
    NoMemberId,
    UnknownType(prost::UnknownEnumValue),
    Context(serde_json::Error),
    OtherMember { id: MemberId, described: u64 },
}

impl fmt::Display for MalformedChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Protobuf(error) => write!(f, "{error}"),
            Self::NoMemberId => write!(f, "a ConfChange without a member id"),
            Self::UnknownType(error) => write!(f, "{error}"),
            Self::Context(error) => write!(f, "{error}"),
            Self::OtherMember { id, described } => {
                write!(f, "a change of member {id} that describes member {described:x}")
            }
        }
    }
}

impl std::error::Error for MalformedChange {}

impl MemberChange {
    pub fn id(&self) -> MemberId {
        match self {
            Self::Add { id, .. } | Self::Promote(id) | Self::Remove(id) | Self::Update { id, .. } => *id,
        }
    }

    /// Encodes the Raft entry. The proposer recognises it by `request_id`.
    pub fn encode(&self, request_id: u64) -> Bytes {
        let id = self.id().0;
        let context = match self {
            Self::Add { peer_urls, is_learner, learners_max, .. } => {
                let learners_max = is_learner.then_some(*learners_max);
                let peer_urls = Some(peer_urls.clone());
                Some(ChangeContext { id, peer_urls, is_learner: *is_learner, learners_max, ..ChangeContext::default() })
            }
            Self::Promote(_) => Some(ChangeContext { id, is_promote: true, ..ChangeContext::default() }),
            Self::Remove(_) => None,
            Self::Update { peer_urls, .. } => {
                let peer_urls = Some(peer_urls.clone());
                Some(ChangeContext { id, peer_urls, is_update: true, ..ChangeContext::default() })
            }
        };
        let kind = match context {
            Some(_) => ConfChangeType::ConfChangeAddNode,
            None => ConfChangeType::ConfChangeRemoveNode,
        };
        let context =
            context.map(|context| serde_json::to_vec(&context).expect("numbers and texts are always JSON").into());
        let change = ConfChange { id: Some(request_id), r#type: Some(kind.into()), node_id: Some(id), context };
        change.encode_to_vec().into()
    }

    /// Reads a log entry's payload, which may come from any member or from etcd.
    pub fn decode(payload: &[u8]) -> Result<Self, MalformedChange> {
        let change = ConfChange::decode(payload).map_err(MalformedChange::Protobuf)?;
        let id = MemberId(change.node_id.unwrap_or(0));
        if id.0 == 0 {
            return Err(MalformedChange::NoMemberId);
        }
        let kind = ConfChangeType::try_from(change.r#type.unwrap_or(0)).map_err(MalformedChange::UnknownType)?;
        if kind == ConfChangeType::ConfChangeRemoveNode {
            return Ok(Self::Remove(id));
        }
        let context: ChangeContext =
            serde_json::from_slice(&change.context.unwrap_or_default()).map_err(MalformedChange::Context)?;
        if context.id != id.0 {
            return Err(MalformedChange::OtherMember { id, described: context.id });
        }
        let peer_urls = context.peer_urls.unwrap_or_default();
        if context.is_update || kind == ConfChangeType::ConfChangeUpdateNode {
            return Ok(Self::Update { id, peer_urls });
        }
        if context.is_promote {
            return Ok(Self::Promote(id));
        }
        let is_learner = context.is_learner || kind == ConfChangeType::ConfChangeAddLearnerNode;
        let learners_max = context.learners_max.unwrap_or(usize::MAX);
        Ok(Self::Add { id, peer_urls, is_learner, learners_max })
    }
}

/// The term of a cluster's bootstrap entries, as in etcd.
pub const BOOTSTRAP_TERM: Term = Term::new(1);

/// The first term of a cluster restored from a snapshot. It differs from [`BOOTSTRAP_TERM`], so the log of a member
/// that was started without the snapshot does not match. The leader then sends that member a Raft snapshot.
pub const RESTORED_TERM: Term = Term::new(2);

/// The bootstrap entries of a new cluster's Raft log. They add the members one by one.
pub fn bootstrap_entries(members: &[Member]) -> Vec<LogEntry> {
    let entry = |(index, member): (u64, &Member)| {
        let (id, peer_urls) = (member.id, member.peer_urls.clone());
        let change = MemberChange::Add { id, peer_urls, is_learner: false, learners_max: 0 };
        LogEntry { term: BOOTSTRAP_TERM, index: Index::new(index), kind: EntryKind::ConfChange, data: change.encode(0) }
    };
    (1..).zip(members).map(entry).collect()
}

impl MemberList {
    /// Applies a change, or refuses an invalid one and changes nothing (etcd: ValidateConfigurationChange).
    pub(super) fn change(&mut self, change: &MemberChange) -> Result<Reconfiguration, MembershipError> {
        let id = change.id();
        if self.removed.contains(&id) {
            return Err(MembershipError::MemberNotFound);
        }
        let known = self.members.iter().position(|member| member.id == id);
        match change {
            MemberChange::Add { peer_urls, is_learner, learners_max, .. } => {
                if known.is_some() {
                    return Err(MembershipError::MemberExists);
                }
                self.check_peer_urls(id, peer_urls)?;
                let learners = self.members.iter().filter(|member| member.is_learner && !member.is_standby()).count();
                if *is_learner && learners >= *learners_max {
                    return Err(MembershipError::TooManyLearners);
                }
                self.put(Member::unstarted(id, peer_urls.clone(), *is_learner));
                Ok(if *is_learner { Reconfiguration::Learner(id) } else { Reconfiguration::Voter(id) })
            }
            MemberChange::Promote(_) => {
                let member = &mut self.members[known.ok_or(MembershipError::MemberNotFound)?];
                if !member.is_learner {
                    return Err(MembershipError::MemberNotLearner);
                }
                if member.is_standby() {
                    return Err(MembershipError::MemberIsStandby);
                }
                member.is_learner = false;
                Ok(Reconfiguration::Voter(id))
            }
            MemberChange::Remove(_) => {
                let at = known.ok_or(MembershipError::MemberNotFound)?;
                let is_other_voter = |member: &&Member| !member.is_learner && member.id != id;
                if !self.members[at].is_learner && self.members.iter().filter(is_other_voter).count() == 0 {
                    return Err(MembershipError::LastVoter);
                }
                self.members.remove(at);
                self.removed.insert(id);
                Ok(Reconfiguration::Removed(id))
            }
            MemberChange::Update { peer_urls, .. } => {
                let at = known.ok_or(MembershipError::MemberNotFound)?;
                self.check_peer_urls(id, peer_urls)?;
                self.members[at].peer_urls.clone_from(peer_urls);
                Ok(Reconfiguration::None)
            }
        }
    }

    /// Two members at one URL could not be distinguished.
    fn check_peer_urls(&self, id: MemberId, peer_urls: &[String]) -> Result<(), MembershipError> {
        let mut others = self.members.iter().filter(|member| member.id != id);
        let is_taken = others.any(|member| member.peer_urls.iter().any(|url| peer_urls.contains(url)));
        if is_taken { Err(MembershipError::PeerUrlExists) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn add(id: u64, url: &str, is_learner: bool) -> MemberChange {
        MemberChange::Add { id: MemberId(id), peer_urls: vec![url.to_owned()], is_learner, learners_max: 1 }
    }

    /// Makes a list with the voters 1 and 2.
    fn list() -> MemberList {
        let mut list = MemberList::default();
        for (id, url) in [(1, "a"), (2, "b")] {
            list.change(&add(id, url, false)).unwrap();
        }
        list
    }

    #[test]
    fn changes_round_trip() {
        let (id, peer_urls) = (MemberId(u64::MAX), vec!["http://a:1".to_owned()]);
        for change in [
            add(7, "http://a:1", true),
            MemberChange::Add { id, peer_urls: peer_urls.clone(), is_learner: false, learners_max: usize::MAX },
            MemberChange::Promote(id),
            MemberChange::Remove(id),
            MemberChange::Update { id, peer_urls },
        ] {
            let bytes = change.encode(300);
            assert_eq!(MemberChange::decode(&bytes).unwrap(), change);
            assert_eq!(crate::command::request_id(&bytes), Some(300));
            for length in 0..bytes.len() {
                // A truncated payload is refused, or read as a shorter change. It never panics.
                drop(MemberChange::decode(&bytes[..length]));
            }
        }
        assert!(MemberChange::decode(&[]).is_err());
    }

    #[test]
    fn the_context_is_that_of_etcd() {
        // These bytes come from the log of an etcd 3.7.3 after `member add --learner` and `member promote`.
        let learner = br#"{"id":7,"peerURLs":["http://a:1"],"isLearner":true}"#;
        let context = |bytes: &[u8], kind: ConfChangeType| {
            let context = Some(bytes.to_vec().into());
            ConfChange { id: Some(1), r#type: Some(kind.into()), node_id: Some(7), context }.encode_to_vec()
        };
        let decoded = MemberChange::decode(&context(learner, ConfChangeType::ConfChangeAddLearnerNode)).unwrap();
        let peer_urls = vec!["http://a:1".to_owned()];
        assert_eq!(
            decoded,
            MemberChange::Add { id: MemberId(7), peer_urls, is_learner: true, learners_max: usize::MAX }
        );
        let promote = br#"{"id":7,"peerURLs":null,"isPromote":true}"#;
        let decoded = MemberChange::decode(&context(promote, ConfChangeType::ConfChangeAddNode)).unwrap();
        assert_eq!(decoded, MemberChange::Promote(MemberId(7)));
        let other = br#"{"id":8,"peerURLs":null}"#;
        let error = MemberChange::decode(&context(other, ConfChangeType::ConfChangeUpdateNode)).unwrap_err();
        assert_eq!(error.to_string(), "a change of member 7 that describes member 8");
    }

    #[test]
    fn a_learner_is_promoted_once_and_an_update_leaves_it_one() {
        let mut list = list();
        assert_eq!(list.change(&add(3, "c", true)), Ok(Reconfiguration::Learner(MemberId(3))));
        assert_eq!(list.change(&add(4, "d", true)), Err(MembershipError::TooManyLearners));
        let update = MemberChange::Update { id: MemberId(3), peer_urls: vec!["e".to_owned()] };
        assert_eq!(list.change(&update), Ok(Reconfiguration::None));
        assert!(list.members[2].is_learner);
        assert_eq!(list.change(&MemberChange::Promote(MemberId(3))), Ok(Reconfiguration::Voter(MemberId(3))));
        assert_eq!(list.change(&MemberChange::Promote(MemberId(3))), Err(MembershipError::MemberNotLearner));
        assert_eq!(list.change(&MemberChange::Promote(MemberId(9))), Err(MembershipError::MemberNotFound));
    }

    #[test]
    fn ids_and_urls_are_those_of_one_member() {
        let mut list = list();
        assert_eq!(list.change(&add(2, "c", false)), Err(MembershipError::MemberExists));
        assert_eq!(list.change(&add(3, "b", false)), Err(MembershipError::PeerUrlExists));
        let moved = |id, url: &str| MemberChange::Update { id: MemberId(id), peer_urls: vec![url.to_owned()] };
        assert_eq!(list.change(&moved(1, "b")), Err(MembershipError::PeerUrlExists));
        assert_eq!(list.change(&moved(1, "a")), Ok(Reconfiguration::None));
        assert_eq!(list.change(&moved(3, "c")), Err(MembershipError::MemberNotFound));
    }

    #[test]
    fn a_removed_id_stays_gone_and_the_last_voter_stays() {
        let mut list = list();
        assert_eq!(list.change(&MemberChange::Remove(MemberId(2))), Ok(Reconfiguration::Removed(MemberId(2))));
        for change in [add(2, "c", false), MemberChange::Remove(MemberId(2)), MemberChange::Promote(MemberId(2))] {
            assert_eq!(list.change(&change), Err(MembershipError::MemberNotFound));
        }
        list.change(&add(3, "c", true)).unwrap();
        assert_eq!(list.change(&MemberChange::Remove(MemberId(1))), Err(MembershipError::LastVoter));
        assert_eq!(list.change(&MemberChange::Remove(MemberId(3))), Ok(Reconfiguration::Removed(MemberId(3))));
    }

    #[test]
    fn a_standby_is_not_promoted_and_leaves_room_for_a_learner() {
        let member = |id: u64, is_learner| Member::unstarted(MemberId(id), vec![format!("http://m{id}:1")], is_learner);
        let mut list = MemberList::default();
        list.put(member(1, false));
        list.put(Member { has_standby_flag: true, ..member(2, true) });
        assert_eq!(list.change(&MemberChange::Promote(MemberId(2))), Err(MembershipError::MemberIsStandby));
        let add = |id| MemberChange::Add {
            id: MemberId(id),
            peer_urls: member(id, true).peer_urls,
            is_learner: true,
            learners_max: 1,
        };
        assert_eq!(list.change(&add(3)), Ok(Reconfiguration::Learner(MemberId(3))));
        assert_eq!(list.change(&add(4)), Err(MembershipError::TooManyLearners));
    }
}
