//! Raises the quota if data from etcd takes more space here, so that it keeps the headroom that it had.
//!
//! ```text
//! member/from-etcd    the size of etcd's database. A takeover or a restore writes it, and the first start that serves
//! removes it.
//! ```
//!
//! The store has each key twice until its change is compacted, so long keys with small values take up to twice the
//! space. The raised quota is the replicated one of `kuorum quota set`. It is set only in a cluster that has never had
//! one.

use std::time::Duration;

use kuorum_api::service::Node;
use kuorum_base::warn;
use kuorum_lifecycle::dir::{Marker, MemberDir};
use kuorum_proto::kuorum::v1::{QuotaSize, quota_command};
use kuorum_state::admission::Admitter;
use kuorum_state::policy::quota;
use kuorum_state::refusal::Refusal;

/// Members differ in size by up to one part in this many, and the conversion of large values adds less.
const MARGIN_DIVISOR: u64 = 16;
/// The quota stays if the data loses less of its headroom than one part in this many.
const HEADROOM_DIVISOR: u64 = 10;
/// The size of a smaller store is mostly overhead, and says nothing about its data.
const STORE_BYTES_MIN: u64 = 1 << 20;

/// The quota that a member's first start has yet to set.
pub(super) struct InheritedQuota {
    dir: MemberDir,
    sizes: Sizes,
    /// `None` if the quota can stay.
    raised_bytes: Option<u64>,
}

/// The size of the same data in etcd and here, each as a whole and without free space and garbage.
#[derive(Clone, Copy)]
struct Sizes {
    etcd: u64,
    etcd_in_use: u64,
    store: u64,
    store_in_use: u64,
}

impl InheritedQuota {
    /// Looks for the marker. A raised quota holds on this member at once, since entries in the WAL may write before it
    /// is set.
    pub(super) fn find(dir: MemberDir, node: &Node) -> Option<Self> {
        let text = dir.read(Marker::FromEtcd).ok()??;
        let (store, flag_bytes) = (node.store.get(), node.settings.limits.quota_bytes);
        let (own, estimate) = (store.sizes(), kuorum_snapshot::etcd_bytes(&store));
        let etcd = text.parse().unwrap_or(estimate);
        let sizes =
            Sizes { etcd, etcd_in_use: estimate.min(etcd), store: own.allocated_bytes, store_in_use: own.in_use_bytes };
        let raised_bytes = flag_bytes.filter(|_| quota::was_never_set(&store)).and_then(|bytes| sizes.raise(bytes));
        if let Some(bytes) = raised_bytes {
            node.plugins.quota().anticipate(bytes);
        }
        Some(Self { dir, sizes, raised_bytes })
    }

    /// Sets the quota, unless another member or an operator has. Call it once this member has caught up.
    pub(super) fn set(&self, node: &Node, timeout: Duration) -> Result<(), Refusal> {
        if let Some(bytes) = self.raised_bytes.filter(|_| quota::was_never_set(&node.store.get())) {
            let resize = quota_command::Change::Resize(QuotaSize { bytes: Some(bytes) });
            node.consensus.propose_and_wait(Admitter::quota(resize), timeout)?;
            warn!(
                "raised the quota, because the data takes more space than in etcd; check that the disks are large \
                 enough. `kuorum quota reset` goes back to --quota-backend-bytes",
                "quota-bytes" = bytes,
                "quota-backend-bytes" = node.settings.limits.quota_bytes.unwrap_or(0),
                "store-bytes" = self.sizes.store,
                "etcd-bytes" = self.sizes.etcd
            );
        }
        if let Err(error) = self.dir.remove(Marker::FromEtcd) {
            warn!("a file can't be removed; the next start tries again", error = error.to_string());
        }
        Ok(())
    }
}

impl Sizes {
    /// The quota that leaves the headroom which this one left in etcd. `None` if this one nearly does.
    fn raise(self, quota_bytes: u64) -> Option<u64> {
        let scaled = |bytes: u64| {
            let by = |here: u64, there: u64| u128::from(bytes) * u128::from(here) / u128::from(there.max(1));
            let scaled = by(self.store, self.etcd).max(by(self.store_in_use, self.etcd_in_use));
            u64::try_from(scaled + scaled / u128::from(MARGIN_DIVISOR)).ok()
        };
        let lost_bytes = scaled(self.etcd)?.saturating_sub(self.etcd);
        let is_costly = lost_bytes > quota_bytes.saturating_sub(self.etcd) / HEADROOM_DIVISOR;
        quota::inherited_size(scaled(quota_bytes).filter(|_| is_costly && self.store >= STORE_BYTES_MIN)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_quota_grows_in_proportion_where_headroom_is_lost() {
        let raised_mib = |mib: [u64; 4]| {
            let [etcd, etcd_in_use, store, store_in_use] = mib.map(|mib| mib << 20);
            Sizes { etcd, etcd_in_use, store, store_in_use }.raise(1_600 << 20).map(|bytes| bytes >> 20)
        };
        assert_eq!(raised_mib([1_200, 1_200, 1_500, 1_500]), Some(2_125));
        assert_eq!(raised_mib([1_200, 600, 750, 750]), Some(2_125), "etcd would have filled its free pages");
        assert_eq!(raised_mib([1_200, 1_200, 1_100, 1_100]), None);
        assert_eq!(raised_mib([40, 40, 80, 80]), None);
    }
}
