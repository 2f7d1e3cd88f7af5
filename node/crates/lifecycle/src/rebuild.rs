//! Rebuilds a member: sets its data aside, so that it receives that of the other members.
//!
//! A member that lost part of its WAL has forgotten its votes and acknowledgements, and Raft relies on both. So the
//! others remove it and add it again under a new id, which has never voted. The removal needs a quorum without this
//! member, and that quorum holds every committed entry. The member then starts with an empty WAL, and the leader sends
//! it a Raft snapshot, as to any lagging member. Its former data stays until `review` has proved that the cluster has
//! all of it.

mod running_pod;

use std::time::Duration;

use anyhow::{Result, bail};
use kuorum_config::{Config, Options, Url};
use kuorum_member::flags;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};

use crate::dir::{DirLock, Marker, MemberDir, RebuildProgress, known_peers};
use crate::peers::{QUICK_TIMEOUT, joining, poll};
use crate::plan::{self, Peer, Plan, Rebuild, RebuildRequest, WaitReason};
use crate::{discovery, takeover};

/// The result of a rebuild that a start has planned.
pub(crate) enum Outcome {
    /// The member has this new id, and an empty WAL.
    Rebuilt(MemberId),
    /// No leader has agreed, and nothing has changed. The text has the answer of each member.
    NotAdded(String),
}

/// Runs `kuorum member rebuild`, and returns the member's new id. The operator has decided, so the cluster may be of
/// any history.
///
/// # Errors
/// One sentence that says what prevents the rebuild. Nothing is moved before the other members have agreed.
pub fn on_command(config: &Config, options: &Options) -> Result<MemberId> {
    flags::check_can_bootstrap(config)?;
    if !known_peers::has_others(config) {
        let finding = "this member can't be rebuilt".to_owned();
        bail!(refusal_text(config, &WaitReason::CorruptAlone { finding }));
    }
    if options.auto_join {
        running_pod::await_release(config)?;
    }

    let locked = Locked::take(config)?;
    locked.dir.check_wal_is_not_elsewhere()?;
    if let Some(identity) = locked.dir.unfinished_rebuild()? {
        return locked.finish(identity);
    }
    if let Some(shortage) = locked.dir.shortage_for_rebuild() {
        let finding = "nothing was changed".to_owned();
        bail!(refusal_text(config, &WaitReason::NoDiskSpace { finding, shortage }));
    }

    let peers = poll::poll(&locked.config, QUICK_TIMEOUT)?;
    let identity = request_new_identity(config, options, &locked, &peers)?;

    let corruption = locked.dir.read(Marker::Corrupt)?;
    let reason = corruption.unwrap_or_else(|| "`kuorum member rebuild` was run".to_owned());
    locked.dir.record_new_id(identity, Some(reason), &peers)?;
    locked.finish(identity)
}

/// Asks the other members to add this one under a new id, as a learner or in its former place. Returns that identity.
fn request_new_identity(config: &Config, options: &Options, locked: &Locked, peers: &[Peer]) -> Result<MemberIdentity> {
    // After a forced start, only the answers of the forced cluster count. It does not list the members that it dropped,
    // and yet nobody has chosen to remove them. The other dropped members still list this one.
    let mut clusters: Vec<_> = peers.iter().filter_map(Peer::member).collect();
    let was_forced = clusters.iter().any(|cluster| !cluster.history.forced_out.is_empty());
    if was_forced {
        clusters.retain(|cluster| !cluster.history.forced_out.is_empty());
    }
    let is_unlisted = !clusters.is_empty() && clusters.iter().all(|cluster| !cluster.lists_own_url);
    let was_left_out = is_unlisted && (was_forced || is_missing_from_restore(&locked.config)?);

    // A voter that was added to a cluster of one would stop its writes until it has the store.
    let joins_as_learner = options.is_standby || (options.auto_join && was_left_out);
    if !joins_as_learner {
        if was_left_out || (is_unlisted && options.auto_join) {
            // With this marker, the request accepts that the cluster no longer lists this member.
            locked.dir.record_rebuild(RebuildProgress::Requested)?;
        }
        return joining::request_in_place(&locked.config, &locked.dir);
    }

    let mut counted_peers = peers.to_vec();
    counted_peers.retain(|peer| peer.member().is_none_or(|cluster| clusters.contains(&cluster)));
    match plan::join_as_learner(&counted_peers) {
        Plan::Rebuild(Rebuild { request: RebuildRequest::AsLearner { cluster, urls }, .. }) => {
            request_as_learner_with_retries(&locked.config, options, cluster, &urls)
        }
        Plan::Wait(wait_reason) => bail!(refusal_text(config, &wait_reason)),
        other => unreachable!("{other:?} is not a plan of a learner"),
    }
}

/// Returns whether the other members run a restored cluster that has no member of this name. After a lost quorum, one
/// member restores alone, and the others come back by a rebuild.
fn is_missing_from_restore(config: &Config) -> Result<bool> {
    for state in poll::states(config)? {
        if let Some(data) = state.data.filter(|_| state.was_restored) {
            // If the name is in use, this member's peer URL is mistyped, or has changed.
            return Ok(data.members.iter().all(|member| member.name != config.member.name));
        }
    }
    Ok(false)
}

/// Returns the error text of the command for a reason that would make a start wait.
fn refusal_text(config: &Config, wait_reason: &WaitReason) -> String {
    wait_reason.text(&MemberDir::of(config).names())
}

/// Executes the rebuild that a start has planned. `peers` are the answers that the plan was made from.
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
        RebuildRequest::AsLearner { cluster, urls } => {
            match request_as_learner_from_any(&locked.config, options, cluster, &urls) {
                Ok(identity) => identity,
                Err(answers) => return Ok(Outcome::NotAdded(answers.join("; "))),
            }
        }
    };

    locked.dir.record_new_id(identity, reason, peers)?;
    locked.finish(identity).map(Outcome::Rebuilt)
}

/// Completes a rebuild that the others have agreed to.
pub(crate) fn finish(config: &Config, identity: MemberIdentity) -> Result<()> {
    let locked = Locked::take(config)?;
    locked.finish(identity)?;
    Ok(())
}

/// Asks the members at `urls` to add this one as a learner, and returns its new identity. Retries, since they may need
/// a while to notice that this member is down.
fn request_as_learner_with_retries(
    config: &Config,
    options: &Options,
    cluster: ClusterId,
    urls: &[String],
) -> Result<MemberIdentity> {
    let mut answers = Vec::new();
    for _ in 0..joining::REPLACE_ATTEMPTS_MAX {
        match request_as_learner_from_any(config, options, cluster, urls) {
            Ok(identity) => return Ok(identity),
            Err(refusals) => answers = refusals,
        }
        std::thread::sleep(joining::REPLACE_RETRY_DELAY);
    }
    bail!("no leader agrees to add this member, and its data is unchanged: {}", answers.join("; "))
}

/// Asks the members at `urls` in turn to add this one as a learner. Returns the new identity from the first that
/// agrees. The error has the answer of each member, for a message.
fn request_as_learner_from_any(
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
    _lock: DirLock,
}

impl Locked {
    /// Finds the member's files and locks them. Fails if a member runs on them.
    fn take(config: &Config) -> Result<Self> {
        let location = takeover::find(config)?;
        let dir = MemberDir::of(&location.config);
        dir.make()?;
        let lock = dir.lock(Duration::ZERO)?;

        let config = discovery::with_members(&location.config)?;
        Ok(Self { config, dir, _location: location, _lock: lock })
    }

    /// Sets the data aside, and makes an empty WAL for `identity`.
    fn finish(&self, identity: MemberIdentity) -> Result<MemberId> {
        self.dir.finish_rebuild(&self.config, identity)?;
        Ok(identity.member_id)
    }
}
