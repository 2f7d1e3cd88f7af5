//! Each file of a killed lone member is in turn deleted, emptied, cut and flipped.

use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use kuorum_proto::etcdserverpb as pb;
use kuorum_tests::login::{self, Call};
use kuorum_tests::member::Member;
use kuorum_tests::random::{self, Random};
use kuorum_tests::subject::Subject;
use kuorum_tests::{files, kv};
use prost::Message as _;

use super::{Pairs, restored_from, salvage};

/// The trials for each member. With more than there are, all run.
const TRIALS_VARIABLE: &str = "KUORUM_SALVAGE_TRIALS";
/// A checksum covers at most this many bytes here: a block of a table, or a large value.
const CHECKED_BYTES_MAX: usize = 6_000;
const FLAGS: [&str; 1] = ["--bcrypt-cost=4"];
const LEASE: i64 = 7;

#[derive(Clone, Copy, Debug)]
enum Harm {
    Deleted,
    CutTo(usize),
    FlippedAt(usize),
}

/// A killed member, and what it has acknowledged.
struct Victim {
    member: Member,
    pairs: Pairs,
    /// The files and the offsets at which each key's value is stored.
    places: BTreeMap<Vec<u8>, Vec<(PathBuf, usize)>>,
}

impl Harm {
    fn reaches(self, offset: usize) -> bool {
        match self {
            Self::Deleted => true,
            Self::CutTo(length) => offset + CHECKED_BYTES_MAX > length,
            Self::FlippedAt(at) => offset.abs_diff(at) < CHECKED_BYTES_MAX,
        }
    }
}

fn used(bytes: &[u8]) -> &[u8] {
    let zeros = [0; 4_096];
    let pages = bytes.chunks(zeros.len()).rposition(|page| page != &zeros[..page.len()]).map_or(0, |last| last + 1);
    let bytes = &bytes[..bytes.len().min(pages * zeros.len())];
    &bytes[..bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1)]
}

/// The time of each file's last change.
fn stamps(dir: &Path) -> BTreeMap<PathBuf, SystemTime> {
    files::below(dir).into_iter().map(|path| (path.clone(), fs::metadata(path).unwrap().modified().unwrap())).collect()
}

/// Adds small, large and leased keys, and overwrites and deletes some of the round before.
async fn write_round(member: &mut Member, round: usize, pairs: &mut Pairs, random: &mut Random) {
    let channel = member.ready().await.channel;
    let token = login::log_in_when_ready(&channel, "root", "root").await;
    let mut calls = Vec::new();
    let key = |round: usize, number: usize| format!("round{round}/{number:02}").into_bytes();
    let earlier = (0..4).map(|number| key(round - 1, number));
    for (key, number) in (0..40).map(|number| key(round, number)).chain(earlier).zip(0..) {
        let value = random.bytes(if number % 10 == 9 { 3_000 } else { 200 });
        let put = pb::PutRequest { lease: if number == 20 { LEASE } else { 0 }, ..kv::put(key.clone(), value.clone()) };
        calls.push(Call::new("/etcdserverpb.KV/Put", &put));
        pairs.insert(key, value);
    }
    let deleted = key(round - 1, 5);
    pairs.remove(&deleted);
    let delete = pb::DeleteRangeRequest { key: deleted.into(), ..pb::DeleteRangeRequest::default() };
    calls.push(Call::new("/etcdserverpb.KV/DeleteRange", &delete));
    if round == 3 {
        calls.push(Call::new("/etcdserverpb.KV/Compact", &pb::CompactionRequest { revision: 100, physical: true }));
    }
    login::make_all(&channel, &calls, Some(&token)).await;
}

/// The first rounds are in tables, and the last only in the WAL. `between` runs while the member is stopped after the first.
async fn victim(random: &mut Random, between: impl FnOnce(Member) -> Member) -> Victim {
    let mut member = Member::started(&Subject::kuorum(), &FLAGS).await;
    let mut pairs = Pairs::new();
    let grant = Call::new("/etcdserverpb.Lease/LeaseGrant", &pb::LeaseGrantRequest { id: LEASE, ttl: 100_000 });
    let root = [login::add_user("root", "root"), login::add_role("root"), login::grant_role("root", "root")];
    let calls: Vec<_> = root.into_iter().chain([grant, login::enable()]).collect();
    login::make_all(&member.client().channel, &calls, None).await;
    write_round(&mut member, 1, &mut pairs, random).await;
    member.stop();
    let mut member = between(member);
    for round in 2..=4 {
        member.start();
        write_round(&mut member, round, &mut pairs, random).await;
        if round < 4 {
            member.stop();
        }
    }
    member.kill();
    let probes: HashMap<&[u8], &Vec<u8>> = pairs.iter().map(|(key, value)| (&value[100..108], key)).collect();
    let mut places = BTreeMap::<_, Vec<_>>::new();
    // The spool of the next backup has some entries too. It is not synced, and a salvage does not read it.
    for (path, bytes) in
        files::contents(member.data_dir()).into_iter().filter(|(path, _)| !path.starts_with("member/backup"))
    {
        for (offset, key) in
            used(&bytes).windows(8).enumerate().filter_map(|(at, bytes)| Some((at, probes.get(bytes)?)))
        {
            places.entry(key.to_vec()).or_default().push((path.clone(), offset));
        }
    }
    for (_, places) in places.iter_mut().filter(|(key, _)| key.starts_with(b"round4")) {
        // A value file does not name the keys of its values, and no table has these yet.
        places.retain(|(path, _)| !path.starts_with("member/store/values"));
    }
    assert_eq!(places.len(), pairs.len(), "every value is on disk");
    Victim { member, pairs, places }
}

/// The keys of the salvaged snapshot, and whether it asks for a password.
async fn saved(source: &Member) -> (Pairs, bool) {
    let mut member = restored_from(source, &FLAGS);
    let mut client = member.start_ready().await;
    let (all, is_protected) = match client.kv.range(kv::range("\0", "\0")).await {
        Ok(all) => (all.into_inner(), false),
        Err(_) => {
            let all =
                login::as_root(&client.channel, &Call::new("/etcdserverpb.KV/Range", &kv::range("\0", "\0"))).await;
            (pb::RangeResponse::decode(all).unwrap(), true)
        }
    };
    (all.kvs.into_iter().map(|kv| (kv.key.into(), kv.value.into())).collect(), is_protected)
}

async fn trial(Victim { member, pairs, places }: &Victim, file: &Path, harm: Harm) {
    let path = member.data_dir().join(file);
    let original = fs::read(&path).unwrap();
    match harm {
        Harm::Deleted => fs::remove_file(&path),
        Harm::CutTo(length) => fs::write(&path, &original[..length]),
        Harm::FlippedAt(at) => {
            fs::write(&path, [&original[..at], &[original[at] ^ 0x10], &original[at + 1..]].concat())
        }
    }
    .unwrap();
    let before = stamps(member.data_dir());
    let printed = salvage(member);
    let context = format!("{} {harm:?}: {printed:?}", file.display());
    assert!(printed.code == 0 && before == stamps(member.data_dir()), "{context}");
    let (found, is_protected) = saved(member).await;
    let said = &printed.out;
    assert!(is_protected || said.contains("WARNING: authentication is off"), "{context}");
    let is_in_wal = |(path, _): &(PathBuf, usize)| path.starts_with("member/wal");
    for key in pairs.keys().chain(found.keys()).filter(|key| pairs.get(*key) != found.get(*key)) {
        let name = String::from_utf8_lossy(key);
        assert!(
            said.contains(&format!("Left out: key {name} at")) || said.contains("out: at least"),
            "{name}: {context}"
        );
        let Some(places) = places.get(key) else { continue };
        let is_gone = places.iter().all(|(path, offset)| path == file && harm.reaches(*offset));
        // A value file does not name the keys of its values.
        let has_no_record = file.starts_with("member/store/keyspaces/1/tables") && pairs[key].len() > 2_048;
        assert!(is_gone || (has_no_record && !places.iter().any(is_in_wal)), "{name} is at {places:?}: {context}");
    }
    if places.values().all(|places| places.iter().any(is_in_wal)) && !file.starts_with("member/wal") {
        assert!(is_protected && found == *pairs && said.contains("Versions left out: 0."), "{context}");
    }
    fs::remove_file(member.home().join("salvaged.db")).and_then(|()| fs::write(path, original)).unwrap();
}

async fn run_trials(victim: &Victim, random: &mut Random) {
    let mut trials = Vec::new();
    for (file, bytes) in files::contents(victim.member.data_dir()) {
        let used = used(&bytes).len() as u64;
        let mut within = || usize::try_from(random.below(used.max(1))).unwrap();
        let harms = [Harm::Deleted, Harm::CutTo(0), Harm::CutTo(within()), Harm::FlippedAt(within())];
        trials.extend(harms.into_iter().take(if used == 0 { 1 } else { 4 }).map(|harm| (file.clone(), harm)));
    }
    for _ in 0..trials.len().min(random::count(TRIALS_VARIABLE, 6)) {
        let (file, harm) = trials.swap_remove(usize::try_from(random.below(trials.len() as u64)).unwrap());
        eprintln!("{} {harm:?}", file.display());
        trial(victim, &file, harm).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn every_key_whose_bytes_remain_is_saved_from_a_young_member() {
    let mut random = Random::new(random::seed("salvage"));
    run_trials(&victim(&mut random, |member| member).await, &mut random).await;
}

#[tokio::test]
#[ignore = "slow"]
async fn every_key_whose_bytes_remain_is_saved_if_the_wal_lacks_the_first_writes() {
    let mut random = Random::new(random::seed("salvage"));
    let mut source = None;
    let restore = |member: Member| {
        assert_eq!(salvage(&member).code, 0);
        restored_from(source.insert(member), &FLAGS)
    };
    run_trials(&victim(&mut random, restore).await, &mut random).await;
}
