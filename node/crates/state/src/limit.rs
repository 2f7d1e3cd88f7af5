//! The limits for which a request is refused.
//!
//! Clients know most of these refusals by one text of etcd's, `too many requests`. The names tell the operator which
//! limit it was. They are stable, because the metrics and the manual use them.

/// Defines the enum from one table, so that no limit can miss its name or its meaning.
macro_rules! limits {
    ($($variant:ident = $name:literal, $meaning:literal;)*) => {
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum Limit {
            $($variant,)*
        }

        impl Limit {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$variant => $name,)*
                }
            }

            /// Says what has happened when the limit refuses a request.
            pub fn meaning(self) -> &'static str {
                match self {
                    $(Self::$variant => $meaning,)*
                }
            }
        }
    };
}

limits! {
    RequestSize = "request-size", "the request is larger than --max-request-bytes allows";
    KeySize = "key-size", "a key is longer than 30 KiB";
    TxnOperations = "txn-operations", "the transaction has more operations than --max-txn-ops or the plugins allow";
    ResponseSize = "response-size", "the response is too large for one message, or for --max-client-buffer-bytes";
    ResponseBuffer = "response-buffer", "unread responses fill --max-client-buffer-bytes";
    RequestBudget = "request-budget", "too many large requests wait for memory, or one has waited for a minute";
    StalledSender = "stalled-sender", "the client has stopped sending in the middle of the request";
    Calls = "calls", "the open calls are at the limit that --max-client-buffer-bytes implies";
    Proposals = "proposals", "more writes and reads wait for Raft than the cluster can commit and apply in time";
    WatchStreams = "watch-streams", "watch streams are opened faster than the member can register them";
    Transfers = "transfers", "all slots for snapshots or plugin uploads are taken";
    ThreadPool = "thread-pool", "the queue for long reads, password checks or slow plugins is full";
    Contention = "contention", "the key of a lock or an election changes on every attempt to take or release it";
    OtherMembers = "other-members", "too many calls wait for other members, or one of those has refused the call";
    Jobs = "jobs", "too many compactions, backups, plugin trials, recordings or queries of `top` are under way";
}
