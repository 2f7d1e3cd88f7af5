//! Dials the other members as Kuorum will after the takeover. etcd hides a peer port that nobody reaches.
//! Also asks the followed etcd for its release.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use crossbeam_channel::{Receiver, TrySendError};
use hyper::Request;
use kuorum_config::Url;
use kuorum_lifecycle::advice;
use kuorum_lifecycle::peers::http::{new_runtime, send_request, within};
use kuorum_member::follower::UnreachablePeer;
use kuorum_net::tls::TlsCredentials;
use kuorum_state::cluster::{Member, MemberId};

use super::clients::Release;

const INTERVAL: Duration = Duration::from_secs(5);
/// The transport's timeout of a dial.
const TIMEOUT: Duration = Duration::from_secs(2);

pub(super) struct Round {
    pub(super) unreachable: Vec<UnreachablePeer>,
    /// The release in the followed etcd's last answer.
    pub(super) release: Option<Release>,
}

/// The thread that dials. It ends after its next round once this is dropped.
pub(super) struct PeerCheck(Receiver<Round>);

impl PeerCheck {
    pub(super) fn start(members: Vec<Member>, own: MemberId, credentials: TlsCredentials) -> Result<Self> {
        let (runtime, (results, receiver)) = (new_runtime()?, crossbeam_channel::bounded(1));
        std::thread::Builder::new().name("follow-peers".into()).spawn(move || {
            let mut release = None;
            loop {
                let pages = futures::future::join_all(members.iter().map(|member| version_page(member, &credentials)));
                let mut unreachable = Vec::new();
                for (member, page) in members.iter().zip(runtime.block_on(pages)) {
                    if member.id == own {
                        release = page.ok().and_then(|page| Release::of_page(&page)).or(release);
                    } else {
                        unreachable.extend(page.err());
                    }
                }
                if let Err(TrySendError::Disconnected(_)) = results.try_send(Round { unreachable, release }) {
                    return;
                }
                std::thread::sleep(INTERVAL);
            }
        })?;
        Ok(Self(receiver))
    }

    /// The result of a round, if one has ended since the last call.
    pub(super) fn take(&self) -> Option<Round> {
        self.0.try_recv().ok()
    }
}

async fn version_page(peer: &Member, credentials: &TlsCredentials) -> Result<Bytes, UnreachablePeer> {
    let mut error = anyhow!("it has no peer URL");
    for url in &peer.peer_urls {
        let request = async {
            let url = Url::parse(url).map_err(anyhow::Error::msg)?;
            send_request(&url, credentials, Request::get("/version").body(Bytes::new())?).await
        };
        match within(TIMEOUT, request).await.with_context(|| url.clone()) {
            Ok(response) => return Ok(response.into_body()),
            Err(failure) => error = failure,
        }
    }
    Err(UnreachablePeer { id: peer.id.to_string(), name: advice::label(peer), error: format!("{error:#}") })
}
