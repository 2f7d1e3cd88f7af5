//! Starts the API layer: the handlers' shared state, the listeners, and the publication of this member's attributes.

use std::sync::Arc;
use std::time::Duration;

use kuorum_api::audit::Audit;
use kuorum_api::rpc::{self, Bound, Opener, Serving};
use kuorum_api::service::users::Users;
use kuorum_api::service::{self, Node};
use kuorum_base::{fatal, info};
use kuorum_config::Config;
use kuorum_proto::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use kuorum_state::admission::Gate;
use kuorum_state::auth::change::Ended;
use kuorum_state::policy::plugins::TrustedKeys;
use kuorum_state::refusal::Refusal;
use tokio::sync::watch;

use super::base::Base;
use super::{signals, store};

/// How often a start logs that it is still waiting for a leader and for WAL replay. The start itself has no timeout.
const START_REMINDER: Duration = Duration::from_secs(10);
/// The delay before a member retries to publish its attributes.
const INTRODUCTION_PAUSE: Duration = Duration::from_millis(100);
/// How long a request waits for other members, in addition to two election timeouts (etcd: ReqTimeout).
const REQUEST_PATIENCE: Duration = Duration::from_secs(5);

/// Builds the state that request handlers share.
pub(super) fn node(
    config: &Config,
    base: &Base,
    store: &store::Running,
    trusted_keys: TrustedKeys,
    plugins_changed: watch::Receiver<()>,
) -> std::io::Result<Node> {
    let (state, space, links, cluster) = (&base.state, &base.space, &base.links, &config.cluster);
    let cores = rpc::shards();
    Ok(Node {
        limits: space.limits,
        rules: service::ChangeRules { strict: cluster.strict_reconfig_check, learners_max: cluster.learners_max },
        facts: Arc::clone(&base.facts),
        consensus: links.handle.clone(),
        store: state.store.clone(),
        leases: state.leases.clone(),
        alarms: state.alarms.clone(),
        members: state.members.clone(),
        users: Users {
            auth: state.auth.clone(),
            logins: state.logins.clone(),
            bcrypt_cost: config.auth.bcrypt_cost,
            names_by_certificate: config.auth.names_by_certificate,
        },
        watch: store.hub.clone(),
        upkeep: store.upkeep.clone(),
        gate: space.gate.clone(),
        peers: links.peers.clone(),
        questions: links.questions.clone(),
        plugins: state.plugins.clone(),
        backups: base.backups.clone(),
        roster: base.roster.clone(),
        budget: base.budget.clone(),
        uploads: service::uploads(),
        measures: service::Measures::default(),
        lanes: service::Lanes::start(cores)?,
        snapshots: service::Snapshots::new(base.member_dir.clone()),
        slow_lane: service::slow_lane(cores)?,
        large_writes: service::LargeWrites::new(),
        trusted_keys,
        plugins_changed,
        patience: patience(config),
        started: base.started,
    })
}

/// The parts that only the API layer needs.
pub(super) struct Parts {
    pub(super) listeners: Bound,
    pub(super) audit: Option<Audit>,
    /// The random id of the data directory.
    pub(super) data_dir: u64,
}

/// Serves other members at once, and clients once this member has caught up with its cluster.
pub(super) fn start(config: &Config, base: &Base, node: &Arc<Node>, parts: Parts) -> std::io::Result<Serving> {
    let options = rpc::Options::new(config, parts.audit);
    let (serving, opener) = rpc::serve(Arc::clone(node), parts.listeners, base.links.office.clone(), &options)?;
    introduce(config, parts.data_dir, node, opener);
    Ok(serving)
}

/// Publishes this member's name and client URLs through Raft, which waits for a leader and for WAL replay. Only then are
/// clients accepted, as in etcd. Before that, the member may not even know that auth is enabled.
fn introduce(config: &Config, data_dir: u64, node: &Arc<Node>, opener: Opener) {
    let client_urls = config.cluster.advertise_client_urls.iter().map(|url| url.text().to_owned()).collect();
    let request = ClusterMemberAttrSetRequest {
        member_id: node.facts.member_id.0,
        member_attributes: Some(Attributes { name: config.member.name.clone(), client_urls, data_dir }),
    };
    let alone = matches!(&node.members.list()[..], [only] if only.id == node.facts.member_id);
    let introduction = {
        let node = Arc::clone(node);
        move || {
            while let Err(refusal) =
                node.consensus.propose_and_wait(Gate::member_attributes(request.clone()), START_REMINDER)
            {
                // A removed member learns of its removal from its peers.
                if refusal == Refusal::Stopped || node.members.was_removed(node.facts.member_id) {
                    return;
                }
                info!("still waiting for a leader, or replaying the WAL", state = refusal.to_string());
                if node.consensus.status().leader.is_some() {
                    signals::tell_systemd(signals::MORE_TIME);
                }
                std::thread::sleep(INTRODUCTION_PAUSE);
            }
            if let Some(tokens) = node.users.logins.tokens() {
                // Replayed logins have issued tokens that may have expired long ago.
                tokens.end(&Ended::All);
            }
            opener.open();
            signals::tell_systemd("READY=1");
        }
    };
    if alone {
        return introduction();
    }
    let thread = std::thread::Builder::new().name("introduce".into()).spawn(introduction);
    if let Err(error) = thread {
        fatal!("a thread can't be started", error = error.to_string());
    }
}

/// The timeout of a request that waits for other members.
pub(super) fn patience(config: &Config) -> Duration {
    REQUEST_PATIENCE + 2 * config.raft.election_timeout
}
