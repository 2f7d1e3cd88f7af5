//! Rebuilds a member: sets its data aside, so that it receives that of the other members.
//!
//! A member that lost part of its WAL has forgotten its votes and acknowledgements, and Raft relies on both. So the
//! others remove it and add it again under a new id, which has never voted. The removal needs a quorum without this
//! member, and that quorum holds every committed entry. The member then starts with an empty WAL, and the leader sends
//! it a Raft snapshot, as to any lagging member. Its former data stays until `review` has proved that the cluster has
//! all of it.

mod running_pod;

use std::fs::File;
use std::time::Duration;

use anyhow::{Result, bail};
use kuorum_config::{Config, Options, Url};
use kuorum_member::flags;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};

use crate::dir::{Marker, MemberDir, RebuildProgress, known_peers};
use crate::peers::{QUICK_TIMEOUT, joining, poll};
use crate::plan::{self, Peer, Plan, Rebuild, RebuildRequest, WaitReason};
use crate::{discovery, takeover};

pub(crate) enum Outcome {
    Rebuilt(MemberId),
    /// No leader has agreed, and nothing has changed. The text has the answer of each member.
    NotAdded(String),
}

/// `kuorum member rebuild`. The operator has decided, so the cluster may be of any history. Returns the new id.
///
/// # Errors
/// One sentence that says what prevents it. Nothing is moved before the others have agreed.
pub fn on_command(config: &Config, options: &Options) -> Result<MemberId> {
    let reason = "`kuorum member rebuild` was run".to_owned();
    let refusal = |wait_reason: WaitReason| wait_reason.text(&MemberDir::of(config).names());
    flags::check_can_bootstrap(config)?;
    if !known_peers::has_others(config) {
        bail!(refusal(WaitReason::CorruptAlone { finding: "this member can't be rebuilt".to_owned() }));
    }
    if options.auto_join {
        running_pod::await_release(config)?;
    }
    let locked = Locked::take(config)?;
    locked.dir.check_wal_is_not_elsewhere()?;
    if let Some(identity) = locked.dir.unfinished_rebuild()? {
        return locked.finish(identity, &[]);
    }
    if let Some(shortage) = locked.dir.shortage_for_rebuild() {
        bail!(refusal(WaitReason::NoRoom { finding: "nothing was changed".to_owned(), shortage }));
    }
    let peers = poll::poll(&locked.config, QUICK_TIMEOUT)?;
    let mut clusters = Vec::from_iter(peers.iter().filter_map(Peer::member));
    // A member that another was forced away from is not listed there, and yet nobody has chosen to remove it. The other
    // dropped members still list it.
    let is_dropped = clusters.iter().any(|cluster| !cluster.history.forced_out.is_empty());
    clusters.retain(|cluster| !is_dropped || !cluster.history.forced_out.is_empty());
    let is_unlisted = !clusters.is_empty() && clusters.iter().all(|cluster| !cluster.lists_own_url);
    // A voter that was added to a forced cluster of one would stop its writes until it has the store.
    let identity = if options.is_standby || (options.auto_join && is_dropped && is_unlisted) {
        let is_asked = |peer: &&Peer| peer.member().is_none_or(|cluster| clusters.contains(&cluster));
        match plan::join_as_learner(&Vec::from_iter(peers.iter().filter(is_asked).cloned())) {
            Plan::Rebuild(Rebuild { request: RebuildRequest::AsLearner { cluster, urls }, .. }) => {
                insist_as_learner(&locked.config, options, cluster, &urls)?
            }
            Plan::Wait(wait_reason) => bail!(refusal(wait_reason)),
            other => unreachable!("{other:?} is no plan of a learner"),
        }
    } else {
        if (is_dropped || options.auto_join) && is_unlisted {
            locked.dir.record_rebuild(RebuildProgress::Requested)?;
        }
        joining::request_in_place(&locked.config, &locked.dir)?
    };
    let reason = locked.dir.read(Marker::Corrupt)?.unwrap_or(reason);
    locked.dir.record_new_id(identity, Some(reason))?;
    locked.finish(identity, &peers)
}

/// Executes the plan of a start. `peers` are the answers that it was made from.
pub(crate) fn execute(
    config: &Config,
    options: &Options,
    Rebuild { reason, request }: Rebuild,
    peers: &[Peer],
) -> Result<Outcome> {
    flags::check_can_bootstrap(config)?;
    let locked = Locked::take(config)?;
    let identity = match request {
        RebuildRequest::InPlace => joining::request_in_place(&locked.config, &locked.dir)?,
        RebuildRequest::AsLearner { cluster, urls } => match ask_each(&locked.config, options, cluster, &urls) {
            Ok(identity) => identity,
            Err(answers) => return Ok(Outcome::NotAdded(answers.join("; "))),
        },
    };
    locked.dir.record_new_id(identity, reason)?;
    locked.finish(identity, peers).map(Outcome::Rebuilt)
}

/// Completes a rebuild that the others have agreed to.
pub(crate) fn finish(config: &Config, identity: MemberIdentity) -> Result<()> {
    Locked::take(config)?.finish(identity, &[]).map(drop)
}

/// The others may need a while to notice that this member is down.
fn insist_as_learner(
    config: &Config,
    options: &Options,
    cluster: ClusterId,
    urls: &[String],
) -> Result<MemberIdentity> {
    let mut answers = Vec::new();
    for _ in 0..joining::REPLACE_ATTEMPTS_MAX {
        match ask_each(config, options, cluster, urls) {
            Ok(identity) => return Ok(identity),
            Err(refusals) => answers = refusals,
        }
        std::thread::sleep(joining::REPLACE_RETRY_DELAY);
    }
    bail!("no leader agrees to add this member, and its data is unchanged: {}", answers.join("; "))
}

fn ask_each(
    config: &Config,
    options: &Options,
    cluster: ClusterId,
    urls: &[String],
) -> Result<MemberIdentity, Vec<String>> {
    let mut answers = Vec::new();
    for url in urls.iter().filter_map(|url| Url::parse(url).ok()) {
        match joining::request_as_learner(config, options, &url, cluster) {
            Ok(identity) => return Ok(identity),
            Err(error) => answers.push(format!("{url}: {error:#}")),
        }
    }
    Err(answers)
}

/// The directory that has the member's files, with its locks.
struct Locked {
    config: Config,
    dir: MemberDir,
    _location: takeover::DataLocation,
    _lock: File,
}

impl Locked {
    fn take(config: &Config) -> Result<Self> {
        let location = takeover::find(config)?;
        let dir = MemberDir::of(&location.config);
        dir.make()?;
        let lock = dir.lock(Duration::ZERO)?;
        Ok(Self { config: discovery::with_members(&location.config)?, dir, _location: location, _lock: lock })
    }

    fn finish(&self, identity: MemberIdentity, peers: &[Peer]) -> Result<MemberId> {
        self.dir.finish_rebuild(&self.config, identity)?;
        known_peers::inherit_history(&self.dir, peers)?;
        self.dir.chown_to_owner(&self.config);
        Ok(identity.member_id)
    }
}
