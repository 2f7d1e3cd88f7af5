//! Compares this member's age recipients with those of the newest chain. New recipients begin a new chain.

use std::io;

use kuorum_config::age::Recipient;

use super::BackupRunner;
use crate::decision::upload;
use crate::format::Keys;
use crate::history::listing::newest_chain;

const OTHER_KEYS: &str = "has --backup-recipients whose keys can't decrypt the newest backups";
const UNKNOWN_KEYS: &str = "adds to backups whose recipients an older release did not record: if \
                            --backup-recipients has changed since, the new keys can't decrypt them";

pub(super) struct ChainKeys {
    pub(super) own: Keys,
    /// The keys of the newest full backup.
    of_full: Option<Keys>,
    /// True if this member's keys allow it to continue the newest chain.
    pub(super) fit: bool,
    /// True if the newest backup was encrypted for this member's keys. No member with other keys has written since.
    pub(super) are_newest: bool,
}

impl ChainKeys {
    pub(super) fn new(recipients: &[Recipient]) -> Self {
        Self { own: Keys::of_recipients(recipients), of_full: None, fit: true, are_newest: false }
    }

    /// Returns true if this member encrypts for other keys than the newest chain, or only one of the two is encrypted.
    pub(super) fn differ(&self) -> bool {
        self.of_full.is_some_and(|of_full| !self.own.may_equal(of_full))
    }

    /// Returns true if an increment of this member should replace a tail segment: the segment needs other keys than the
    /// chain, and the increment would not.
    pub(super) fn should_replace(&self, of_segment: Keys) -> bool {
        !self.differ() && !self.own.may_open(of_segment)
    }
}

impl BackupRunner {
    /// Compares this member's keys with those of the newest chain, and publishes any mismatch. Call it when the backups
    /// have changed.
    pub(super) fn compare_keys(&mut self) {
        let chain = newest_chain(&self.listing.backups);
        let objects = chain.iter().filter_map(|backup| self.listing.object(&backup.id));
        let chain_keys: Vec<Keys> = objects.map(Keys::of).collect();
        self.keys.of_full = chain_keys.first().copied();
        self.keys.are_newest = chain_keys.last() == Some(&self.keys.own);
        self.keys.fit = upload::fits_chain(self.keys.own, chain_keys.into_iter());

        let trouble = if !self.keys.fit {
            Some(OTHER_KEYS)
        } else if self.keys.own != Keys::Plain && self.keys.of_full == Some(Keys::Encrypted(None)) {
            Some(UNKNOWN_KEYS)
        } else {
            None
        };
        let lacks_recipients = self.lacks_recipients();
        self.deps.handle.update(|status| {
            status.keys_trouble = trouble;
            status.lacks_recipients = lacks_recipients;
        });
    }

    /// Records this member's recipients once the newest chain matches them. They then no longer count as new.
    pub(super) fn record_matching_recipients(&mut self) -> io::Result<()> {
        if self.keys.fit && self.listing.newest.is_some() {
            self.state.set_recipients(self.keys.own.digest())?;
        }
        Ok(())
    }

    /// Returns true if this member writes plaintext to a target that has encrypted backups.
    pub(super) fn lacks_recipients(&self) -> bool {
        self.keys.own == Keys::Plain && self.listing.objects.iter().any(|object| object.is_encrypted())
    }
}
