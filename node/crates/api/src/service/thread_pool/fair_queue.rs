//! A bounded queue with two levels of round-robin: clients take turns, and so do the connections of each client.
//!
//! A client's next item waits for at most one item of each other client, however many connections they have. There is
//! no limit per client, so a lone client may fill the queue. A full queue evicts from the client with the most items.
//!
//! The queue knows a client or a connection only while it has items. So the bound on items also bounds the bookkeeping.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::hash::Hash;
use std::net::SocketAddr;

use super::owner::{ClientId, JobOwner};

/// An item whose owner may stop waiting for it.
pub(super) trait Cancelable {
    fn is_canceled(&self) -> bool;
}

pub(super) struct FairQueue<T> {
    clients: Rotation<ClientId, Rotation<SocketAddr, VecDeque<T>>>,
    len: usize,
    len_max: usize,
}

impl<T: Cancelable> FairQueue<T> {
    pub(super) fn new(len_max: usize) -> Self {
        Self { clients: Rotation::default(), len: 0, len_max }
    }

    /// Queues an item. If the queue overflows, evicts one and returns it.
    pub(super) fn push(&mut self, owner: JobOwner, item: T) -> Option<T> {
        let mut client = self.clients.take_or_new(owner.client);
        let mut connection = client.items.take_or_new(owner.connection);
        connection.items.push_back(item);
        connection.len += 1;
        client.len += 1;
        self.len += 1;
        client.items.put_back(connection);
        self.clients.put_back(client);
        if self.len > self.len_max { self.evict() } else { None }
    }

    /// Takes the next item. A canceled one costs no turn: a client that has timed out must not wait a round for each of
    /// its earlier attempts. It is still returned, so that the caller can drop it outside of a lock.
    pub(super) fn pop(&mut self) -> Option<T> {
        let mut client = self.clients.take_next()?;
        let mut connection = client.items.take_next().expect("a queued client has a connection");
        let item = connection.items.pop_front().expect("a queued connection has an item");
        if !item.is_canceled() {
            connection.turn = client.items.new_turn();
            client.turn = self.clients.new_turn();
        }
        self.put_back_shorter(client, connection);
        Some(item)
    }

    /// Takes the newest item of the longest connection of the longest client.
    fn evict(&mut self) -> Option<T> {
        let mut client = self.clients.take_longest()?;
        let mut connection = client.items.take_longest().expect("a queued client has a connection");
        let item = connection.items.pop_back();
        self.put_back_shorter(client, connection);
        item
    }

    /// Puts back the two lanes from which one item was taken.
    fn put_back_shorter(&mut self, mut client: ClientLane<T>, mut connection: ConnectionLane<T>) {
        connection.len -= 1;
        client.len -= 1;
        self.len -= 1;
        client.items.put_back(connection);
        self.clients.put_back(client);
    }
}

type ClientLane<T> = Lane<ClientId, Rotation<SocketAddr, VecDeque<T>>>;
type ConnectionLane<T> = Lane<SocketAddr, VecDeque<T>>;

/// The queued items of one client, or of one connection.
struct Lane<K, Q> {
    key: K,
    turn: Turn,
    len: usize,
    items: Q,
}

/// A place in a rotation. The lowest is served next.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Turn(u64);

/// Orders lanes for eviction. On a tie the last in line loses, so a newcomer never takes the only item of another.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct EvictionRank {
    len: usize,
    turn: Turn,
}

/// Lanes that take turns. A lane is taken out to be changed, and then put back.
struct Rotation<K, Q> {
    lanes: HashMap<K, Lane<K, Q>>,
    by_turn: BTreeMap<Turn, K>,
    by_len: BTreeSet<EvictionRank>,
    last_turn: Turn,
}

impl<K, Q> Default for Rotation<K, Q> {
    fn default() -> Self {
        Self { lanes: HashMap::new(), by_turn: BTreeMap::new(), by_len: BTreeSet::new(), last_turn: Turn::default() }
    }
}

impl<K: Clone + Eq + Hash, Q: Default> Rotation<K, Q> {
    /// A turn behind all others.
    fn new_turn(&mut self) -> Turn {
        self.last_turn.0 += 1;
        self.last_turn
    }

    fn take_or_new(&mut self, key: K) -> Lane<K, Q> {
        self.take(&key).unwrap_or_else(|| Lane { key, turn: self.new_turn(), len: 0, items: Q::default() })
    }

    fn take_next(&mut self) -> Option<Lane<K, Q>> {
        let key = self.by_turn.values().next()?.clone();
        self.take(&key)
    }

    fn take_longest(&mut self) -> Option<Lane<K, Q>> {
        let key = self.by_turn[&self.by_len.last()?.turn].clone();
        self.take(&key)
    }

    fn take(&mut self, key: &K) -> Option<Lane<K, Q>> {
        let lane = self.lanes.remove(key)?;
        self.by_turn.remove(&lane.turn);
        self.by_len.remove(&EvictionRank { len: lane.len, turn: lane.turn });
        Some(lane)
    }

    /// Puts a lane at the place of its turn. An empty lane is dropped.
    fn put_back(&mut self, lane: Lane<K, Q>) {
        if lane.len > 0 {
            self.by_turn.insert(lane.turn, lane.key.clone());
            self.by_len.insert(EvictionRank { len: lane.len, turn: lane.turn });
            self.lanes.insert(lane.key.clone(), lane);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GREEDY: u8 = 1;
    const MODEST: u8 = 2;

    #[derive(Clone, Copy, PartialEq, Debug)]
    struct Item {
        client: u8,
        connection: u16,
        is_canceled: bool,
    }

    impl Cancelable for Item {
        fn is_canceled(&self) -> bool {
            self.is_canceled
        }
    }

    impl Cancelable for &str {
        fn is_canceled(&self) -> bool {
            false
        }
    }

    fn item(client: u8, connection: u16) -> Item {
        Item { client, connection, is_canceled: false }
    }

    fn push(queue: &mut FairQueue<Item>, item: Item) -> Option<Item> {
        queue.push(JobOwner::loopback(item.client, item.connection), item)
    }

    /// Pops all items, and checks that no bookkeeping remains.
    fn drain<T: Cancelable>(queue: &mut FairQueue<T>) -> Vec<T> {
        let items = std::iter::from_fn(|| queue.pop()).collect();
        let Rotation { lanes, by_turn, by_len, .. } = &queue.clients;
        assert_eq!([queue.len, lanes.len(), by_turn.len(), by_len.len()], [0; 4]);
        items
    }

    #[test]
    fn clients_take_turns_and_then_their_connections() {
        let mut queue = FairQueue::new(100);
        // Each name is a client, a connection and a number.
        for name in ["Ax1", "Ax2", "Ax3", "Ay1", "Bx1", "Az1", "Cx1", "Bx2", "Ay2"] {
            let owner = JobOwner::loopback(name.as_bytes()[0], name.as_bytes()[1].into());
            assert_eq!(queue.push(owner, name), None);
        }
        assert_eq!(drain(&mut queue), ["Ax1", "Bx1", "Cx1", "Ay1", "Bx2", "Az1", "Ax2", "Ay2", "Ax3"]);
    }

    #[test]
    fn a_hundred_connections_get_as_many_turns_as_one() {
        let mut queue = FairQueue::new(1_000);
        for item in (0..100).map(|connection| item(GREEDY, connection)).chain([item(MODEST, 0)]) {
            assert_eq!(push(&mut queue, item), None);
        }
        // Each connection sends its next request when it has been served.
        let mut turns = BTreeMap::<u8, BTreeMap<u16, usize>>::new();
        for _ in 0..1_000 {
            let served = queue.pop().unwrap();
            *turns.entry(served.client).or_default().entry(served.connection).or_default() += 1;
            assert_eq!(push(&mut queue, served), None);
        }
        assert_eq!(turns[&MODEST], BTreeMap::from([(0, 500)]));
        assert_eq!(turns[&GREEDY], (0..100).map(|connection| (connection, 5)).collect());
    }

    #[test]
    fn a_lone_client_may_fill_the_queue_but_locks_nobody_out() {
        let mut queue = FairQueue::new(1_000);
        assert!((0..1_000).all(|connection| push(&mut queue, item(GREEDY, connection)).is_none()));
        assert_eq!(push(&mut queue, item(GREEDY, 1_000)), Some(item(GREEDY, 1_000)));
        // One connection of the other client may have more items than any of these, up to half of the queue.
        for connection in (500..1_000).rev() {
            assert_eq!(push(&mut queue, item(MODEST, 0)), Some(item(GREEDY, connection)));
        }
        assert_eq!(push(&mut queue, item(MODEST, 0)), Some(item(MODEST, 0)));
        assert_eq!(drain(&mut queue).len(), 1_000);
    }

    #[test]
    fn a_connection_does_not_lock_out_the_others_of_its_client() {
        let mut queue = FairQueue::new(10);
        assert!((0..10).all(|_| push(&mut queue, item(GREEDY, 0)).is_none()));
        assert_eq!(push(&mut queue, item(GREEDY, 1)), Some(item(GREEDY, 0)));
        assert_eq!(drain(&mut queue)[1], item(GREEDY, 1));
    }

    #[test]
    fn on_a_tie_the_newcomer_is_refused() {
        let mut queue = FairQueue::new(10);
        let items: Vec<Item> = (10..20).map(|client| item(client, 0)).collect();
        assert!(items.iter().all(|item| push(&mut queue, *item).is_none()));
        assert_eq!(push(&mut queue, item(MODEST, 0)), Some(item(MODEST, 0)));
        assert_eq!(drain(&mut queue), items);
    }

    #[test]
    fn canceled_items_cost_no_turn() {
        let mut queue = FairQueue::new(100);
        let canceled = (0..10).map(|connection| Item { is_canceled: true, ..item(MODEST, connection) });
        for item in [item(GREEDY, 0); 10].into_iter().chain(canceled).chain([item(MODEST, 10)]) {
            assert_eq!(push(&mut queue, item), None);
        }
        let served: Vec<Item> = drain(&mut queue).into_iter().filter(|item| !item.is_canceled).collect();
        assert_eq!(served[..3], [item(GREEDY, 0), item(MODEST, 10), item(GREEDY, 0)]);
    }
}
