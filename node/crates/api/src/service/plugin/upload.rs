//! Receives a component, for the cluster or only for a preflight check.
//!
//! This module guarantees that a component matches its SHA-256: the last chunk is proposed only after the hash is
//! verified.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use kuorum_base::files::disk_reserve;
use kuorum_proto::kuorum::v1::plugin_command::Change;
use kuorum_proto::kuorum::v1::plugin_upload_request::Part;
use kuorum_proto::kuorum::v1::{
    PluginChunk, PluginLoadRequest, PluginTrialResponse, PluginUploadBegin, PluginUploadRequest, PluginUploadResponse,
};
use kuorum_state::policy::plugins::{
    self, CHUNK_BYTES, COMPONENT_BYTES_MAX, PluginChangeError, SMALL_COMPONENT_BYTES_MAX,
};
use kuorum_state::refusal::Refusal;
use sha2::{Digest as _, Sha256};

use crate::service::caller::Caller;
use crate::service::stream_slots::StreamSlot;
use crate::service::{Node, Result, authorization};

use super::{preflight, propose};

/// Copies of a component that may be on disk at once: in the WAL and in the store's files.
const DISK_COPIES_MAX: u64 = 3;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Destination {
    /// It is proposed chunk by chunk.
    Cluster,
    /// It stays in this member's memory.
    Preflight,
}

/// A component that is being received.
pub(crate) struct ComponentUpload {
    node: Arc<Node>,
    caller: Arc<Caller>,
    destination: Destination,
    content: Option<PluginLoadRequest>,
    sha256: Bytes,
    component_bytes: u64,
    /// Distinguishes this attempt from others.
    number: u64,
    /// The cluster already has the component.
    was_there: bool,
    received_bytes: u64,
    hasher: Sha256,
    /// Bytes that do not fill a chunk yet.
    rest: BytesMut,
    chunks: u32,
    slot: StreamSlot,
}

impl ComponentUpload {
    pub(crate) async fn begin(
        node: Arc<Node>,
        caller: Arc<Caller>,
        request: PluginUploadRequest,
        destination: Destination,
    ) -> Result<Self> {
        let Some(Part::Begin(begin)) = request.part else {
            return Err(Refusal::Invalid("an upload must begin with the component's hash and size".to_owned()));
        };
        let PluginUploadBegin { sha256, component_bytes, content } = begin;
        if sha256.len() != Sha256::output_size() {
            return Err(PluginChangeError::BadHash.into());
        }
        let is_stored = destination == Destination::Cluster;
        if (component_bytes == 0 && is_stored) || component_bytes > COMPONENT_BYTES_MAX {
            return Err(PluginChangeError::BadComponentSize(component_bytes).into());
        }
        let mut slot = node.transfers.upload_slots.take().await?;
        slot.begin();
        // The component may have been removed through another member.
        authorization::confirm_root(&node, &caller).await?;
        let was_there = component_bytes == 0 || node.plugins.has_component(&sha256);
        let needs_space = is_stored && !was_there && !plugins::is_small(component_bytes);
        let (db_bytes, quota_bytes) = node.admitter.space();
        if needs_space && quota_bytes > 0 && db_bytes + component_bytes > quota_bytes {
            // A partial upload would raise the NOSPACE alarm, which stops all writes.
            return Err(Refusal::Invalid(format!(
                "the component has {component_bytes} bytes, and {} are left below the quota; a full store accepts \
                 only a new configuration, or a component of up to {SMALL_COMPONENT_BYTES_MAX} bytes",
                quota_bytes.saturating_sub(db_bytes)
            )));
        }
        let free_bytes = node.admitter.disk_free_bytes();
        let needed_bytes = DISK_COPIES_MAX * component_bytes + disk_reserve::reserved_bytes();
        if needs_space && free_bytes > 0 && free_bytes < needed_bytes {
            return Err(Refusal::Invalid(format!(
                "the component has {component_bytes} bytes, and the disk of this member is too full for it"
            )));
        }
        Ok(Self {
            node,
            caller,
            destination,
            content,
            sha256,
            component_bytes,
            number: rand::random(),
            was_there,
            received_bytes: 0,
            hasher: Sha256::new(),
            rest: BytesMut::new(),
            chunks: 0,
            slot,
        })
    }

    /// Whether the upload can be skipped.
    pub(crate) fn is_redundant(&self) -> bool {
        self.was_there
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.received_bytes
    }

    pub(crate) async fn evicted(&self) -> Refusal {
        self.slot.evicted().await
    }

    /// Accepts the next bytes.
    pub(crate) async fn take(&mut self, request: PluginUploadRequest) -> Result<()> {
        let Some(Part::Chunk(bytes)) = request.part else {
            return Err(Refusal::Invalid("after its first message, an upload must send only chunks".to_owned()));
        };
        self.slot.count_bytes(bytes.len());
        self.received_bytes += bytes.len() as u64;
        if self.received_bytes > self.component_bytes {
            return Err(Refusal::Invalid(format!(
                "the upload has more than the {} bytes that it announced",
                self.component_bytes
            )));
        }
        self.hasher.update(&bytes);
        self.rest.extend_from_slice(&bytes);
        // The last chunk is held back until the hash is verified, even if it is full.
        while self.destination == Destination::Cluster && self.rest.len() > CHUNK_BYTES {
            let data = self.rest.split_to(CHUNK_BYTES).freeze();
            self.propose(data).await?;
        }
        Ok(())
    }

    /// Proposes the last chunk.
    pub(crate) async fn end(mut self) -> Result<PluginUploadResponse> {
        if let Some(data) = self.verified_rest()? {
            self.propose(data).await?;
        }
        Ok(PluginUploadResponse { sha256: self.sha256, was_there: self.was_there })
    }

    /// Tries the revision that the first message has described.
    pub(crate) async fn try_out(mut self) -> Result<PluginTrialResponse> {
        let component = self.verified_rest()?;
        let missing = || Refusal::Invalid("the first message must have the content of the revision to try".to_owned());
        let content = PluginLoadRequest { sha256: self.sha256, ..self.content.ok_or_else(missing)? };
        preflight::run_unloaded(&self.node, &self.caller, content, component).await
    }

    /// Verifies length and hash. Returns the bytes that are not proposed yet, unless the cluster has the component.
    fn verified_rest(&mut self) -> Result<Option<Bytes>> {
        if self.was_there {
            return Ok(None);
        }
        if self.received_bytes != self.component_bytes {
            return Err(Refusal::Invalid(format!(
                "the upload has {} bytes of the component, but announced {}",
                self.received_bytes, self.component_bytes
            )));
        }
        if std::mem::take(&mut self.hasher).finalize().as_slice() != self.sha256 {
            return Err(Refusal::Invalid(
                "the SHA-256 of the uploaded bytes differs from the announced one".to_owned(),
            ));
        }
        Ok(Some(std::mem::take(&mut self.rest).freeze()))
    }

    async fn propose(&mut self, data: Bytes) -> Result<()> {
        let chunk = PluginChunk {
            sha256: self.sha256.clone(),
            upload: self.number,
            component_bytes: self.component_bytes,
            number: self.chunks,
            data,
        };
        self.chunks += 1;
        propose(&self.node, Change::Chunk(chunk), None).await.map(|_| ())
    }
}
