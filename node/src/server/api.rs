//! Starts the API layer: the handlers' shared state, the listeners, and the publication of this member's attributes.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kuorum_api::audit::AuditLog;
use kuorum_api::rpc::{self, ApiServer, BoundListeners, ClientOpener};
use kuorum_api::service::authorization::Users;
use kuorum_api::service::member_build::LocalBuild;
use kuorum_api::service::{self, Node};
use kuorum_base::machine;
use kuorum_base::{fatal, info};
use kuorum_config::Config;
use kuorum_config::ListenConfig;
use kuorum_config::Options;
use kuorum_lifecycle::dir::MemberDir;
use kuorum_lifecycle::running::comparison;
use kuorum_member::flags::request_timeout;
use kuorum_net::tls::MemberTls;
use kuorum_policy::jobs::FlagPolicies;
use kuorum_proto::membershippb::{Attributes, ClusterMemberAttrSetRequest};
use kuorum_state::admission::Admitter;
use kuorum_state::cluster::Feature;
use kuorum_state::policy::plugins::TrustedKeys;
use kuorum_state::refusal::Refusal;
use tokio::sync::watch;

use super::handles::SharedHandles;
use super::inherited_quota::InheritedQuota;
use super::initial_policies::PendingPolicies;
use super::{bootstrap, saved_logins, signals, store, url_texts};

/// How often a start logs that it is still waiting for a leader and for WAL replay. The start itself has no timeout.
const START_LOG_INTERVAL: Duration = Duration::from_secs(10);
const PUBLISH_RETRY_DELAY: Duration = Duration::from_millis(100);

pub(super) struct ApiStartParts {
    pub(super) listeners: BoundListeners,
    pub(super) audit: Option<AuditLog>,
    /// Published with this member's attributes.
    pub(super) data_dir_id: u64,
    /// Applied before any client is served.
    pub(super) policies: Option<PendingPolicies>,
}

/// Binds the listeners. If a port is in use, etcd's error is followed by the flag that has the port.
pub(super) fn bind(listen: &ListenConfig, tls: &MemberTls) -> anyhow::Result<BoundListeners> {
    rpc::bind(listen, tls).map_err(|error| {
        let Some(address) = error.address_in_use() else { return anyhow::Error::new(error) };
        let mut flags = Vec::new();
        for (flag, urls) in [
            ("--listen-peer-urls", &listen.peer),
            ("--listen-client-urls", &listen.client),
            ("--listen-client-http-urls", &listen.client_http),
            ("--listen-metrics-urls", &listen.metrics),
        ] {
            if urls.iter().any(|url| url.socket_address() == Some(address)) {
                flags.push(flag);
            }
        }
        let names = flags.join(" and ");
        if flags.len() > 1 {
            return anyhow::anyhow!("{error}; {names} have this address: give each its own port");
        }
        anyhow::anyhow!("{error}; check whether etcd or another member runs here, or choose a free port in {names}")
    })
}

/// Builds the state that request handlers share.
pub(super) fn node(
    config: &Config,
    options: &Options,
    handles: &SharedHandles,
    store: &store::RunningStore,
    monitor: service::monitor::Monitor,
    trusted_keys: TrustedKeys,
    plugins_changed: watch::Receiver<()>,
) -> std::io::Result<Node> {
    let (state, space, links, cluster) = (&handles.state, &handles.space, &handles.links, &config.cluster);
    let cores = machine::parallelism();
    Ok(Node {
        settings: service::Settings {
            limits: space.limits,
            flag_policies: FlagPolicies {
                compaction: super::background::mode(config.compaction.auto),
                backups: super::backups::schedule(&config.backup),
            },
            membership: service::MembershipRules {
                strict: cluster.strict_reconfig_check,
                learners_max: cluster.learners_max,
            },
            trusted_keys,
        },
        own: service::OwnMember {
            build: LocalBuild {
                version: crate::VERSION,
                commit: crate::COMMIT,
                fence: handles.fence.clone(),
                founder_level: handles.founder_level,
                founding: handles.founding,
            },
            state: handles.member_state.clone(),
            lifecycle: Arc::clone(&handles.local),
            forced_out: links.membership.history().forced_out,
            membership: links.membership.clone(),
            tls: handles.tls.clone(),
            disk: store.disk_handle.clone(),
        },
        peers: service::PeerLinks { transport: links.peers.clone(), rpcs: links.peer_rpcs.clone() },
        backups: service::Backups {
            handle: handles.backups.clone(),
            target: service::backup::configured_target(&config.backup, options),
            is_in_data_dir: config.backup.dir.as_ref().is_some_and(|dir| is_inside(dir, &config.member.data_dir)),
            recipients: Vec::from_iter(config.backup.recipients.iter().map(|key| key.as_str())).join(","),
        },
        transfers: service::Transfers {
            upload_slots: service::upload_slots(),
            range_lengths: service::RangeLengths::default(),
            snapshots: service::Snapshots::new(handles.member_dir.clone()),
        },
        header_fields: Arc::clone(&handles.header_fields),
        consensus: links.handle.clone(),
        store: state.store.clone(),
        leases: state.leases.clone(),
        alarms: state.alarms.clone(),
        members: state.members.clone(),
        users: Users {
            auth: state.auth.clone(),
            token_provider: state.logins.clone(),
            bcrypt_cost: config.auth.bcrypt_cost,
            cert_auth: config.auth.names_by_certificate,
            confirmation_turn: tokio::sync::Semaphore::new(1),
        },
        plugins: state.plugins.clone(),
        watch: store.hub.clone(),
        activity: service::activity::Activity::default(),
        monitor,
        admitter: space.admitter.clone(),
        loaded_plugins: handles.loaded_plugins.clone(),
        budget: handles.budget.clone(),
        request_budget: service::RequestBudget::beside(&handles.budget),
        client_slots: std::sync::OnceLock::new(),
        pools: service::ThreadPools::start(cores)?,
        admission_pool: service::AdmissionPool::start(cores)?,
        large_writes: service::LargeWrites::new(),
        plugins_changed,
        request_timeout: request_timeout(config),
        started: handles.started,
    })
}

/// Serves other members at once, and clients once this member has caught up with its cluster.
pub(super) fn start(
    config: &Config,
    handles: &SharedHandles,
    node: &Arc<Node>,
    parts: ApiStartParts,
) -> std::io::Result<ApiServer> {
    let ApiStartParts { listeners, audit, data_dir_id, policies } = parts;
    bootstrap::warn_of_stale_watchers(node, MemberDir::of(config).restored_from(node.header_fields.cluster_id));
    let options = rpc::RpcOptions::new(config, audit);
    let quota = InheritedQuota::find(MemberDir::of(config), node);
    let (server, opener) = rpc::serve(Arc::clone(node), listeners, handles.links.reply_router.clone(), &options)?;
    if let Some(initial_member) = handles.links.lone_bootstrap.clone() {
        initial_member.watch(config, &node.store)?;
    }
    publish_attributes(config, data_dir_id, node, opener, policies, quota);
    Ok(server)
}

/// Publishes this member's name and client URLs through Raft, which waits for a leader and for WAL replay. Only then
/// are clients accepted, as in etcd. Before that, the member may not even know that auth is enabled. A new cluster's
/// initial policies come first.
fn publish_attributes(
    config: &Config,
    data_dir_id: u64,
    node: &Arc<Node>,
    opener: ClientOpener,
    policies: Option<PendingPolicies>,
    quota: Option<InheritedQuota>,
) {
    let client_urls = url_texts(&config.cluster.advertise_client_urls);
    let is_standby = node.own.state.get().standby.is_some();
    let request = ClusterMemberAttrSetRequest {
        member_id: node.header_fields.member_id.0,
        member_attributes: Some(Attributes {
            name: config.member.name.clone(),
            client_urls,
            data_dir: data_dir_id,
            is_standby: Some(is_standby),
        }),
    };
    let alone = matches!(&node.members.list()[..], [only] if only.id == node.header_fields.member_id);
    let checks = config.gates.initial_corrupt_check && !alone;
    let is_forced = config.cluster.force_new;
    let publish = {
        let node = Arc::clone(node);
        move || {
            match policies.map_or(Ok(true), |policies| policies.complete(&node, &opener)) {
                Ok(true) => {}
                Ok(false) => return,
                Err(error) => fatal!(
                    "the initial policies can't be applied, and no client was served; correct that and start again",
                    error = format!("{error:#}")
                ),
            }
            let publish = || {
                node.consensus.propose_and_wait(Admitter::member_attributes(request.clone()), START_LOG_INTERVAL)?;
                // After a crash, the level may have been unknown until now. The first entry then lacked the flag.
                if node.members.get(node.header_fields.member_id).is_some_and(|own| own.has_standby_flag != is_standby)
                    && node.members.level().require(Feature::Standbys).is_ok()
                {
                    node.consensus
                        .propose_and_wait(Admitter::member_attributes(request.clone()), START_LOG_INTERVAL)?;
                }
                quota.as_ref().map_or(Ok(()), |quota| quota.set(&node, START_LOG_INTERVAL))
            };
            while let Err(refusal) = publish() {
                // A removed member learns of its removal from its peers.
                if refusal == Refusal::Stopped || node.members.was_removed(node.header_fields.member_id) {
                    return;
                }
                info!("still waiting for a leader, or replaying the WAL", state = refusal.to_string());
                std::thread::sleep(PUBLISH_RETRY_DELAY);
            }
            if checks {
                comparison::check_before_serving(&node.own.lifecycle, node.own.tls.peers.clone());
            }
            bootstrap::raise_level(&node);
            bootstrap::await_history_id(&node, is_forced);
            service::alarms::review_at_start(&node);
            saved_logins::settle(&node);
            // From the first request on, a signal must let calls in flight end, and flush the store.
            signals::set_deferred(true);
            opener.open();
            // etcd's line, which Testcontainers for Node.js waits for.
            info!("grpc service status changed", service = "", status = "SERVING");
            signals::report_ready();
        }
    };
    let thread = match std::thread::Builder::new().name("publish".into()).spawn(publish) {
        Ok(thread) => thread,
        Err(error) => super::exit_without_thread(&error),
    };
    // A lone member serves before its start goes on. After a crash, the replay of its WAL may still add other members,
    // and then it may wait for a quorum for ever.
    while alone && node.members.count() == 1 && !thread.is_finished() {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Whether a directory lies below another, on the same volume. It need not exist yet.
fn is_inside(inner: &Path, outer: &Path) -> bool {
    let resolve = |path: &Path| Some((path.canonicalize().ok()?, path.metadata().ok()?.dev()));
    let Some((outer, outer_device)) = resolve(outer) else { return false };
    let Some((inner, inner_device)) = inner.ancestors().find_map(resolve) else { return false };
    inner.starts_with(outer) && inner_device == outer_device
}
