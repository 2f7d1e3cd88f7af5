//! Reads the roles of the members from a data directory. After a crash, only the WAL may have them.

use anyhow::Result;
use kuorum_config::{Config, Options, Url};
use kuorum_member::flags::{is_same_address, url_texts};
use kuorum_state::cluster::{Member, Members};
use kuorum_state::command::Command;

use crate::dir::Marker;
use crate::dropped::Dropped;
use crate::force::add_logged_members;
use crate::open::DataDir;
use crate::plan::ForcedRole;

/// The role in which this data would be forced.
pub(super) fn of(config: &Config, options: &Options, data: &DataDir) -> Result<ForcedRole> {
    let members = logged_members(data);
    if let Some(own) = members.iter().find(|member| member.id == data.identity.member_id) {
        if is_copy(config, own) {
            return Ok(ForcedRole::Copy);
        }
        if data.members.is_standby(own.id) || (own.is_learner && standbys(data).contains(own)) {
            return Ok(ForcedRole::Standby);
        }
    }
    if options.is_standby && data.dir.has(Marker::Standby) {
        return Ok(ForcedRole::Standby);
    }
    if data.dir.dropped()? == Some(Dropped::Excluded) {
        return Ok(ForcedRole::Excluded);
    }
    Ok(if members.len() > 1 { ForcedRole::Member } else { ForcedRole::Alone })
}

/// Whether the others would not find this process. A member with data may spell its URL otherwise, or not advertise it.
fn is_copy(config: &Config, own: &Member) -> bool {
    let advertised = &config.cluster.advertise_peer_urls;
    if url_texts(advertised).iter().any(|url| own.peer_urls.contains(url)) {
        return false;
    }
    let is_here = |listed: Url| advertised.iter().chain(&config.listen.peer).any(|url| is_same_address(url, &listed));
    !own.peer_urls.iter().filter_map(|text| Url::parse(text).ok()).any(is_here)
}

/// The members, with the changes that only the WAL has.
fn logged_members(data: &DataDir) -> Vec<Member> {
    let members = Members::with_removed(data.members.list(), data.members.removed());
    add_logged_members(data.identity.member_id, &members, &data.recovered, data.applied);
    members.list()
}

pub(super) fn standbys(data: &DataDir) -> Vec<Member> {
    let mut learners = logged_members(data);
    // The WAL may have a promotion that apply has refused, so only the store says who votes.
    let may_learn = |id| data.members.get(id).is_none_or(|stored| stored.is_learner);
    learners.retain(|member| may_learn(member.id));
    let is_logged = |learner: &Member| {
        let mut id = Vec::new();
        prost::encoding::encode_varint(learner.id.0, &mut id);
        let unapplied = data.recovered.entries.iter().filter(|entry| entry.index > data.applied.index);
        // Only an entry with these bytes is worth decoding.
        unapplied.filter(|entry| entry.data.windows(id.len()).any(|bytes| bytes == id)).any(|entry| {
            matches!(Command::decode(entry.kind, entry.data.clone()), Ok((_, Command::MemberAttributes(request)))
                    if request.member_attributes.as_ref().is_some_and(|attributes| attributes.is_standby()))
        })
    };
    learners.retain(|learner| learner.has_standby_flag || is_logged(learner));
    learners
}
