//! Ports for the servers of a test. They stay free while a server is down.
//!
//! An ephemeral port is not safe. While a member is down, the OS may give the member's port to any outgoing
//! connection, even the one that checks whether the member is back. So the ports come
//! from below the ephemeral range, in blocks. A process holds a block by a UDP socket on the block's first number, which no
//! server under test needs.

use std::net::{TcpListener, UdpSocket};
use std::sync::Mutex;

/// The lowest port. Well-known services use the ports below it.
const LOWEST: u16 = 10_240;
/// The usual start of the ephemeral port range.
const SYSTEM: u16 = 32_768;
/// The file with the bounds of the ephemeral port range.
const SYSTEM_RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
/// The number of ports in a block. A few clusters need as many.
const BLOCK: u16 = 64;

/// A block of this process. Its first ports are in use.
struct Block {
    /// Keeps other processes from taking the block.
    _claim: UdpSocket,
    next: u16,
    end: u16,
}

/// All blocks of this process. New ports come from the last one.
static BLOCKS: Mutex<Vec<Block>> = Mutex::new(Vec::new());

/// Returns two ports that nobody listens on. Nobody else gets them while this process lives.
///
/// # Panics
/// Panics when other processes hold all blocks.
pub fn free_ports() -> (u16, u16) {
    let mut blocks = BLOCKS.lock().expect("nobody panics while holding the ports");
    (free_port(&mut blocks), free_port(&mut blocks))
}

fn free_port(blocks: &mut Vec<Block>) -> u16 {
    loop {
        if let Some(block) = blocks.last_mut() {
            while block.next < block.end {
                let port = block.next;
                block.next += 1;
                if TcpListener::bind(("127.0.0.1", port)).is_ok() {
                    return port;
                }
            }
        }
        let first = u16::try_from(std::process::id() % u32::from(u16::MAX)).expect("it is below");
        let end = system_begin();
        let block = claim(end, first);
        blocks.push(
            block.unwrap_or_else(|| panic!("too many tests run side by side: no port is left from {LOWEST} to {end}")),
        );
    }
}

/// The start of the ephemeral port range. Returns the usual start if too few ports lie below it.
fn system_begin() -> u16 {
    let range = std::fs::read_to_string(SYSTEM_RANGE).unwrap_or_default();
    let begin = range.split_whitespace().next().and_then(|number| number.parse().ok());
    begin.filter(|begin| *begin >= LOWEST + 16 * BLOCK).unwrap_or(SYSTEM)
}

/// Takes the first free block below `end`. `first` decides where the search begins.
fn claim(end: u16, first: u16) -> Option<Block> {
    let count = (end - LOWEST) / BLOCK;
    (0..count).find_map(|number| {
        let begin = LOWEST + (first % count + number) % count * BLOCK;
        let claim = UdpSocket::bind(("127.0.0.1", begin)).ok()?;
        Some(Block { _claim: claim, next: begin, end: begin + BLOCK })
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ports_are_given_once_and_the_system_gives_none_of_them() {
        let ports: Vec<u16> = (0..BLOCK).flat_map(|_| <[u16; 2]>::from(free_ports())).collect();
        assert_eq!(ports.iter().collect::<BTreeSet<_>>().len(), ports.len());
        assert!(ports.iter().all(|port| (LOWEST..system_begin()).contains(port)), "{ports:?}");
    }

    #[test]
    fn a_block_is_held_by_one() {
        let end = LOWEST + 2 * BLOCK;
        // Other processes may hold one of the two blocks, or both.
        let held: Vec<Block> = std::iter::from_fn(|| claim(end, 0)).collect();
        let begins: BTreeSet<u16> = held.iter().map(|block| block.next).collect();
        assert_eq!(begins.len(), held.len());
        assert!(held.len() <= 2 && claim(end, 1).is_none());
        drop(held);
    }
}
