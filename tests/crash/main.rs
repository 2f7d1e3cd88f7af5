//! Crashes. Acknowledged writes must survive, damage must be noticed, and a hanging restart must be reported as such.
//!
//! `backup` has those that a member takes by itself, and `restore_points` what they must never lose.
//! `kill` kills members under load. `damage` has torn and corrupt logs. `restart` compares a member before and after,
//! and `snapshot` comes back from a backup. `quota` fills a store and makes room again. `ring` moves a random history
//! between etcd and Kuorum. `interrupted` kills the work that moves data.

#![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

mod backup;
mod damage;
mod interrupted;
mod kill;
mod quota;
mod restart;
mod restore_points;
mod ring;
mod snapshot;

/// Runs a test on a runtime of one thread.
fn block_on<T>(test: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime can be built").block_on(test)
}
