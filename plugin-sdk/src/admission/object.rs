//! The kind and the metadata of a Kubernetes object.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::Failure;
use crate::kubernetes::{self, Reader};

/// The kind and the metadata of a Kubernetes object. Absent fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct KubernetesObject {
    /// The group and the version, such as `apps/v1`.
    pub api_version: String,
    /// The type, such as `Deployment`.
    pub kind: String,
    /// The name within its namespace.
    pub name: String,
    /// The prefix from which the API server has made the name.
    pub generate_name: String,
    /// The namespace. Empty for an object of the whole cluster.
    pub namespace: String,
    /// The id that tells it from earlier objects with this name.
    pub uid: String,
    /// A number that rises with each change of the `spec`.
    pub generation: i64,
    /// Whether it has a `deletionTimestamp`, and so is being deleted.
    #[serde(skip)]
    pub is_terminating: bool,
    /// The labels, by which selectors find it.
    pub labels: BTreeMap<String, String>,
    /// The annotations, which no selector reads.
    pub annotations: BTreeMap<String, String>,
    /// The objects with which it is deleted.
    pub owner_references: Vec<OwnerReference>,
    /// The names of the cleanups that its deletion waits for.
    pub finalizers: Vec<String>,
}

/// The owner of a Kubernetes object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct OwnerReference {
    /// The owner's group and version.
    pub api_version: String,
    /// The owner's type.
    pub kind: String,
    /// The owner's name.
    pub name: String,
    /// The owner's id.
    pub uid: String,
    /// Whether the owner manages the object.
    pub controller: Option<bool>,
}

/// Skips `spec` and the like without building them.
#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct Head {
    api_version: Value,
    kind: Value,
    metadata: Value,
}

impl Reader for Head {
    type Error = String;

    fn json(text: &[u8]) -> Result<Value, String> {
        let head: Self = serde_json::from_slice(text).map_err(|error| error.to_string())?;
        Ok(json!({ "apiVersion": head.api_version, "kind": head.kind, "metadata": head.metadata }))
    }

    /// Only the presence of a timestamp is used.
    fn timestamp(seconds: i64) -> Result<String, String> {
        Ok(seconds.to_string())
    }
}

impl KubernetesObject {
    pub(super) fn decode(value: &[u8]) -> Result<Self, Failure> {
        let invalid = |why: &str| Failure::Permanent(format!("the value is no Kubernetes object: {why}"));
        if value.starts_with(kubernetes::ENCRYPTED) {
            return Err(Failure::Permanent(
                "the value is encrypted by the API server, so no plugin can read it".into(),
            ));
        }
        let mut object = kubernetes::decode::<Head>(value).map_err(|why| invalid(&why))?;
        let Value::Object(mut fields) = object["metadata"].take() else { return Err(invalid("metadata is no object")) };
        fields.extend(["apiVersion", "kind"].map(|name| (name.to_owned(), object[name].take())));
        fields.retain(|_, field| !field.is_null());
        let is_terminating = fields.contains_key("deletionTimestamp");
        let object = Self::deserialize(Value::Object(fields)).map_err(|error| invalid(&error.to_string()))?;
        Ok(Self { is_terminating, ..object })
    }
}
