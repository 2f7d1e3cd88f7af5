//! Compares this member's recipients with those of the newest chain. New ones begin a new chain.

use std::io;

use kuorum_config::age::Recipient;

use super::BackupRunner;
use crate::decision::upload;
use crate::encrypted::Keys;
use crate::restore::newest_chain;

const OTHER_KEYS: &str = "has recipients whose keys do not open the newest chain of backups";
const UNKNOWN_KEYS: &str = "continues a chain of backups whose recipients an older build did not record: if \
                            --backup-recipients has changed since, the new keys do not open it";

pub(super) struct ChainKeys {
    pub(super) own: Keys,
    /// Those of the newest full backup.
    of_full: Option<Keys>,
    /// Whether this member may continue the newest chain.
    pub(super) fit: bool,
}

impl ChainKeys {
    pub(super) fn new(recipients: &[Recipient]) -> Self {
        Self { own: Keys::of_recipients(recipients), of_full: None, fit: true }
    }

    /// Whether this member's pieces would need other keys than the chain, or none.
    pub(super) fn differ(&self) -> bool {
        self.of_full.is_some_and(|of_full| !self.own.may_equal(of_full))
    }

    /// Whether a piece needs other keys than the chain, and an increment of this member would not.
    pub(super) fn should_replace(&self, of_segment: Keys) -> bool {
        !self.differ() && !self.own.may_open(of_segment)
    }
}

impl BackupRunner {
    /// Call it when the backups have changed.
    pub(super) fn compare_keys(&mut self) {
        let backups = &self.listing.backups;
        let chain = newest_chain(backups);
        let keys = || chain.iter().filter_map(|backup| self.listing.object(&backup.id)).map(Keys::of);
        self.keys.of_full = keys().next();
        self.keys.fit = upload::fits_chain(self.keys.own, keys());
        let is_unknown = self.keys.own != Keys::Plain && self.keys.of_full == Some(Keys::Encrypted(None));
        let trouble = (!self.keys.fit).then_some(OTHER_KEYS).or(is_unknown.then_some(UNKNOWN_KEYS));
        let lacks_recipients = self.lacks_recipients();
        self.deps.handle.update(|status| (status.keys_trouble, status.lacks_recipients) = (trouble, lacks_recipients));
    }

    /// Records that this member's recipients are no longer new.
    pub(super) fn note_fitting_chain(&mut self) -> io::Result<()> {
        let has_own_chain = self.keys.fit && self.listing.newest.is_some();
        if has_own_chain { self.state.set_recipients(self.keys.own.digest()) } else { Ok(()) }
    }

    pub(super) fn lacks_recipients(&self) -> bool {
        self.keys.own == Keys::Plain && self.listing.objects.iter().any(|object| object.is_encrypted())
    }
}
