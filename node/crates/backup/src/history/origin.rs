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
//! `+f3c1e90ab+e1a2b3c4d5e6` and perhaps `+o`, its [`Parent`] as `+p`, and its [members](super::names) as
//! `+n`. Older builds ignore those. Increments leave them out, since some targets put the format and the base into a
//! file name.
//!
//! A backup without an origin belongs to the branch of its chain. A chain without one belongs to that of its
//! neighbours, if the entries and revisions rise from one to the next.

use std::collections::BTreeMap;
use std::fmt;

use kuorum_snapshot::parent::Parent;
use kuorum_state::policy::backup::ExistingBackup;

use crate::format::{first_number, values};
use crate::target::ObjectMeta;

/// The most members that an origin names, by what else it has. Some targets put the format and the base into a
/// file name. With these bounds that stays within 255 bytes, up to a revision of twelve digits.
const FULL_MEMBERS_MAX: usize = 7;
const WITH_PARENT_MEMBERS_MAX: usize = 3;
const INCREMENT_MEMBERS_MAX: usize = 4;
/// [`Bootstrap::supersedes_ms`] takes the place of this many members.
const SUPERSEDES_MEMBERS: usize = 2;

/// The record in a backup of where it comes from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct BackupOrigin {
    /// The branch's id: the [history ID](super::record) of the cluster.
    pub(crate) branch: u64,
    /// The checksum of the last change in the backup, see [`crate::spool::SpoolEnd::last_checksum`].
    pub(crate) last_checksum: Option<u32>,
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
    /// An operator has chosen this branch over all others that wrote last at this Unix time or before.
    pub(crate) supersedes_ms: Option<u64>,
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
    /// Returns the letter that stands for this beginning in a format.
    fn prefix(self) -> char {
        match self {
            Self::Restored => 'r',
            Self::Bootstrapped => 'e',
            Self::Accepted => 'a',
        }
    }
}

impl Bootstrap {
    /// Reads the bootstrap from a format. Returns `None` if the format names none.
    fn in_format(format: &str) -> Option<Self> {
        let initial_member = hex_numbers(format, 'f').next()?;
        for beginning in [Beginning::Restored, Beginning::Bootstrapped, Beginning::Accepted] {
            if let Some(began_ms) = first_number(format, beginning.prefix()) {
                return Some(Self { initial_member, beginning, began_ms, supersedes_ms: first_number(format, 'o') });
            }
        }
        None
    }
}

impl BackupOrigin {
    /// Reads the origin from an object's format. Returns `None` if it names no branch, as with older builds.
    pub(crate) fn of(meta: &ObjectMeta) -> Option<Self> {
        let format = &meta.format;
        Some(Self {
            branch: first_number(format, 'h')?,
            last_checksum: hex_numbers(format, 't').next(),
            members: hex_numbers(format, 'm').collect(),
            bootstrap: Bootstrap::in_format(format),
            parent: values(format, 'p').next().and_then(Parent::parse),
        })
    }

    /// Returns the members that fit into a format. If there are more, the checksum chooses the first one, so that a few
    /// backups together name them all.
    fn named_members(&self) -> impl Iterator<Item = &u32> {
        let mut members_max = match (self.parent, self.bootstrap) {
            (Some(_), _) => WITH_PARENT_MEMBERS_MAX,
            (None, Some(_)) => FULL_MEMBERS_MAX,
            (None, None) => INCREMENT_MEMBERS_MAX,
        };
        if self.bootstrap.is_some_and(|bootstrap| bootstrap.supersedes_ms.is_some()) {
            members_max -= SUPERSEDES_MEMBERS;
        }

        let count = self.members.len();
        let first = if count > members_max { self.last_checksum.unwrap_or(0) as usize % count } else { 0 };
        self.members.iter().cycle().skip(first).take(count.min(members_max))
    }
}

/// Returns the 32-bit hexadecimal numbers in a format that have this prefix. Other values are skipped.
fn hex_numbers(format: &str, prefix: char) -> impl Iterator<Item = u32> {
    values(format, prefix).filter_map(|value| u32::from_str_radix(value, 16).ok())
}

impl fmt::Display for BackupOrigin {
    /// Writes the origin as the parts of a format.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "+h{:x}", self.branch)?;
        if let Some(last_checksum) = self.last_checksum {
            write!(f, "+t{last_checksum:x}")?;
        }
        for member in self.named_members() {
            write!(f, "+m{member:x}")?;
        }
        if let Some(parent) = self.parent {
            write!(f, "+p{parent}")?;
        }
        if let Some(Bootstrap { initial_member, beginning, began_ms, supersedes_ms }) = self.bootstrap {
            write!(f, "+f{initial_member:x}+{}{began_ms:x}", beginning.prefix())?;
            if let Some(supersedes_ms) = supersedes_ms {
                write!(f, "+o{supersedes_ms:x}")?;
            }
        }
        Ok(())
    }
}

/// A chain of backups, by the positions of its ends in the listing.
struct ChainSpan {
    cluster: u64,
    first: usize,
    last: usize,
    /// The branch that the first of its backups with an origin names.
    named_branch: Option<u64>,
}

/// A branch that some chains belong to.
struct FoundBranch {
    id: u64,
    /// False while no backup names the branch. Its id is then derived from its first backup.
    is_named: bool,
}

/// Sets the branch of each backup. `metas` has the metadata of each, and both lists are sorted by id.
pub(crate) fn assign(backups: &mut [ExistingBackup], metas: &[&ObjectMeta]) {
    // Group the backups into chains. A backup without a listed base begins a chain.
    let mut chains: Vec<ChainSpan> = Vec::new();
    let mut chain_of_backup: Vec<usize> = Vec::with_capacity(metas.len());
    for (position, meta) in metas.iter().enumerate() {
        let earlier = &metas[..position];
        let base_position = meta.base.as_ref().and_then(|base| earlier.binary_search_by(|meta| meta.id.cmp(base)).ok());
        let number = if let Some(base_position) = base_position {
            chain_of_backup[base_position]
        } else {
            chains.push(ChainSpan { cluster: meta.cluster, first: position, last: position, named_branch: None });
            chains.len() - 1
        };
        chain_of_backup.push(number);

        let chain = &mut chains[number];
        chain.last = position;
        if chain.named_branch.is_none() {
            chain.named_branch = BackupOrigin::of(meta).map(|origin| origin.branch);
        }
    }

    let branch_of_chain = branches_of(&chains, backups);
    for (backup, chain) in backups.iter_mut().zip(chain_of_backup) {
        backup.branch = branch_of_chain[chain];
    }
}

/// Returns the branch id of each chain. A chain that names no branch shares that of the chain which it continues, or
/// that of the chain which continues it.
fn branches_of(chains: &[ChainSpan], backups: &[ExistingBackup]) -> Vec<u64> {
    let mut found: Vec<FoundBranch> = Vec::new();
    // The position in `found` for each chain. A later chain may still give that branch its id.
    let mut found_of_chain: Vec<usize> = Vec::new();
    let mut last_chain_of_cluster = BTreeMap::new();
    for (number, chain) in chains.iter().enumerate() {
        let first = &backups[chain.first];
        let previous = last_chain_of_cluster.insert(chain.cluster, number);
        let continued = previous.filter(|previous| continues(first, &chains[*previous], backups));
        let continued_branch = continued.map(|previous| found_of_chain[previous]);

        let position = match (continued_branch, chain.named_branch) {
            (Some(position), None) => position,
            (Some(position), Some(id)) if !found[position].is_named => {
                found[position] = FoundBranch { id, is_named: true };
                position
            }
            (Some(_) | None, named) => {
                let derived_id = chain.cluster ^ u64::from(crc32c::crc32c(first.id.as_bytes()));
                found.push(FoundBranch { id: named.unwrap_or(derived_id), is_named: named.is_some() });
                found.len() - 1
            }
        };
        found_of_chain.push(position);
    }

    found_of_chain.into_iter().map(|position| found[position].id).collect()
}

/// Returns true if the chain that begins with the backup `first` seems to come from the same Raft log as the chain
/// before it: the Raft indexes and the revisions rise from one to the next.
fn continues(first: &ExistingBackup, previous: &ChainSpan, backups: &[ExistingBackup]) -> bool {
    // A chain that has lost its beginning may be the end of an older one.
    if first.base.is_some() {
        return true;
    }

    let previous_first = &backups[previous.first];
    let previous_last = &backups[previous.last];
    if first.revision < previous_first.revision || first.index < previous_first.index {
        return false;
    }
    first.index > previous_first.index || first.revision >= previous_last.revision
}

#[cfg(test)]
mod tests {
    use kuorum_policy::backup_id::BackupKind;

    use super::*;
    use crate::history::listing::complete_backups;
    use crate::restore::tests::{name, object};

    #[test]
    fn an_origin_round_trips_through_a_format() {
        let bootstrap = Some(Bootstrap {
            initial_member: 0xe,
            beginning: Beginning::Accepted,
            began_ms: 1 << 40,
            supersedes_ms: Some(5),
        });
        let origin = BackupOrigin {
            branch: u64::MAX,
            last_checksum: Some(0xa),
            members: vec![1, 0xfe],
            bootstrap,
            parent: None,
        };
        let of = |format: String| BackupOrigin::of(&ObjectMeta { format, ..object("a", None).meta });
        assert_eq!(of(format!("etcd-snapshot{origin}")), Some(origin.clone()));
        assert_eq!(of(format!("etcd-snapshot{origin}.age")), Some(origin));
        assert_eq!(of("etcd-snapshot.age".to_owned()), None);
    }

    #[test]
    fn a_backup_of_nine_members_fits_into_a_file_name() {
        let (revision, members) = (999_999_999_999, Vec::from_iter(u32::MAX - 8..=u32::MAX));
        let (full, increment) = (name(1, revision, BackupKind::Full), name(2, revision, BackupKind::Increment));
        let origin = |last_checksum, bootstrap| BackupOrigin {
            branch: u64::MAX,
            last_checksum: Some(last_checksum),
            members: members.clone(),
            bootstrap,
            parent: None,
        };
        let bootstrap = Bootstrap {
            initial_member: u32::MAX,
            beginning: Beginning::Bootstrapped,
            began_ms: 1 << 41,
            supersedes_ms: None,
        };
        let superseding = Some(Bootstrap { supersedes_ms: Some(1 << 41), ..bootstrap });
        let parent = Some(Parent { branch: Some(u64::MAX), revision, bump: revision.unsigned_abs() });
        let restored = BackupOrigin { parent, ..origin(u32::MAX, Some(bootstrap)) };
        for (id, format, base) in [
            (&full, format!("etcd-snapshot{restored}"), ""),
            (&full, format!("etcd-snapshot{}", BackupOrigin { bootstrap: superseding, ..restored.clone() }), ""),
            (&full, format!("etcd-snapshot{}", origin(u32::MAX, superseding)), ""),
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
        let named = |last_checksum| Vec::from_iter(origin(last_checksum, None).named_members().copied());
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
