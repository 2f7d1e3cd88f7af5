//! Fuzzes the large values of a Raft snapshot.

use super::{Encoded, MovedAddresses, Pointer, unpack};

/// A value that is stored as it is, and a compressed one after a gap.
pub fn payload() -> Vec<u8> {
    let mut packed = Vec::new();
    for (address, value) in [(7, Vec::from_iter(0..40)), (900, b"compresses ".repeat(20))] {
        let Encoded { stored, value_bytes, crc } = Encoded::of(&value);
        let stored_bytes = u32::try_from(stored.len()).expect("it is short");
        packed.extend_from_slice(&Pointer { address, stored_bytes, value_bytes, crc }.encode());
        packed.extend_from_slice(&stored);
    }
    packed
}

/// Accepted values pack to the same bytes, and each pointer is moved to its own value.
pub fn check(packed: &[u8]) -> bool {
    let Ok(values) = unpack(packed, 0) else { return false };
    let (mut again, mut moved, mut address) = (Vec::new(), MovedAddresses::default(), 0);
    for (sent, value) in values {
        again.extend_from_slice(&sent.encode());
        again.extend_from_slice(&value.stored);
        let own = Pointer { address, ..sent };
        moved.add(sent, own);
        assert_eq!(moved.get(sent), Some(own));
        address += u64::from(sent.stored_bytes);
    }
    assert!(again == packed, "values changed on their way");
    true
}
