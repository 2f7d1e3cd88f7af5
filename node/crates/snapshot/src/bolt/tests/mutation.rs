//! Corrupts valid files at random. The reader must not panic, not read endlessly, and never return more than the file
//! has.
//!
//! `KUORUM_BOLT_ROUNDS=0..1000000` runs more rounds. `KUORUM_BOLT_FILES` names a directory with files of a real etcd.
//! A failing round prints its number, and `KUORUM_BOLT_ROUNDS=7..8` repeats round 7.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;

use super::*;

/// These rounds take about two seconds.
const ROUNDS: Range<u64> = 0..20_000;

/// Random numbers from a seed (splitmix64).
struct Random(u64);

impl Random {
    fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next() % bound as u64).unwrap()
    }

    fn pick<T: Copy>(&mut self, from: &[T]) -> T {
        from[self.below(from.len())]
    }
}

/// Prints the number of the round in which the test panics.
struct Round(u64);

impl Drop for Round {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("round {}", self.0);
        }
    }
}

/// A file that is corrupted and repaired in each round.
struct MutatedFile {
    original: Vec<u8>,
    file: File,
}

impl MutatedFile {
    fn new(original: Vec<u8>) -> Self {
        let file = tempfile::tempfile().unwrap();
        file.write_all_at(&original, 0).unwrap();
        Self { original, file }
    }

    /// Writes the bytes at this offset, up to the end of the file.
    fn put(&self, at: usize, bytes: &[u8]) -> Range<usize> {
        let end = self.original.len().min(at + bytes.len());
        self.file.write_all_at(&bytes[..end - at], at as u64).unwrap();
        at..end
    }

    fn corrupt(&self, random: &mut Random) -> Range<usize> {
        let pages = self.original.len() / PAGE_BYTES;
        let page = random.below(pages) * PAGE_BYTES;
        match random.below(10) {
            0 => {
                let page_bytes = random.pick(&[1_024, 4_096, 4_096, 4_096, 4_096, 16_384, 65_536]);
                let root = random.below(pages + 2) as u64;
                let count = random.pick(&[pages, pages, 3, pages + 1]) as u64;
                let header = BoltHeader { page_bytes, root, pages: count, transaction: random.next() };
                self.put(random.below(2) * PAGE_BYTES + PAGE_HEADER_BYTES, &header.encode())
            }
            // Replaces a page by another one, but keeps its number.
            1 => {
                let other = random.below(pages) * PAGE_BYTES;
                self.put(page + 8, &self.original[other + 8..other + PAGE_BYTES])
            }
            2 => {
                self.file.set_len(self.original.len() as u64 / 2).unwrap();
                self.original.len() / 2..self.original.len()
            }
            3 => self.put(random.below(self.original.len()), &[random.pick(&[0, 1, 0x7f, 0xff])]),
            // Corrupts the header or the entry table of a page.
            _ => {
                let reach = random.pick(&[16, 32, 64, 1_024]);
                let at = page + random.below(reach);
                let small = random.below(pages + 3).to_le_bytes();
                let any = random.next().to_le_bytes();
                let bytes = random.pick(&[[0; 8], [0xff; 8], small, small, any]);
                self.put(at, &bytes[..random.pick(&[1, 2, 4, 8])])
            }
        }
    }

    /// Reads all buckets, one level of inner buckets, and some random keys.
    fn read(&self, random: &mut Random) -> Result<(), BoltReadError> {
        let reader = BoltReader::open(self.file.try_clone().unwrap())?;
        if random.below(100) == 0 {
            drop(reader.check_hash());
        }
        let root = reader.root()?;
        self.read_bucket(&root)?;
        for name in root.buckets() {
            let bucket = root.bucket(&name?)?.unwrap();
            self.read_bucket(&bucket)?;
            bucket.get(&random.next().to_be_bytes())?;
            if let Some(name) = bucket.buckets().next() {
                self.read_bucket(&bucket.bucket(&name?)?.unwrap())?;
            }
        }
        Ok(())
    }

    fn read_bucket(&self, bucket: &BoltBucket<'_>) -> Result<(), BoltReadError> {
        let mut bytes = 0;
        for row in bucket.records() {
            let row = row?;
            bytes += row.key.len() + row.value.len();
        }
        assert!(bytes <= self.original.len(), "{bytes} bytes were read");
        Ok(())
    }
}

#[test]
#[ignore = "slow"]
fn random_corruption_is_survived() {
    let number = |number: &str| number.parse::<u64>().expect("KUORUM_BOLT_ROUNDS is not like 0..1000");
    let rounds = std::env::var("KUORUM_BOLT_ROUNDS").map_or(kuorum_base::seed::range(ROUNDS), |rounds| {
        let (first, end) = rounds.split_once("..").expect("KUORUM_BOLT_ROUNDS is not like 0..1000");
        number(first)..number(end)
    });
    let short = |count: usize, key: usize, value: usize| -> Records {
        (0..count).map(|number| (key_of(number, key), vec![7; value])).collect()
    };
    let mut subjects =
        vec![MutatedFile::new(written(&[("a", short(30, 900, 300)), ("b", short(9, 9, 6_000)), ("c", vec![])]))];
    if let Some(directory) = std::env::var_os("KUORUM_BOLT_FILES") {
        let files = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
        subjects.extend(files.map(|path| MutatedFile::new(std::fs::read(path).unwrap())));
    }
    let mut refused = 0;
    for round in rounds.clone() {
        let _guard = Round(round);
        let mut random = Random(round);
        let subject = &subjects[random.below(subjects.len())];
        let corrupted: Vec<Range<usize>> = (0..=random.below(3)).map(|_| subject.corrupt(&mut random)).collect();
        refused += u64::from(subject.read(&mut random).is_err());
        for range in corrupted {
            subject.put(range.start, &subject.original[range]);
        }
    }
    let count = rounds.end - rounds.start;
    assert!(count < 1_000 || (count / 10..count).contains(&refused), "{refused} of {count} files were refused");
}
