//! The last writes that were refused on this member, for the console and `kuorum.v1.Monitor/Refusals`.

use std::collections::VecDeque;
use std::net::SocketAddr;

use bytes::Bytes;
use kuorum_base::clock::unix_ms;
use kuorum_proto::kuorum::v1::{CallerName, RefusedWrite};
use parking_lot::Mutex;

use super::tail::KEY_BYTES_MAX;

const WRITES_MAX: usize = 64;
const FLOOD_WRITES_MIN: usize = 8;
const NAME_CHARS_MAX: usize = 128;
const MESSAGE_BYTES_MAX: usize = 1_024;

// A lock, since every I/O worker adds to it. It is taken only after a refusal.
#[derive(Default)]
pub struct RefusalLog(Mutex<VecDeque<RefusedWrite>>);

impl RefusalLog {
    /// Adds a write with the current time. A repetition takes the place of its predecessor.
    pub fn add(&self, mut write: RefusedWrite) {
        // A copy, since the key may be a slice of a large request.
        write.key = Bytes::copy_from_slice(&write.key[..write.key.len().min(KEY_BYTES_MAX)]);
        write.message = write.message[..write.message.floor_char_boundary(MESSAGE_BYTES_MAX)].to_owned();
        let is_same = |old: &RefusedWrite| {
            (&old.key, &old.caller, &old.message) == (&write.key, &write.caller, &write.message)
                && (&old.plugin, old.revision, &old.operation) == (&write.plugin, write.revision, &write.operation)
        };
        let mut writes = self.0.lock();
        let repeated = writes.iter().position(is_same).and_then(|at| writes.remove(at));
        (write.count, write.at_ms) = (repeated.map_or(0, |old| old.count) + 1, unix_ms());
        if writes.len() == WRITES_MAX {
            // A flood of one plugin and caller replaces its own entries, and does not push out all others.
            let is_own = |old: &RefusedWrite| (&old.plugin, &old.caller) == (&write.plugin, &write.caller);
            let is_flood = writes.iter().filter(|old| is_own(old)).count() >= FLOOD_WRITES_MIN;
            let oldest = writes.iter().rposition(|old| !is_flood || is_own(old));
            writes.remove(oldest.unwrap_or_default());
        }
        writes.push_front(write);
    }

    /// Returns the writes, the newest first.
    pub fn list(&self) -> Vec<RefusedWrite> {
        self.0.lock().iter().cloned().collect()
    }
}

pub fn caller_name(user: Option<&str>, certificate: Option<&str>, peer: SocketAddr) -> CallerName {
    let short = |name: Option<&str>| name.unwrap_or_default().chars().take(NAME_CHARS_MAX).collect();
    CallerName { user: short(user), certificate: short(certificate), address: peer.ip().to_canonical().to_string() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_is_bounded_and_leaves_other_callers_in_the_log() {
        let log = RefusalLog::default();
        let add = |user: &str, key: String| {
            let caller = Some(caller_name(Some(user), None, ([127, 0, 0, 1], 1).into()));
            log.add(RefusedWrite { caller, key: key.into(), message: "é".repeat(5_000), ..RefusedWrite::default() });
        };
        (0..3).for_each(|_| add("ann", "a".repeat(5_000)));
        (0..1_000).for_each(|number| add("bob", number.to_string()));
        let writes = log.list();
        let last = writes.last().unwrap();
        assert_eq!((writes.len(), &writes[0].key[..]), (WRITES_MAX, &b"999"[..]));
        assert_eq!((last.count, last.key.len(), last.message.len()), (3, KEY_BYTES_MAX, MESSAGE_BYTES_MAX));
    }
}
