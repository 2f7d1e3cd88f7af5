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
    // A lagging member may answer first, and not know this member yet. So a mismatch counts only if no answer fits.
    let last_mismatch = RefCell::new(None);
    let identity = query_any(config, JOIN_TIMEOUT, &|cluster| {
        let identity = identity_among(config, &cluster);
        if let Err(mismatch) = &identity {
            *last_mismatch.borrow_mut() = Some(mismatch.to_string());
        }
        identity
    });

    // A mismatch explains more than the error of a member that did not answer.
    if identity.is_err()
        && let Some(mismatch) = last_mismatch.take()
    {
        bail!("{mismatch}");
    }
    identity.context(
        "--initial-cluster-state is \"existing\", but no member of --initial-cluster returned the member list. Correct \
         the peer URLs, or start the other members first",
    )
}

/// Finds this member's ids in the member list of the running cluster.
///
/// # Errors
/// If the list differs from --initial-cluster, or shows that this member has served before.
fn identity_among(config: &Config, cluster: &RemoteCluster) -> Result<MemberIdentity> {
    let initial = &config.cluster.initial;
    if cluster.members.len() != initial.len() {
        bail!(
            "error validating peerURLs: member count is unequal: the running cluster {} has {} members, \
             --initial-cluster names {}. Run `etcdctl member add` for this member first, and use the --initial-cluster \
             that it prints",
            cluster.cluster_id,
            cluster.members.len(),
            initial.len()
        );
    }

    let mut local = None;
    for (name, urls) in initial {
        let Some(member) = find(cluster, urls) else {
            bail!(
                "error validating peerURLs: no member of the running cluster {} is at {}, which --initial-cluster \
                 gives for {name}. Run `etcdctl member add` for this member first, and use the --initial-cluster that \
                 it prints",
                cluster.cluster_id,
                url_texts(urls).join(",")
            );
        };
        if *name == config.member.name {
            local = Some(member);
        }
    }

    let local = local.expect("--initial-cluster names this member");
    let member_id = MemberId(local.id);
    // A member publishes its client URLs at its first start.
    if !local.client_urls.is_empty() {
        bail!(WaitReason::AlreadyBootstrapped(member_id).text(&MemberDir::of(config).names()));
    }
    Ok(MemberIdentity { cluster_id: cluster.cluster_id, member_id })
}

/// Asks the member at `url` to add this one as a learner, in the place of its former id. Only a leader agrees. Returns
/// the new identity.
pub(crate) fn request_as_learner(
    config: &Config,
    options: &Options,
    url: &Url,
    cluster_id: ClusterId,
) -> Result<MemberIdentity> {
    let member_id = http::run(config, async |credentials| {
        within(JOIN_TIMEOUT, add_as_learner(config, options, url, credentials, cluster_id)).await
    })??;

    info!(
        "auto-join: joined under a new id",
        "local-member-id" = member_id.to_string(),
        "cluster-id" = cluster_id.to_string(),
        by = url.text()
    );
    Ok(MemberIdentity { cluster_id, member_id })
}

/// Sends the request that adds this member as a learner, and returns its new id.
async fn add_as_learner(
    config: &Config,
    options: &Options,
    url: &Url,
    credentials: &TlsCredentials,
    cluster_id: ClusterId,
) -> Result<MemberId> {
    let cluster = fetch_members(url, credentials).await?;
    let own_urls = &config.cluster.initial[&config.member.name];
    let is_listed = own_urls.iter().any(|own| cluster.has_url(own));

    // An older build adds a member that it does not list only on a retry.
    let request = ReplaceRequest {
        is_again: !is_listed,
        as_learner: true,
        is_standby: options.is_standby,
        ..own_request(config)
    };
    let response = post(url, credentials, cluster_id, &request).await?;
    ensure!(response.status() == StatusCode::OK, refusal(&response));
    Ok(serde_json::from_slice(response.body())?)
}

/// Asks the other members to remove this one, and to add it again in the same role. Returns the new identity. A marker
/// in `dir` records the request.
///
/// # Errors
/// If no member agrees, or the cluster has no member at this one's peer URLs.
pub(crate) fn request_in_place(config: &Config, dir: &MemberDir) -> Result<MemberIdentity> {
    let urls = known_peers::urls(config);
    let mut last_error = anyhow!("--initial-cluster names no other member");
    for attempt in 0..REPLACE_ATTEMPTS_MAX {
        if attempt > 0 {
            std::thread::sleep(REPLACE_RETRY_DELAY);
        }

        for url in &urls {
            let outcome = http::run(config, async |credentials| {
                within(JOIN_TIMEOUT, replace(config, dir, url, credentials)).await
            })?;
            match outcome {
                Ok(Some(identity)) => return Ok(identity),
                Ok(None) => {
                    dir.remove(Marker::Rebuilding)?;
                    bail!(
                        "the cluster has no member at {}, which --initial-cluster gives for this member. Compare that \
                         with `etcdctl member list`. If this member was removed, add it again with \
                         `etcdctl member add`",
                        own_request(config).peer_urls.join(",")
                    );
                }
                Err(error) => last_error = error.context(url.text().to_owned()),
            }
        }
    }
    Err(last_error.context("no other member agrees to re-add this member under a new ID"))
}

/// Asks the member at `url` to replace this one. Returns the new identity, or `None` if the cluster has no member at
/// this one's peer URLs.
async fn replace(
    config: &Config,
    dir: &MemberDir,
    url: &Url,
    credentials: &TlsCredentials,
) -> Result<Option<MemberIdentity>> {
    let cluster_id = fetch_members(url, credentials).await?.cluster_id;

    // Only a member that has asked for its own removal may add itself again. So the request is recorded. That comes
    // before it is sent, since it may succeed although its response is lost.
    let is_again = dir.has(Marker::Rebuilding);
    if !is_again {
        dir.record_rebuild(RebuildProgress::Requested)?;
    }

    let request = ReplaceRequest { is_again, ..own_request(config) };
    let response = post(url, credentials, cluster_id, &request).await?;
    match response.status() {
        StatusCode::OK => {}
        StatusCode::NOT_FOUND => return Ok(None),
        StatusCode::CONFLICT if !is_again => {
            // The first request was refused, so no removal is pending.
            dir.remove(Marker::Rebuilding)?;
            return Err(refusal(&response));
        }
        _ => return Err(refusal(&response)),
    }

    let member_id = serde_json::from_slice(response.body()).context("the response is not a valid member ID")?;
    Ok(Some(MemberIdentity { cluster_id, member_id }))
}

/// Returns a first request to replace this member in its present role.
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

/// Posts a replace request to the member at `url`.
async fn post(
    url: &Url,
    credentials: &TlsCredentials,
    cluster_id: ClusterId,
    request: &ReplaceRequest,
) -> Result<Response<Bytes>> {
    let body = Bytes::from(serde_json::to_vec(request)?);
    let request = Request::post(REPLACE).header(CLUSTER_ID, cluster_id.to_string()).body(body)?;
    send_request(url, credentials, request).await
}
