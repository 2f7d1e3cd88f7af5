//! Tests that lookups give fjall's answers, with any budget, and that they leave its block cache alone.

use std::path::Path;

use lsm_tree::config::PartitioningPolicy;
use lsm_tree::{Config, SequenceNumberCounter};
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};

use super::*;

const KEYS: u32 = 12_000;

/// Neighbours share long prefixes, as the keys of Kubernetes do.
fn key(number: u32) -> String {
    format!("/registry/pods/namespace-{}/a-long-deployment-name-{number}", number / 500)
}

/// A tree of four runs. The oldest has several records of some keys, and the others overwrite and remove keys.
fn tree(dir: &Path, is_partitioned: bool) -> AnyTree {
    let (seqnos, mut random) = (SequenceNumberCounter::default(), StdRng::seed_from_u64(kuorum_base::seed::one(1)));
    let tree = Config::new(dir, seqnos.clone(), SequenceNumberCounter::default())
        .index_block_partitioning_policy(PartitioningPolicy::all(is_partitioned))
        .filter_block_partitioning_policy(PartitioningPolicy::all(is_partitioned))
        .open()
        .unwrap();
    for writes in [KEYS, 2_000, 50, 1] {
        for _ in 0..writes {
            let (key, seqno) = (key(random.random_range(0..KEYS)), seqnos.next());
            match random.random_range(0..10) {
                0 => tree.remove(key, seqno),
                _ => tree.insert(key, seqno.to_string().repeat(random.random_range(0..60)), seqno),
            };
        }
        tree.flush_active_memtable(0).unwrap();
    }
    tree
}

fn get_all(indexed: &IndexedTree, tree: &AnyTree) -> Vec<Option<Bytes>> {
    (0..KEYS + 100).map(|number| indexed.get(tree, key(number).as_bytes()).unwrap()).collect()
}

fn fjalls_answers(tree: &AnyTree) -> Vec<Option<Bytes>> {
    (0..KEYS + 100).map(|number| tree.get(key(number), SeqNo::MAX).unwrap().map(Bytes::from)).collect()
}

#[test]
fn gets_leave_the_block_cache_alone_until_the_budget_is_spent() {
    let dir = tempfile::tempdir().unwrap();
    let tree = tree(dir.path(), true);
    let (cache, ample) = (&tree.tree_config().cache, IndexBudget::new(u64::MAX));
    let indexed = IndexedTree::new(&tree, None, &ample);
    let answers = get_all(&indexed, &tree);
    assert_eq!(cache.size(), 0);
    let needed_bytes = ample.used_bytes.load(Ordering::Relaxed);

    let scarce = IndexBudget::new(needed_bytes / 2);
    assert!(get_all(&IndexedTree::new(&tree, None, &scarce), &tree) == answers);
    assert!(cache.size() > 0);
    assert!(answers == fjalls_answers(&tree));

    // A later state keeps the indexes of the tables that it still has, and the others return their memory.
    let same = IndexedTree::new(&tree, Some(&indexed), &ample);
    drop(indexed);
    assert_eq!(ample.used_bytes.load(Ordering::Relaxed), needed_bytes);
    tree.major_compact(u64::MAX, 0).unwrap();
    let merged = IndexedTree::new(&tree, Some(&same), &ample);
    drop(same);
    assert_eq!(ample.used_bytes.load(Ordering::Relaxed), 0);
    assert!(get_all(&merged, &tree) == answers);
}

#[test]
fn tables_without_partitions_are_read_by_fjall() {
    let dir = tempfile::tempdir().unwrap();
    let tree = tree(dir.path(), false);
    assert!(get_all(&IndexedTree::new(&tree, None, &IndexBudget::new(u64::MAX)), &tree) == fjalls_answers(&tree));
}

#[test]
fn a_corrupt_block_fails_the_get_and_is_not_kept() {
    let dir = tempfile::tempdir().unwrap();
    let tree = tree(dir.path(), true);
    let answers = fjalls_answers(&tree);
    let table = tree.current_version().iter_tables().max_by_key(|table| table.metadata.item_count).unwrap().clone();
    let (intact, regions) = (std::fs::read(&*table.path).unwrap(), &table.regions);
    let blocks = [Some(regions.tli), regions.index, regions.filter_tli, regions.filter];
    for offset in blocks.map(|handle| *handle.unwrap().offset()).into_iter().chain([0]) {
        let mut corrupt = intact.clone();
        corrupt[usize::try_from(offset).unwrap() + 50] ^= 1;
        std::fs::write(&*table.path, corrupt).unwrap();
        let indexed = IndexedTree::new(&tree, None, &IndexBudget::new(u64::MAX));
        let get = |number: u32| indexed.get(&tree, key(number).as_bytes());
        let failed = (0..KEYS).find(|number| get(*number).is_err()).expect("a get meets the corrupt block");
        std::fs::write(&*table.path, &intact).unwrap();
        assert_eq!(get(failed).unwrap(), answers[failed as usize]);
    }
}
