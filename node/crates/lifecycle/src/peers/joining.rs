//! The requests by which a member without usable data gets its id from the others.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use axum::http::{Request, Response, StatusCode};
use bytes::Bytes;
use kuorum_base::info;
use kuorum_config::{Config, Options, Url};
use kuorum_member::flags::url_texts;
use kuorum_net::tls::TlsCredentials;
use kuorum_state::cluster::{ClusterId, MemberId, MemberIdentity};

use super::http::{self, refusal, send_request, within};
use super::members::{RemoteCluster, fetch_members, find, query_any};
use super::{CLUSTER_ID, JOIN_TIMEOUT, REPLACE, ReplaceRequest};
use crate::dir::{Marker, MemberDir, RebuildProgress, known_peers};
use crate::plan::WaitReason;

/// The attempts to have this member re-added, and the delay between them. The others may need a while to notice that it
/// is down, or that they are healthy.
pub(crate) const REPLACE_ATTEMPTS_MAX: usize = 10;
pub(crate) const REPLACE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Fetches the ids of this member and of the running cluster that it joins.
///
/// # Errors
/// If no member answers, or the members differ from --initial-cluster.
pub(crate) fn fetch_identity(config: &Config) -> Result<MemberIdentity> {
    // A lagging member may answer first, and not know this member yet.
    let mismatch = RefCell::new(None);
    let response = query_any(config, JOIN_TIMEOUT, &|others| {
        identity_among(config, &others).inspect_err(|error| *mismatch.borrow_mut() = Some(error.to_string()))
    });
    if let (Err(_), Some(mismatch)) = (&response, mismatch.take()) {
        bail!("{mismatch}");
    }
    response.context(
        "--initial-cluster-state is \"existing\", but no member of --initial-cluster says who the members are: correct \
         the peer URLs, or start the others first",
    )
}

/// Finds this member's ids in a member list. Refuses a list that differs from --initial-cluster.
fn identity_among(config: &Config, others: &RemoteCluster) -> Result<MemberIdentity> {
    let named = &config.cluster.initial;
    if others.members.len() != named.len() {
        bail!(
            "error validating peerURLs: member count is unequal: the running cluster {} has {} members, \
             --initial-cluster names {}; add this member first (member add) and use the --initial-cluster that the \
             answer prints",
            others.cluster_id,
            others.members.len(),
            named.len()
        );
    }
    let mut local = None;
    for (name, urls) in named {
        let Some(found) = find(others, urls) else {
            bail!(
                "error validating peerURLs: no member of the running cluster {} is at {}, as --initial-cluster says of \
                 {name}; add this member first (member add) and use the --initial-cluster that the answer prints",
                others.cluster_id,
                url_texts(urls).join(",")
            );
        };
        if *name == config.member.name {
            local = Some(found);
        }
    }
    let local = local.expect("--initial-cluster names this member");
    if !local.client_urls.is_empty() {
        bail!(WaitReason::AlreadyBootstrapped(MemberId(local.id)).text(&MemberDir::of(config).names()));
    }
    Ok(MemberIdentity { cluster_id: others.cluster_id, member_id: MemberId(local.id) })
}

/// Asks the member at `url` to add this one as a learner, in the place of its former self. Only a leader agrees.
pub(crate) fn request_as_learner(
    config: &Config,
    options: &Options,
    url: &Url,
    cluster_id: ClusterId,
) -> Result<MemberIdentity> {
    let member_id: MemberId = http::run(config, async |credentials| {
        let request = async {
            let cluster = fetch_members(url, credentials).await?;
            // An older build adds a member that it does not list only on a retry.
            let is_again = !config.cluster.initial[&config.member.name].iter().any(|own| cluster.has_url(own));
            let request =
                ReplaceRequest { is_again, as_learner: true, is_standby: options.is_standby, ..own_request(config) };
            let response = post(url, credentials, cluster_id, &request).await?;
            ensure!(response.status() == StatusCode::OK, refusal(&response));
            Ok(serde_json::from_slice(response.body())?)
        };
        within(JOIN_TIMEOUT, request).await
    })??;
    info!(
        "auto-join: joined under a new id",
        "local-member-id" = member_id.to_string(),
        "cluster-id" = cluster_id.to_string(),
        by = url.text()
    );
    Ok(MemberIdentity { cluster_id, member_id })
}

/// Asks the other members to remove this one, and to add it again in the same role. `dir` records that it has asked.
///
/// # Errors
/// If no member agrees, or they know none at its peer URLs.
pub(crate) fn request_in_place(config: &Config, dir: &MemberDir) -> Result<MemberIdentity> {
    let urls = known_peers::urls(config);
    let mut last = anyhow!("--initial-cluster names no other member");
    for attempt in 0..REPLACE_ATTEMPTS_MAX {
        if attempt > 0 {
            std::thread::sleep(REPLACE_RETRY_DELAY);
        }
        for url in &urls {
            let request =
                async |credentials: &TlsCredentials| within(JOIN_TIMEOUT, replace(config, dir, url, credentials)).await;
            match http::run(config, request)? {
                Ok(Some(identity)) => return Ok(identity),
                Ok(None) => {
                    dir.remove(Marker::Rebuilding)?;
                    bail!(
                        "the cluster has no member at the peer URLs that --initial-cluster gives this one; `etcdctl \
                         member list` shows where its members are. If this one was removed, add it again first (member \
                         add)"
                    );
                }
                Err(error) => last = error.context(url.text().to_owned()),
            }
        }
    }
    Err(last.context("no other member agrees to re-add this one"))
}

/// `None` if the cluster has no member at this one's peer URLs.
async fn replace(
    config: &Config,
    dir: &MemberDir,
    url: &Url,
    credentials: &TlsCredentials,
) -> Result<Option<MemberIdentity>> {
    let cluster_id = fetch_members(url, credentials).await?.cluster_id;
    // A member that was removed for another reason must not add itself again. So an attempt is recorded, and before it
    // is sent, since it may succeed although its response is lost.
    let is_again = dir.has(Marker::Rebuilding);
    if !is_again {
        dir.record_rebuild(RebuildProgress::Requested)?;
    }
    let response = post(url, credentials, cluster_id, &ReplaceRequest { is_again, ..own_request(config) }).await?;
    match response.status() {
        StatusCode::OK => {}
        StatusCode::NOT_FOUND => return Ok(None),
        StatusCode::CONFLICT if !is_again => {
            dir.remove(Marker::Rebuilding)?;
            return Err(refusal(&response));
        }
        _ => return Err(refusal(&response)),
    }
    let member_id = serde_json::from_slice(response.body()).context("the answer names no member")?;
    Ok(Some(MemberIdentity { cluster_id, member_id }))
}

fn own_request(config: &Config) -> ReplaceRequest {
    let name = config.member.name.clone();
    ReplaceRequest {
        peer_urls: url_texts(&config.cluster.initial[&name]),
        name,
        is_again: false,
        as_learner: false,
        is_standby: false,
    }
}

async fn post(
    url: &Url,
    credentials: &TlsCredentials,
    cluster_id: ClusterId,
    request: &ReplaceRequest,
) -> Result<Response<Bytes>> {
    let body = Bytes::from(serde_json::to_vec(request)?);
    send_request(url, credentials, Request::post(REPLACE).header(CLUSTER_ID, cluster_id.to_string()).body(body)?).await
}
