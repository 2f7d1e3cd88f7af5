//! A relay in front of a member's peer port, which puts that member in another site.
//!
//! A member writes Raft messages only on connections that it has dialled. So the relay delays only what goes to its
//! member, by the whole round trip. A test can also slow the link down, or cut it.

use std::io::{Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::thread;
use std::time::Duration;

use crate::clock::Deadline;
use crate::member::Member;

const PIECE_BYTES: usize = 64 << 10;
/// The pieces under way on one connection. The sender waits if there are more.
const PIECES_MAX: usize = 4_096;

#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Link {
    Up,
    /// 64 KiB a second on each connection.
    Slow,
    /// Nobody can connect to the member. It can still call out.
    Cut,
}

pub struct Relay {
    port: u16,
    link: Arc<Mutex<Link>>,
    is_stopped: Arc<AtomicBool>,
}

impl Relay {
    /// Has the member advertise the relay. It must not be started yet.
    pub fn before(member: &mut Member, round_trip: Duration) -> Relay {
        let listener = TcpListener::bind(("127.0.0.1", 0)).expect("loopback has a free port");
        let port = listener.local_addr().expect("a bound listener has an address").port();
        member.advertised_peer_port = Some(port);
        let (target, is_stopped) = (member.peer_port, Arc::new(AtomicBool::new(false)));
        let stop = Arc::clone(&is_stopped);
        let link = Arc::new(Mutex::new(Link::Up));
        let shared = Arc::clone(&link);
        thread::spawn(move || {
            for caller in listener.incoming().take_while(|_| !stop.load(Ordering::Relaxed)).flatten() {
                // The caller deals with a connection that ends.
                connect(caller, target, round_trip, &shared).ok();
            }
        });
        Relay { port, link, is_stopped }
    }

    pub fn set(&self, link: Link) {
        *self.link.lock().expect("no holder panics") = link;
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.is_stopped.store(true, Ordering::Relaxed);
        // Wakes the thread that accepts.
        TcpStream::connect(("127.0.0.1", self.port)).ok();
    }
}

fn connect(caller: TcpStream, port: u16, delay: Duration, link: &Arc<Mutex<Link>>) -> std::io::Result<()> {
    let callee = TcpStream::connect(("127.0.0.1", port))?;
    for socket in [&caller, &callee] {
        socket.set_nodelay(true)?;
    }
    pump(caller.try_clone()?, callee.try_clone()?, delay, Arc::clone(link));
    pump(callee, caller, Duration::ZERO, Arc::clone(link));
    Ok(())
}

/// Passes each piece on after the delay, until either side ends.
fn pump(mut from: TcpStream, mut to: TcpStream, delay: Duration, link: Arc<Mutex<Link>>) {
    let (sender, pieces) = mpsc::sync_channel(PIECES_MAX);
    thread::spawn(move || {
        let mut piece = vec![0; PIECE_BYTES];
        while let Ok(count @ 1..) = from.read(&mut piece) {
            let link = *link.lock().expect("no holder panics");
            if link == Link::Cut || sender.send((Deadline::after(delay), piece[..count].to_vec())).is_err() {
                break;
            }
            if link == Link::Slow {
                thread::sleep(Duration::from_millis((count * 1_000 / PIECE_BYTES) as u64));
            }
        }
    });
    thread::spawn(move || {
        for (due, piece) in pieces {
            thread::sleep(due.left());
            if to.write_all(&piece).is_err() {
                break;
            }
        }
        to.shutdown(Shutdown::Both).ok();
    });
}
