//! The branch that a backup belongs to. A branch has one Raft log, like a timeline in PostgreSQL.
//!
//! The cluster id does not identify it. Two restores of one revision with the same flags have the same id, and so do a
//! copied data directory and a member started with `--force-new-cluster`. So each backup names its origin. The format
//! is the only free text that targets store with a backup, so the origin is appended to it:
//!
//! ```text
//! etcd-snapshot+h5f0c91d2a4e7b863+t9a41c07e+m1d0b77f3+m80e2c5a9+k6e01b2d4.age
//! ```
//!
//! `k` is the digest of the [recipients](crate::format::Keys). A full backup also names its [`Bootstrap`], such as
//! `+f3c1e90ab+e1a2b3c4d5e6`, its [`Parent`] as `+p`, and its [members](super::names) as `+n`. Older builds ignore
//! those. Increments leave them out, since some targets put the format and the base into a file name.
//!
//! A backup without an origin belongs to the branch of its chain. A chain without one belongs to that of its
//! neighbours, if the entries and revisions rise from one to the next.

use std::collections::BTreeMap;
use std::fmt;

use kuorum_snapshot::parent::Parent;
use kuorum_state::policy::backup::ExistingBackup;

use crate::format::values;
use crate::target::ObjectMeta;

/// The most members that an origin names, by what else it has. Some targets put the format and the base into a
/// file name. With these bounds that stays within 255 bytes, up to a revision of twelve digits.
const FULL_MEMBERS_MAX: usize = 7;
const WITH_PARENT_MEMBERS_MAX: usize = 3;
const INCREMENT_MEMBERS_MAX: usize = 4;

#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BackupOrigin {
    /// The branch's id: a random number that all members of the cluster converge on.
    pub(crate) branch: u64,
    /// The checksum of the last change in the backup, see [`crate::spool::SpoolEnd::tail`].
    pub(crate) tail: Option<u32>,
    /// The lower 32 bits of the random ids of the members' data directories.
    pub(crate) members: Vec<u32>,
    pub(crate) bootstrap: Option<Bootstrap>,
    pub(crate) parent: Option<Parent>,
}

/// The beginning of the [history](super) that a branch belongs to. Each full backup repeats it, so it
/// outlasts retention.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Bootstrap {
    /// The lower 32 bits of a member id that follows from the cluster's flags.
    pub(crate) initial_member: u32,
    pub(crate) beginning: Beginning,
    /// The Unix time of the history's first backup, in milliseconds.
    pub(crate) began_ms: u64,
}

/// The way in which a cluster came to be. If its backups disagree, the last variant counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Beginning {
    /// With data that an operator has chosen.
    Restored,
    /// Without a restore.
    Bootstrapped,
    /// An operator has said that it replaces the earlier histories.
    Accepted,
}

impl Beginning {
    fn prefix(self) -> char {
        match self {
            Self::Restored => 'r',
            Self::Bootstrapped => 'e',
            Self::Accepted => 'a',
        }
    }
}

impl BackupOrigin {
    pub(crate) fn of(meta: &ObjectMeta) -> Option<Self> {
        let values = |prefix: char| values(&meta.format, prefix);
        let numbers = |prefix: char| values(prefix).filter_map(|value| u32::from_str_radix(value, 16).ok());
        let branch = u64::from_str_radix(values('h').next()?, 16).ok()?;
        let bootstrap =
            [Beginning::Restored, Beginning::Bootstrapped, Beginning::Accepted].into_iter().find_map(|beginning| {
                let began_ms = u64::from_str_radix(values(beginning.prefix()).next()?, 16).ok()?;
                Some(Bootstrap { initial_member: numbers('f').next()?, beginning, began_ms })
            });
        let parent = values('p').next().and_then(Parent::parse);
        Some(Self { branch, tail: numbers('t').next(), members: numbers('m').collect(), bootstrap, parent })
    }

    /// The members that fit into a format. The checksum chooses among more, so that a few backups name them all.
    fn named_members(&self) -> impl Iterator<Item = &u32> {
        let count = self.members.len();
        let max = match (self.parent, self.bootstrap) {
            (Some(_), _) => WITH_PARENT_MEMBERS_MAX,
            (None, Some(_)) => FULL_MEMBERS_MAX,
            (None, None) => INCREMENT_MEMBERS_MAX,
        };
        let first = if count > max { self.tail.unwrap_or(0) as usize % count } else { 0 };
        self.members.iter().cycle().skip(first).take(count.min(max))
    }
}

/// The short form of a random id or a hash, for the origin of a backup.
#[expect(clippy::cast_possible_truncation, reason = "half of a random number is enough")]
pub(crate) fn lower_half(number: u64) -> u32 {
    number as u32
}

impl fmt::Display for BackupOrigin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "+h{:x}", self.branch)?;
        self.tail.iter().try_for_each(|tail| write!(f, "+t{tail:x}"))?;
        self.named_members().try_for_each(|member| write!(f, "+m{member:x}"))?;
        if let Some(parent) = self.parent {
            write!(f, "+p{parent}")?;
        }
        let Some(Bootstrap { initial_member, beginning, began_ms }) = self.bootstrap else { return Ok(()) };
        write!(f, "+f{initial_member:x}+{}{began_ms:x}", beginning.prefix())
    }
}

/// A chain of backups, by the indexes of its ends in the listing.
struct ChainSpan {
    cluster: u64,
    first: usize,
    last: usize,
    named: Option<u64>,
}

/// Gives each backup its branch. `metas` has the metadata of each, and both lists are sorted by id.
pub(crate) fn assign(backups: &mut [ExistingBackup], metas: &[&ObjectMeta]) {
    let (mut chains, mut chain_of) = (Vec::<ChainSpan>::new(), Vec::<usize>::with_capacity(metas.len()));
    for (index, meta) in metas.iter().enumerate() {
        let base = meta.base.as_ref().and_then(|base| metas[..index].binary_search_by(|meta| meta.id.cmp(base)).ok());
        let number = base.map_or(chains.len(), |base| chain_of[base]);
        if number == chains.len() {
            chains.push(ChainSpan { cluster: meta.cluster, first: index, last: index, named: None });
        }
        let chain = &mut chains[number];
        (chain.last, chain.named) = (index, chain.named.or_else(|| Some(BackupOrigin::of(meta)?.branch)));
        chain_of.push(number);
    }
    let branches = branches(&chains, backups);
    backups.iter_mut().zip(chain_of).for_each(|(backup, chain)| backup.branch = branches[chain]);
}

fn branches(chains: &[ChainSpan], backups: &[ExistingBackup]) -> Vec<u64> {
    // Each branch, and whether a backup names it. Each chain points to one of them.
    let (mut found, mut of_chain) = (Vec::<(u64, bool)>::new(), Vec::<usize>::new());
    let mut last_of_cluster = BTreeMap::new();
    for (number, chain) in chains.iter().enumerate() {
        let first = &backups[chain.first];
        let before = last_of_cluster.insert(chain.cluster, number).filter(|before: &usize| {
            let (start, end) = (&backups[chains[*before].first], &backups[chains[*before].last]);
            // A chain that has lost its beginning may be the end of an older one.
            let rises = start.revision <= first.revision && start.index <= first.index;
            first.base.is_some() || (rises && (start.index < first.index || end.revision <= first.revision))
        });
        let index = match (before.map(|before| of_chain[before]), chain.named) {
            (Some(index), None) => index,
            (Some(index), Some(named)) if !found[index].1 => {
                found[index] = (named, true);
                index
            }
            (Some(_) | None, named) => {
                let derived = chain.cluster ^ u64::from(crc32c::crc32c(first.id.as_bytes()));
                found.push((named.unwrap_or(derived), named.is_some()));
                found.len() - 1
            }
        };
        of_chain.push(index);
    }
    of_chain.into_iter().map(|index| found[index].0).collect()
}

#[cfg(test)]
mod tests {
    use kuorum_policy::backup_id::BackupKind;

    use super::*;
    use crate::history::listing::complete_backups;
    use crate::restore::tests::{name, object};

    #[test]
    fn an_origin_round_trips_through_a_format() {
        let bootstrap = Some(Bootstrap { initial_member: 0xe, beginning: Beginning::Accepted, began_ms: 1 << 40 });
        let origin =
            BackupOrigin { branch: u64::MAX, tail: Some(0xa), members: vec![1, 0xfe], bootstrap, parent: None };
        let of = |format: String| BackupOrigin::of(&ObjectMeta { format, ..object("a", None).meta });
        assert_eq!(of(format!("etcd-snapshot{origin}")), Some(origin.clone()));
        assert_eq!(of(format!("etcd-snapshot{origin}.age")), Some(origin));
        assert_eq!(of("etcd-snapshot.age".to_owned()), None);
    }

    #[test]
    fn a_backup_of_nine_members_fits_into_a_file_name() {
        let (revision, members) = (999_999_999_999, Vec::from_iter(u32::MAX - 8..=u32::MAX));
        let (full, increment) = (name(1, revision, BackupKind::Full), name(2, revision, BackupKind::Increment));
        let origin = |tail, bootstrap| BackupOrigin {
            branch: u64::MAX,
            tail: Some(tail),
            members: members.clone(),
            bootstrap,
            parent: None,
        };
        let bootstrap = Bootstrap { initial_member: u32::MAX, beginning: Beginning::Bootstrapped, began_ms: 1 << 41 };
        let parent = Some(Parent { branch: Some(u64::MAX), revision, bump: revision.unsigned_abs() });
        let restored = BackupOrigin { parent, ..origin(u32::MAX, Some(bootstrap)) };
        for (id, format, base) in [
            (&full, format!("etcd-snapshot{restored}"), ""),
            (&full, format!("etcd-snapshot{}", origin(u32::MAX, Some(bootstrap))), ""),
            (&increment, format!("{}{}", crate::increment::FORMAT, origin(u32::MAX, None)), &increment),
        ] {
            // The SDK names a blob in this way.
            let file = format!(
                "{id}@{revision}@{revision}@{:x}@{}%2bkffffffff.age@{base}",
                u64::MAX,
                format.replace('+', "%2b")
            );
            assert!(file.len() <= 255, "{file}");
        }
        let named = |tail| Vec::from_iter(origin(tail, None).named_members().copied());
        assert_eq!([named(0), named(4)], [&members[..4], &members[4..8]]);
    }

    #[test]
    fn backups_without_an_origin_go_with_their_neighbours_while_they_rise() {
        // Each is a revision, and the branch that it names.
        let groups = |fulls: &[(u32, &str)]| {
            let full = |(minute, (revision, origin)): (u64, &(u32, &str))| {
                let mut object = object(&name(minute, (*revision).into(), BackupKind::Full), None);
                (object.meta.raft_index, object.meta.format) = ((*revision).into(), format!("a{origin}"));
                object
            };
            let backups = complete_backups(&(1..).zip(fulls).map(full).collect::<Vec<_>>(), None);
            let first_alike =
                |one: &ExistingBackup| backups.iter().position(|other| other.branch == one.branch).unwrap();
            backups.iter().map(first_alike).collect::<Vec<_>>()
        };
        assert_eq!(groups(&[(5, ""), (6, ""), (7, "+h1"), (8, ""), (9, "+h1")]), [0; 5]);
        assert_eq!(groups(&[(5, ""), (3, ""), (4, "+h1"), (8, "+h2"), (9, "")]), [0, 1, 1, 3, 3]);
        assert_eq!(groups(&[(9, "+h1"), (5, "+h1")]), [0, 0], "the clock was set back");
    }
}
