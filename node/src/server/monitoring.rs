//! The parts of `kuorum status` that need this machine: the file of events, the member's flags, a probe of silent
//! peers, and a check of the credentials file.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::thread::JoinHandle;
use std::time::Duration;
use std::{fs, path};

use bytes::Bytes;
use crossbeam_channel::{Receiver, RecvTimeoutError, select};
use hyper::{Request, Response, StatusCode};
use kuorum_api::service::Node;
use kuorum_api::service::monitor::events::EventLog;
use kuorum_api::service::monitor::{Monitor, ProbeResult};
use kuorum_base::error_text::OlderWaitReason;
use kuorum_base::warn;
use kuorum_client::units::time_text;
use kuorum_config::{AutoCompaction, Config, Url};
use kuorum_external::ExternalConfig;
use kuorum_lifecycle::advice;
use kuorum_lifecycle::peers::http::send_request;
use kuorum_member::member_state::{self, MemberState, Phase};
use kuorum_policy::jobs::blocking;
use kuorum_proto::kuorum::v1::{ClusterEvent, ClusterEvents};
use kuorum_state::cluster::Member;
use prost::Message as _;

use super::url_texts;

/// The least time between two saves, and between two attempts on a disk that fails.
const SAVE_PAUSE: Duration = Duration::from_millis(200);
const RETRY_PAUSE: Duration = Duration::from_secs(5);
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
const CREDENTIALS_INTERVAL: Duration = Duration::from_secs(2);

/// The kind of the events that record a start or a stop of this member.
const RESTART_KIND: &str = "restart";
/// The end of the text of a stop event. It is stored in the events file, so it must not change.
const STOPPED: &str = "was stopped";

/// The meaning of an event of [`RESTART_KIND`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum RestartEvent {
    Started,
    Stopped,
}

impl RestartEvent {
    /// Classifies a saved event. The events file has only the text to distinguish a start from a stop. Returns `None`
    /// for an event of another kind.
    fn parse(event: &ClusterEvent) -> Option<Self> {
        if event.kind != RESTART_KIND {
            return None;
        }
        if event.text.ends_with(STOPPED) { Some(Self::Stopped) } else { Some(Self::Started) }
    }
}

/// Returns the phase of a waiting member of an older build, which reports it only as a text.
fn parse_older_build_phase(answer: &[u8]) -> Phase {
    match OlderWaitReason::classify(answer) {
        OlderWaitReason::CorruptData => Phase::Corrupt,
        OlderWaitReason::Other => Phase::NoData,
    }
}

/// Keeps reporting whether the credentials file is valid. A plugin may not need it for days, but the next start does.
pub(super) async fn check_credentials(node: &Node, external: ExternalConfig) {
    while external.has_credentials_file() {
        tokio::time::sleep(CREDENTIALS_INTERVAL).await;
        let external = external.clone();
        node.monitor.set_credentials_refusal(blocking(move || external.credentials_refusal()).await);
    }
}

/// Reads the saved events, and starts the thread that saves them. It records the stop, and ends, when `stop` is closed.
pub(super) fn start(config: &Config, member_dir: &Path, stop: Receiver<()>) -> io::Result<(Monitor, JoinHandle<()>)> {
    let path = member_dir.join(kuorum_lifecycle::dir::EVENTS);
    let name = config.member.name.clone();
    let saved = load(&path).unwrap_or_else(|error| {
        warn!(
            "the events file can't be read; a new list of events is started",
            path = path.clone(),
            error = error.to_string()
        );
        Vec::new()
    });
    // A process that ends in order records its stop.
    let has_crashed = saved.iter().rev().find_map(RestartEvent::parse) == Some(RestartEvent::Started);
    let (events, changes) = EventLog::new(saved);
    let after = if has_crashed { ", after a crash or a kill" } else { "" };
    events.record(RESTART_KIND, format!("{name} started with build {} ({:.7}){after}", crate::VERSION, crate::COMMIT));
    let monitor = Monitor::new(events.clone(), retention(config.compaction.auto), rebuild_flags(config));
    let monitor = if config.member.fsync { monitor } else { monitor.without_fsync() };
    let mut file = EventsFile { path, events, syncs: config.member.fsync, is_failing: false };
    let run = move || {
        let is_due =
            |file: &EventsFile| file.is_failing || select! { recv(changes) -> _ => true, recv(stop) -> _ => false };
        while is_due(&file) && stop.recv_timeout(file.save()) == Err(RecvTimeoutError::Timeout) {}
        file.events.record(RESTART_KIND, format!("{name} {STOPPED}"));
        file.save();
    };
    Ok((monitor, std::thread::Builder::new().name("events".into()).spawn(run)?))
}

fn load(path: &Path) -> io::Result<Vec<ClusterEvent>> {
    match fs::read(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        read => Ok(ClusterEvents::decode(&read?[..])?.events),
    }
}

struct EventsFile {
    path: PathBuf,
    events: EventLog,
    syncs: bool,
    is_failing: bool,
}

impl EventsFile {
    /// Returns the pause before the next save. On a full disk the events wait in memory, and leave the ballast to the
    /// data.
    fn save(&mut self) -> Duration {
        let content = ClusterEvents { events: self.events.list() }.encode_to_vec();
        let saved = kuorum_base::files::replace(&self.path, &self.path.with_extension("tmp"), &content, self.syncs);
        if let (false, Err(error)) = (std::mem::replace(&mut self.is_failing, saved.is_err()), saved) {
            warn!("the list of events can't be saved, so a restart would lose the newest", error = error.to_string());
        }
        if self.is_failing { RETRY_PAUSE } else { SAVE_PAUSE }
    }
}

fn retention(auto: AutoCompaction) -> String {
    match auto {
        AutoCompaction::Off => String::new(),
        AutoCompaction::Periodic(retention) => time_text(retention.as_secs()),
        AutoCompaction::Revision(retention) => format!("{retention} revisions"),
    }
}

/// The flags that find this member's data, and reach its peers. None is a secret.
fn rebuild_flags(config: &Config) -> Vec<String> {
    let member = &config.member;
    let tls = &config.tls.peers;
    let wal_dir = member.wal_dir();
    let files = tls.when_calling.as_ref().or(tls.own.as_ref());
    let paths = [
        ("data-dir", Some(&member.data_dir)),
        ("wal-dir", Some(&wal_dir).filter(|dir| **dir != member.data_dir.join("member/wal"))),
        ("peer-cert-file", files.map(|files| &files.certificate)),
        ("peer-key-file", files.map(|files| &files.key)),
        ("peer-trusted-ca-file", tls.authorities.as_ref()),
    ];
    let paths = paths
        .into_iter()
        .filter_map(|(flag, path)| Some(format!("--{flag}={}", path::absolute(path?).ok()?.display())));
    let urls = format!("--initial-advertise-peer-urls={}", url_texts(&config.cluster.advertise_peer_urls).join(","));
    let auto_tls = tls.self_signed.as_ref().map(|_| "--peer-auto-tls".to_owned());
    [format!("--name={}", member.name), urls].into_iter().chain(paths).chain(auto_tls).collect()
}

/// Looks at the peer URLs of the members that are not connected. Such a member may wait, or still run etcd.
pub(super) async fn probe_peers(node: &Node) {
    loop {
        tokio::time::sleep(PROBE_INTERVAL).await;
        let others = node.members.list().into_iter().filter(|member| member.id != node.header_fields.member_id);
        futures::future::join_all(others.map(|member| async move {
            let probe_result = match node.peers.transport.connected_for(member.id) {
                Some(_) => ProbeResult::Nothing,
                None => look_at(node, &member).await.unwrap_or_default(),
            };
            let runs_etcd = probe_result == ProbeResult::Etcd;
            if node.monitor.note(member.id, probe_result) != ProbeResult::Etcd && runs_etcd {
                warn!("a member still runs etcd; stop it, and start Kuorum with the same flags", name = member.name);
            }
        }))
        .await;
    }
}

async fn look_at(node: &Node, member: &Member) -> Option<ProbeResult> {
    let response = get(node, member, member_state::ROUTE).await?;
    let state = match response.status() {
        StatusCode::OK => serde_json::from_slice(response.body()).ok()?,
        // A member of an older build answers every request so while it waits.
        StatusCode::SERVICE_UNAVAILABLE => {
            let phase = parse_older_build_phase(response.body());
            MemberState {
                name: advice::label(member),
                peer_urls: member.peer_urls.clone(),
                phase,
                ..MemberState::default()
            }
        }
        _ => {
            // Only etcd has the endpoint with which its peers probe it.
            let probed = get(node, member, "/raft/probing").await?;
            return probed.body().starts_with(br#"{"OK":"#).then_some(ProbeResult::Etcd);
        }
    };
    Some(ProbeResult::Member(Box::new(state)))
}

async fn get(node: &Node, member: &Member, path: &str) -> Option<Response<Bytes>> {
    let url = Url::parse(member.peer_urls.first()?).ok()?;
    let request = Request::get(path).body(Bytes::new()).ok()?;
    tokio::time::timeout(PROBE_TIMEOUT, send_request(&url, &node.own.tls.peers, request)).await.ok()?.ok()
}
