//! Restores from a bucket: the server chooses the route, and the model replays it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use kuorum_backup::stepped::{self, Block, ChainToVerify, RouteSource, TargetError, Unreadable, find_route};
use kuorum_backup::{FlagStyle, Inventory, NoRoute, RestorePoint, RestoreRequest, Route, Target};
use kuorum_config::age::Recipient;
use kuorum_snapshot::encryption::DecryptionKeys;
use kuorum_snapshot::fault::Fault;
use kuorum_state::policy::backup::ExistingBackup;
use kuorum_store::mvcc::revision::Revision;

use super::bucket::{Bucket, View};
use super::cluster::Content;
use super::{EPOCH_MS, State};

/// Two pairs of age keys, made for this simulation.
const KEYS: [[&str; 2]; 2] = [
    [
        "age10d8fpxa70llyf3r95gsqxltq3m34397nrmuh9urlwjyjev8h8ufsj7lk9j",
        "AGE-SECRET-KEY-1ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYGSUZRZYL",
    ],
    [
        "age1p74xsnkj3pnmjl62dgk7uh0ce6t5ua4hqx8r7g4pcn8jv7zhpusq5t8u2m",
        "AGE-SECRET-KEY-1YG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3ZYG3Q0KAHAN",
    ],
];
/// An operator follows the advice of so many refusals.
const ATTEMPTS_MAX: usize = 8;

pub(super) struct Keyring {
    secrets: [DecryptionKeys; 2],
    /// The result of reading some bytes with a key. A run reads each object many times, and decryption is slow.
    known: BTreeMap<(Bytes, usize), Result<Arc<Parsed>, Fault>>,
}

enum Parsed {
    Full(Content),
    Increment(Vec<Block>),
}

/// The circumstances of a restore.
#[derive(Clone, Copy, Debug)]
pub(super) struct Attempt {
    pub(super) bucket: usize,
    pub(super) view: View,
    /// The only secret key that the operator has. `None` for all.
    pub(super) key: Option<usize>,
    pub(super) branch: Option<u64>,
    pub(super) point: RestorePoint,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Restored {
    pub(super) content: Content,
    /// The last entry that was replayed, and the cluster that has written the last object.
    pub(super) index: u64,
    pub(super) cluster: usize,
}

struct Source<'a> {
    bucket: &'a Bucket,
    keyring: &'a mut Keyring,
    attempt: Attempt,
}

impl Keyring {
    pub(super) fn new() -> Self {
        let secrets = KEYS.map(|[_, secret]| DecryptionKeys::parse(secret).expect("it is a secret key"));
        Self { secrets, known: BTreeMap::new() }
    }

    pub(super) fn recipient(&self, key: usize) -> Recipient {
        Recipient::parse(KEYS[key][0]).expect("it is a public key")
    }

    fn read(&mut self, backup: &ExistingBackup, bytes: Bytes, key: usize) -> Result<Arc<Parsed>, Fault> {
        let parse = |(bytes, key): &(Bytes, usize)| parse(backup, bytes, &self.secrets[*key]).map(Arc::new);
        self.known.entry((bytes, key)).or_insert_with_key(parse).clone()
    }
}

impl Source<'_> {
    fn read(&mut self, backup: &ExistingBackup) -> Result<Arc<Parsed>, Fault> {
        let bytes = self.bucket.objects[&backup.id].bytes_in(self.attempt.view).expect("it is listed");
        let first = self.keyring.read(backup, bytes.clone(), self.attempt.key.unwrap_or(0));
        first.or_else(|_| self.keyring.read(backup, bytes, self.attempt.key.unwrap_or(1)))
    }
}

impl RouteSource for Source<'_> {
    fn inventory(&mut self, cluster: Option<u64>) -> Result<Inventory, TargetError> {
        Ok(kuorum_backup::inventory_of(&self.bucket.list(self.attempt.view), cluster))
    }

    fn check(&mut self, route: &[ExistingBackup]) -> Result<Vec<Unreadable>, Fault> {
        let fault =
            |backup: &ExistingBackup| Some(Unreadable { reason: self.read(backup).err()?, backup: backup.clone() });
        Ok(route.iter().filter_map(fault).collect())
    }

    /// The simulation does not compare recorded hashes. They only correct the reason of a refusal.
    fn check_hash(&mut self, _id: &str) -> Option<Fault> {
        None
    }
}

impl State {
    /// Restores, and checks the result.
    pub(super) fn restore(&mut self, attempt: Attempt) -> Result<Restored, NoRoute> {
        let Attempt { bucket, branch, point, .. } = attempt;
        let mut source = Source { bucket: &self.buckets[bucket], keyring: &mut self.keyring, attempt };
        let request = RestoreRequest { point, cluster: branch, flag_style: FlagStyle::Restore };
        let found = find_route(&mut source, request, EPOCH_MS + self.now_ms);
        let outcome = found.and_then(|(route, _)| {
            let objects = route.chain.iter().map(|backup| source.read(backup)).collect::<Result<Vec<_>, _>>()?;
            let (content, index) = replay(&route, &objects, point)?;
            let writer_of = |backup: &ExistingBackup| source.bucket.objects[&backup.id].cluster;
            let cluster = writer_of(&route.chain[route.chain.len() - 1]);

            // A route that mixes the objects of twins may miss the revision that it names, and the server refuses that.
            // For any other route, the checks report it.
            let mixes_twins = route.chain.iter().any(|backup| writer_of(backup) != cluster);
            let misses_revision = matches!(point, RestorePoint::Revision(wanted) if wanted.0 != content.revision);
            if mixes_twins && misses_revision {
                return Err(format!("the backups lead to revision {}", content.revision).into());
            }
            Ok((Restored { content, index, cluster }, route))
        });
        match outcome {
            Ok((restored, route)) => {
                let ids = Vec::from_iter(route.chain.iter().map(|backup| &backup.id));
                self.log(format_args!("{attempt:?} gives {restored:?} by {ids:?}"));
                if !route.passed_over.is_empty() {
                    self.count("a restore passes over a backup");
                }
                self.check_restored(attempt, restored);
                Ok(restored)
            }
            Err(refusal) => {
                self.log(format_args!("{attempt:?} is refused: {}", refusal.text));
                Err(refusal)
            }
        }
    }

    /// Restores the newest state, or else the one that the refusal offers.
    pub(super) fn restore_as_advised(&mut self, mut attempt: Attempt) -> Result<Restored, String> {
        for _ in 0..ATTEMPTS_MAX {
            let refusal = match self.restore(attempt) {
                Ok(restored) => return Ok(restored),
                Err(refusal) => refusal,
            };
            let end = refusal.fallback.last().ok_or(refusal.text)?;
            attempt =
                Attempt { point: RestorePoint::Revision(Revision(end.revision)), branch: Some(end.branch), ..attempt };
            self.count("an operator follows a refusal's advice");
        }
        Err("each advice leads to another refusal".to_owned())
    }
}

/// The verification of a member.
pub(super) fn for_member(target: &mut dyn Target, chain: ChainToVerify<'_>) -> Result<Content, Fault> {
    let keys = DecryptionKeys::of_files(chain.keys);
    let mut read = |backup: &ExistingBackup| {
        let bytes = target.open(&backup.id).and_then(|mut download| download.read(usize::MAX));
        parse(backup, &bytes.map_err(Fault::could_not_check)?, &keys).map(Arc::new)
    };
    let objects = chain.backups.iter().map(&mut read).collect::<Result<Vec<_>, _>>()?;
    replay(&Route::whole(chain.backups), &objects, RestorePoint::Newest)
        .map(|(content, _)| content)
        .map_err(Fault::corrupt)
}

fn parse(backup: &ExistingBackup, bytes: &[u8], keys: &DecryptionKeys) -> Result<Parsed, Fault> {
    let plaintext = stepped::plaintext(bytes, keys).map_err(|error| Fault::of_read(&error))?;
    if backup.base.is_some() {
        let blocks = stepped::blocks(&plaintext);
        return blocks.map(Parsed::Increment).map_err(|error| Fault::of_read(&error));
    }
    Ok(Parsed::Full(Content { digest: number(&plaintext), revision: number(&plaintext[8..]).cast_signed() }))
}

fn number(bytes: &[u8]) -> u64 {
    u64::from_le_bytes(*bytes.first_chunk().expect("the model writes whole numbers"))
}

/// Replays a route as the server does, with the same refusals. Returns the content, and the last index in it.
fn replay(route: &Route, objects: &[Arc<Parsed>], point: RestorePoint) -> Result<(Content, u64), String> {
    let Parsed::Full(mut content) = *objects[0] else { unreachable!("a route begins with a full backup") };
    let blocks = |first: usize| {
        let increments = objects[first..].iter().filter_map(|object| match &**object {
            Parsed::Increment(blocks) => Some(blocks),
            Parsed::Full(_) => None,
        });
        increments.flatten()
    };
    let last_index = route.time_cut.map_or(u64::MAX, |mut cut| {
        blocks(cut.whole).for_each(|block| cut.add_block(block.through.get(), block.at_ms));
        cut.last_index
    });
    let (mut reached, mut last_change) = (route.chain[0].index, None);
    let mut seam = route.seam;
    for block @ Block { after, through, revision, entries, .. } in blocks(1) {
        if reached >= last_index {
            break;
        }
        let has_last = |last: &(_, Bytes)| *after >= last.0 || last.0 > *through || entries.contains(last);
        let fits_full = seam.as_mut().is_none_or(|seam| seam.accepts(block));
        if after.get() > reached || !fits_full || !last_change.is_none_or(has_last) {
            return Err(format!("the block after entry {after} does not continue entry {reached}"));
        }
        for entry @ (index, change) in entries.iter().filter(|(index, _)| index.get() > reached) {
            let next = content.after(number(change));
            let is_wanted = point == RestorePoint::Revision(Revision(content.revision));
            if index.get() > last_index || is_wanted && next.revision > content.revision {
                return Ok((content, index.get() - 1));
            }
            (content, last_change) = (next, Some(entry));
        }
        if through.get() >= reached && revision.0 != content.revision {
            return Err(format!("entry {through} led to revision {revision}, but to {} on replay", content.revision));
        }
        reached = reached.max(through.get());
    }
    Ok((content, reached))
}
