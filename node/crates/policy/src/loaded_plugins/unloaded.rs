//! Revisions that a dry run wants prepared. They are in no registry, and only their preflight check calls them.

use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender};
use kuorum_plugin_host::PreparedPlugin;
use kuorum_proto::kuorum::v1::PluginRevision;
use kuorum_state::limit::Limit;
use kuorum_state::refusal::Refusal;
use tokio::sync::oneshot;

/// The most revisions in the queue. Each holds a component in memory.
const QUEUED_MAX: usize = 4;

/// The queue of the prepare thread.
pub struct UnloadedRevisions {
    queue: Sender<UnloadedRevision>,
    pub(crate) queued: Receiver<UnloadedRevision>,
}

pub(crate) struct UnloadedRevision {
    pub(crate) name: String,
    pub(crate) revision: PluginRevision,
    pub(crate) component: Bytes,
    pub(crate) done: oneshot::Sender<Result<PreparedPlugin, String>>,
}

impl Default for UnloadedRevisions {
    fn default() -> Self {
        let (queue, queued) = crossbeam_channel::bounded(QUEUED_MAX);
        Self { queue, queued }
    }
}

impl UnloadedRevisions {
    pub async fn prepare(
        &self,
        name: String,
        revision: PluginRevision,
        component: Bytes,
    ) -> Result<PreparedPlugin, Refusal> {
        let (done, prepared) = oneshot::channel();
        self.queue
            .try_send(UnloadedRevision { name, revision, component, done })
            .map_err(|_| Refusal::TooManyRequests(Limit::Jobs))?;
        prepared.await.map_err(|_| Refusal::Stopped)?.map_err(Refusal::InvalidPlugin)
    }
}
