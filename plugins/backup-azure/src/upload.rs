//! Uploads a backup: with one Put Blob if it fits into a block, and else with Put Block and Put Block List.
//!
//! Blocks are invisible until the list commits them, and Azure discards them after a week. So an abort needs no request.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kuorum_plugin_sdk::Failure;
use kuorum_plugin_sdk::backup_target::BlobWriter;
use kuorum_plugin_sdk::host::http_stream::path_segment;
use md5::{Digest as _, Md5};

use crate::refusal::{error_code, refusal};
use crate::request::{Call, md5};

/// Blocks that one blob can have.
const BLOCKS_MAX: u16 = 50_000;
/// The metadata that holds the checksum of the request that committed a blob. Block ids have the checksums of their blocks, so
/// it identifies the content.
const COMMIT_HEADER: &str = "x-ms-meta-kuorumcommit";

/// A blob that is being written. It becomes visible once it is complete.
pub struct Upload {
    path: String,
    block_bytes: usize,
    /// Bytes that are not sent yet: one block at most.
    rest: Vec<u8>,
    block_ids: Vec<String>,
}

impl Upload {
    pub(crate) fn new(path: String, block_bytes: usize) -> Self {
        Self { path, block_bytes, rest: Vec::new(), block_ids: Vec::new() }
    }

    fn action(&self) -> String {
        format!("write {}", self.path.replace("%40", "@"))
    }

    fn put_block(&mut self) -> Result<(), Failure> {
        let number =
            u16::try_from(self.block_ids.len()).ok().filter(|number| *number < BLOCKS_MAX).ok_or_else(|| {
                Failure::Permanent(format!("the backup has more than {BLOCKS_MAX} blocks; make `block_mib` larger"))
            })?;
        // With the checksum in its id, a block of another upload to this name can't take its place.
        let digest = Md5::digest(&self.rest);
        let (id, sum) = (STANDARD.encode([&number.to_be_bytes()[..], &digest].concat()), STANDARD.encode(digest));
        let path = format!("{}?comp=block&blockid={}", self.path, path_segment(&id));
        let call =
            Call { headers: &[("content-md5", &sum)], body: &self.rest, ..Call::new("PUT", &path, self.action()) };
        call.send(|response| call.accepted(response))?;
        self.block_ids.push(id);
        self.rest.clear();
        Ok(())
    }

    /// Sends the request that makes the blob visible. It never overwrites one.
    fn put_final(&self, path: &str, kind: (&str, &str), body: &[u8]) -> Result<(), Failure> {
        let sum = md5(body);
        let headers = [kind, ("if-none-match", "*"), ("content-md5", &sum), (COMMIT_HEADER, &sum)];
        let call = Call { headers: &headers, body, ..Call::new("PUT", path, self.action()) };
        let conflict = call.send(|response| {
            match matches!(response.status, 409 | 412) || error_code(&response) == "UnauthorizedBlobOverwrite" {
                true => Ok(Some(response)),
                false => call.accepted(response).map(|_| None),
            }
        })?;
        match conflict {
            // An attempt whose response was lost may have succeeded. The retry then finds its own blob.
            Some(conflict) if !self.is_committed(&sum)? => Err(refusal(&call.action, &conflict)),
            _ => Ok(()),
        }
    }

    fn is_committed(&self, sum: &str) -> Result<bool, Failure> {
        let call = Call::new("HEAD", &self.path, format!("check its attempt to {}", self.action()));
        call.send(|response| match response.status {
            404 => Ok(false),
            _ => Ok(call.accepted(response)?.header(COMMIT_HEADER) == Some(sum)),
        })
    }
}

impl BlobWriter for Upload {
    fn append(&mut self, mut chunk: &[u8]) -> Result<(), Failure> {
        while !chunk.is_empty() {
            // A full block waits for the next byte, since it may be the whole backup.
            if self.rest.len() == self.block_bytes {
                self.put_block()?;
            }
            let (fitting, rest) = chunk.split_at(chunk.len().min(self.block_bytes - self.rest.len()));
            if !self.rest.is_empty() {
                self.rest.reserve_exact(self.block_bytes - self.rest.len());
            }
            self.rest.extend_from_slice(fitting);
            chunk = rest;
        }
        Ok(())
    }

    fn commit(mut self) -> Result<(), Failure> {
        if self.block_ids.is_empty() {
            return self.put_final(&self.path, ("x-ms-blob-type", "BlockBlob"), &self.rest);
        }
        self.put_block()?;
        let blocks: String = self.block_ids.iter().map(|id| format!("<Latest>{id}</Latest>")).collect();
        let list = format!(r#"<?xml version="1.0" encoding="utf-8"?><BlockList>{blocks}</BlockList>"#);
        self.put_final(&format!("{}?comp=blocklist", self.path), ("content-type", "application/xml"), list.as_bytes())
    }
}
