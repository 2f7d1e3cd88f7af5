//! Reads the roles of the members from a data directory. After a crash, only the WAL may have them.

use kuorum_config::{Config, Options, Url};
use kuorum_member::flags::{is_same_address, url_texts};
use kuorum_state::cluster::{Member, MemberChange, MemberId, Members};
use kuorum_state::command::Command;
use kuorum_wal::EntryKind;

use crate::force::logged_members;
use crate::open::DataDir;
use crate::plan::{ForcedRole, Markers, Seat};

/// Returns the role that the member with this data has in a start with `--force-new-cluster`.
pub(super) fn forced_role(config: &Config, options: &Options, data: &DataDir, markers: &Markers) -> ForcedRole {
    let members = logged_members(data);
    let mut seat =
        Seat { is_copy: false, is_standby: options.is_standby && markers.was_standby, has_others: members.len() > 1 };

    if let Some(own) = members.iter().find(|member| member.id == data.identity.member_id) {
        seat.is_copy = is_copy(config, own);
        seat.is_standby |= data.members.is_standby(own.id) || (own.is_learner && standbys(data).contains(own));
    }
    ForcedRole::of(seat, markers)
}

/// Returns whether this process runs on a copy of the data of `own`: none of that member's peer URLs leads here, so the
/// other members would not find this process.
fn is_copy(config: &Config, own: &Member) -> bool {
    let advertised = &config.cluster.advertise_peer_urls;
    if url_texts(advertised).iter().any(|url| own.peer_urls.contains(url)) {
        return false;
    }

    // A member with data may spell its URL in another way, or listen on it without advertising it.
    for text in &own.peer_urls {
        let Ok(listed) = Url::parse(text) else { continue };
        let leads_here = advertised.iter().chain(&config.listen.peer).any(|url| is_same_address(url, &listed));
        if leads_here {
            return false;
        }
    }
    true
}

/// Returns the other voter, if the member with this data is one of exactly two, and no forced start has dropped it.
pub(super) fn partner(data: &DataDir, markers: &Markers) -> Option<MemberId> {
    let own = data.identity.member_id;
    if markers.dropped.is_some() {
        return None;
    }

    let members = Members::with_removed(data.members.list(), data.members.removed());
    for entry in &data.recovered.entries {
        if entry.index <= data.applied.index || entry.kind == EntryKind::Normal {
            continue;
        }
        let Ok(change) = MemberChange::decode(&entry.data) else { continue };

        // Until a removal has committed, the other voters may be a quorum without this member.
        let is_open_removal =
            matches!(change, MemberChange::Remove(_)) && entry.index > data.recovered.hard_state.commit;
        if !is_open_removal {
            // An error is ignored, since applying the entry would refuse the same change.
            members.change(&change).ok();
        }
    }

    let voters = members.list().into_iter().filter(|member| !member.is_learner);
    match voters.map(|voter| voter.id).collect::<Vec<_>>()[..] {
        [one, other] if one == own => Some(other),
        [one, other] if other == own => Some(one),
        _ => None,
    }
}

/// Returns the members that are standbys, according to the store or the WAL. This member may be one of them.
pub(super) fn standbys(data: &DataDir) -> Vec<Member> {
    let mut standbys = Vec::new();
    for member in logged_members(data) {
        // The WAL may have a promotion that apply has refused, so only the store says who votes.
        let is_voter = data.members.get(member.id).is_some_and(|stored| !stored.is_learner);
        if is_voter {
            continue;
        }
        if member.has_standby_flag || is_standby_in_wal(data, member.id) {
            standbys.push(member);
        }
    }
    standbys
}

/// Returns whether the WAL has an unapplied entry in which this member declares itself a standby.
fn is_standby_in_wal(data: &DataDir, member: MemberId) -> bool {
    let mut encoded_id = Vec::new();
    prost::encoding::encode_varint(member.0, &mut encoded_id);
    let id_finder = memchr::memmem::Finder::new(&encoded_id);

    for entry in &data.recovered.entries {
        if entry.index <= data.applied.index {
            continue;
        }
        // Only an entry that contains the member's id is worth decoding.
        if id_finder.find(&entry.data).is_none() {
            continue;
        }

        if let Ok((_, Command::MemberAttributes(request))) = Command::decode(entry.kind, entry.data.clone())
            && let Some(attributes) = &request.member_attributes
            && attributes.is_standby()
        {
            return true;
        }
    }
    false
}
