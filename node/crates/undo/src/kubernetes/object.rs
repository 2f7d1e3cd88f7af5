//! Decodes the few fields of Kubernetes objects that a restore needs, in any [encoding].
//!
//! Each message has the names of the JSON form and the field numbers of the protobuf form. An encrypted value
//! decodes to `None`.

use std::collections::BTreeMap;

use kuorum_base::clock::date;
use kuorum_proto::mvccpb::KeyValue;
use prost::Message;
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::encoding;

/// The beginning of a value that the API server stores as protobuf.
const MAGIC: &[u8] = b"k8s\0";
/// The beginning of an encrypted value. The provider, its version and the key's name follow, each with a colon.
const ENCRYPTED: &[u8] = b"k8s:enc:";
/// The annotations that tie a token's Secret to a ServiceAccount. Kubernetes deletes the Secret if that is missing.
const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

/// The identity of an object, and its owners.
pub(super) struct Object {
    pub(super) api_version: String,
    pub(super) kind: String,
    pub(super) namespace: String,
    pub(super) uid: String,
    /// The deletionTimestamp, in milliseconds since 1970.
    pub(super) deletion_ms: Option<u64>,
    pub(super) owners: Vec<OwnerReference>,
}

impl Object {
    /// Decodes an object's metadata. Returns `None` if the value is encrypted, or is not a Kubernetes object.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let value = &*encoding::unpack(value)?;
        let TypeMeta { api_version, kind } = match value.strip_prefix(MAGIC) {
            Some(envelope) => Envelope::decode(envelope).ok()?.type_meta?,
            None => serde_json::from_slice(value).ok()?,
        };
        let Metadata { namespace, uid, deletion_timestamp, mut annotations, owner_references: mut owners } =
            decode::<WithMetadata>(value)?.metadata?;
        if kind.is_empty() || uid.is_empty() {
            return None;
        }

        // The ServiceAccount of a token acts like an owner of its Secret.
        if kind == "Secret"
            && let Some(name) = annotations.remove(ACCOUNT_NAME)
            && let Some(uid) = annotations.remove(ACCOUNT_UID)
        {
            owners.push(OwnerReference { kind: "ServiceAccount".to_owned(), name, uid, controller: false });
        }

        let deletion_ms = deletion_timestamp.map(|time| time.seconds.saturating_mul(1_000));
        Some(Self { api_version, kind, namespace, uid, deletion_ms, owners })
    }

    /// Returns whether the object has a deletionTimestamp.
    pub(super) fn is_terminating(&self) -> bool {
        self.deletion_ms.is_some()
    }
}

/// Returns whether a version may have a deletionTimestamp that can't be read. No object is created with one.
pub(super) fn may_hide_deletion(kv: &KeyValue) -> bool {
    kv.version > 1 && Object::decode(&kv.value).is_none()
}

/// Returns the provider and the key of an encrypted value, as in `aescbc:v1:key1`. `None` if it is not encrypted.
pub(super) fn encryption_key(value: &[u8]) -> Option<String> {
    let parts = value.strip_prefix(ENCRYPTED)?.split(|byte| *byte == b':');
    let mut names = Vec::new();
    for part in parts.take(3) {
        match str::from_utf8(part) {
            Ok(name) if name.len() <= 64 => names.push(name),
            // A binary or very long part is not a name.
            Ok(_) | Err(_) => break,
        }
    }
    Some(names.join(":"))
}

/// The addresses that the API server has allocated for a Service.
#[derive(Default)]
pub(super) struct Service {
    pub(super) cluster_ips: Vec<String>,
    pub(super) node_ports: Vec<i32>,
    pub(super) is_load_balancer: bool,
}

impl Service {
    /// Decodes a Service's addresses. Returns `None` if its spec can't be read.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let spec = decode::<WithServiceSpec>(value)?.spec?;

        let mut cluster_ips = if spec.cluster_ips.is_empty() { vec![spec.cluster_ip] } else { spec.cluster_ips };
        // A headless Service has "None" in place of an address.
        cluster_ips.retain(|ip| !matches!(ip.as_str(), "" | "None"));

        let mut node_ports: Vec<i32> = spec.ports.iter().map(|port| port.node_port).collect();
        node_ports.push(spec.health_check_node_port);
        node_ports.retain(|port| *port != 0);

        Some(Self { cluster_ips, node_ports, is_load_balancer: spec.r#type == "LoadBalancer" })
    }
}

/// Returns the name of the PersistentVolume to which a claim is bound. `None` if it is unbound, or can't be read.
pub(super) fn claimed_volume(value: &[u8]) -> Option<String> {
    let name = decode::<WithClaimSpec>(value)?.spec?.volume_name;
    if name.is_empty() { None } else { Some(name) }
}

/// The binding of a PersistentVolume.
pub(super) struct Volume {
    /// Empty if no claim holds it.
    pub(super) claim_uid: String,
    /// Whether Kubernetes is deleting the volume or its contents, or has scrubbed it.
    pub(super) is_reclaimed: bool,
}

impl Volume {
    /// Decodes a PersistentVolume's binding. Returns `None` if it can't be read.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let WithVolumeSpec { metadata, spec, status } = decode(value)?;
        let spec = spec?;
        let is_bound = status.is_some_and(|status| status.phase == "Bound");
        let is_kept = is_bound || spec.persistent_volume_reclaim_policy == "Retain";
        let is_reclaimed = !is_kept || metadata?.deletion_timestamp.is_some();

        let claim_uid = spec.claim_ref.map(|claim| claim.uid).unwrap_or_default();
        Some(Self { claim_uid, is_reclaimed })
    }
}

/// The traits of a Pod that keep it from simply starting again.
pub(super) struct Pod {
    /// It has a ResourceClaim, or an extended resource such as `example.com/gpu`.
    pub(super) has_device: bool,
    /// The kubelet does not restart its containers.
    pub(super) runs_once: bool,
    pub(super) has_ended: bool,
}

impl Pod {
    /// Decodes a Pod's traits. Returns `None` if its spec can't be read.
    pub(super) fn decode(value: &[u8]) -> Option<Self> {
        let WithPodSpec { spec, status } = decode(value)?;
        let PodSpec { containers, init_containers, restart_policy, resource_claims } = spec?;

        let resources = containers.into_iter().chain(init_containers).filter_map(|container| container.resources);
        let mut limit_names = resources.flat_map(|resources| resources.limits.into_keys());
        let has_extended_resource = limit_names.any(|name| name.contains('/'));
        Some(Self {
            has_device: has_extended_resource || !resource_claims.is_empty(),
            runs_once: restart_policy == "Never",
            has_ended: status.is_some_and(|status| ["Succeeded", "Failed"].contains(&status.phase.as_str())),
        })
    }
}

/// Returns the versions that a CustomResourceDefinition defines. `None` if it has none, or can't be read.
pub(super) fn defined_versions(value: &[u8]) -> Option<Vec<String>> {
    let versions = decode::<WithDefinitionSpec>(value)?.spec?.versions;
    if versions.is_empty() {
        return None;
    }
    Some(versions.into_iter().map(|version| version.name).collect())
}

/// Decodes the fields that `T` names from a stored object, in any encoding. Returns `None` if that fails.
fn decode<T: Message + Default + DeserializeOwned>(value: &[u8]) -> Option<T> {
    let value = &*encoding::unpack(value)?;
    match value.strip_prefix(MAGIC) {
        Some(envelope) => T::decode(&Envelope::decode(envelope).ok()?.raw[..]).ok(),
        None => serde_json::from_slice(value).ok(),
    }
}

#[derive(Message)]
struct Envelope {
    #[prost(message, optional, tag = "1")]
    type_meta: Option<TypeMeta>,
    #[prost(bytes = "vec", tag = "2")]
    raw: Vec<u8>,
}

#[derive(Message, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

#[derive(Message, Deserialize)]
struct WithMetadata {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    #[prost(string, tag = "3")]
    namespace: String,
    #[prost(string, tag = "5")]
    uid: String,
    #[prost(message, optional, tag = "9")]
    deletion_timestamp: Option<Time>,
    #[prost(btree_map = "string, string", tag = "12")]
    annotations: BTreeMap<String, String>,
    #[prost(message, repeated, tag = "13")]
    owner_references: Vec<OwnerReference>,
}

#[derive(Message, Deserialize)]
#[serde(try_from = "String")]
struct Time {
    #[prost(uint64, tag = "1")]
    seconds: u64,
}

impl TryFrom<String> for Time {
    type Error = anyhow::Error;

    fn try_from(text: String) -> anyhow::Result<Self> {
        let unix_ms = date::parse(&text, 0).map_err(|error| anyhow::anyhow!("{error}"))?;
        Ok(Self { seconds: unix_ms / 1_000 })
    }
}

#[derive(Clone, Message, Deserialize)]
#[serde(default)]
pub(super) struct OwnerReference {
    #[prost(string, tag = "1")]
    pub(super) kind: String,
    #[prost(string, tag = "3")]
    pub(super) name: String,
    #[prost(string, tag = "4")]
    pub(super) uid: String,
    #[prost(bool, tag = "6")]
    pub(super) controller: bool,
}

#[derive(Message, Deserialize)]
struct WithServiceSpec {
    #[prost(message, optional, tag = "2")]
    spec: Option<ServiceSpec>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceSpec {
    #[prost(message, repeated, tag = "1")]
    ports: Vec<ServicePort>,
    #[prost(string, tag = "3")]
    #[serde(rename = "clusterIP")]
    cluster_ip: String,
    #[prost(string, tag = "4")]
    r#type: String,
    #[prost(int32, tag = "12")]
    health_check_node_port: i32,
    #[prost(string, repeated, tag = "18")]
    #[serde(rename = "clusterIPs")]
    cluster_ips: Vec<String>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServicePort {
    #[prost(int32, tag = "5")]
    node_port: i32,
}

#[derive(Message, Deserialize)]
struct WithClaimSpec {
    #[prost(message, optional, tag = "2")]
    spec: Option<ClaimSpec>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimSpec {
    #[prost(string, tag = "3")]
    volume_name: String,
}

#[derive(Message, Deserialize)]
struct WithVolumeSpec {
    #[prost(message, optional, tag = "1")]
    metadata: Option<Metadata>,
    #[prost(message, optional, tag = "2")]
    spec: Option<VolumeSpec>,
    #[prost(message, optional, tag = "3")]
    status: Option<PhaseStatus>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct VolumeSpec {
    #[prost(message, optional, tag = "4")]
    claim_ref: Option<ClaimReference>,
    #[prost(string, tag = "5")]
    persistent_volume_reclaim_policy: String,
}

#[derive(Message, Deserialize)]
#[serde(default)]
struct ClaimReference {
    #[prost(string, tag = "4")]
    uid: String,
}

#[derive(Message, Deserialize)]
#[serde(default)]
struct PhaseStatus {
    #[prost(string, tag = "1")]
    phase: String,
}

#[derive(Message, Deserialize)]
struct WithDefinitionSpec {
    #[prost(message, optional, tag = "2")]
    spec: Option<DefinitionSpec>,
}

#[derive(Message, Deserialize)]
#[serde(default)]
struct DefinitionSpec {
    #[prost(message, repeated, tag = "7")]
    versions: Vec<DefinitionVersion>,
}

#[derive(Message, Deserialize)]
struct DefinitionVersion {
    #[prost(string, tag = "1")]
    name: String,
}

#[derive(Message, Deserialize)]
struct WithPodSpec {
    #[prost(message, optional, tag = "2")]
    spec: Option<PodSpec>,
    #[prost(message, optional, tag = "3")]
    status: Option<PhaseStatus>,
}

#[derive(Message, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    #[prost(message, repeated, tag = "2")]
    containers: Vec<Container>,
    #[prost(string, tag = "3")]
    restart_policy: String,
    #[prost(message, repeated, tag = "20")]
    init_containers: Vec<Container>,
    #[prost(message, repeated, tag = "39")]
    resource_claims: Vec<Unread>,
}

#[derive(Message, Deserialize)]
struct Container {
    #[prost(message, optional, tag = "8")]
    resources: Option<Resources>,
}

#[derive(Message, Deserialize)]
#[serde(default)]
struct Resources {
    #[prost(btree_map = "string, message", tag = "1")]
    limits: BTreeMap<String, Unread>,
}

/// Any message, or any JSON value.
#[derive(PartialEq, Message, Deserialize)]
#[serde(from = "IgnoredAny")]
struct Unread {}

impl From<IgnoredAny> for Unread {
    fn from(_: IgnoredAny) -> Self {
        Self {}
    }
}
