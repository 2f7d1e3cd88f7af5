//! A fake of the cluster's last verified backup.

use std::cell::Cell;

use crate::host::backup_status::VerifiedBackup;

thread_local! {
    static LAST: Cell<Option<VerifiedBackup>> = const { Cell::new(None) };
}

/// Sets the backup. By default there is none.
pub fn set(backup: Option<VerifiedBackup>) {
    LAST.set(backup);
}

pub(crate) fn last_verified() -> Option<VerifiedBackup> {
    LAST.get()
}
