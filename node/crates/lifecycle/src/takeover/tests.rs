//! Builds directories from fake files, and checks where the files end up. `tests/suites/migration` does the same with
//! real data.

use std::collections::BTreeMap;

use kuorum_member::takeover_layout::check_source;
use kuorum_member::testing::config;

use super::*;

const FIRST: &str = "0000000000000000-0000000000000000.wal";
const SECOND: &str = "0000000000000001-0000000000000009.wal";

/// Files by their path below a directory, with their content.
type Files = BTreeMap<String, String>;

fn lay_out(root: &Path, files: &[(&str, &str)]) {
    for (path, content) in files {
        let path = root.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }
}

fn files(root: &Path, below: &str) -> Files {
    let mut found = Files::new();
    for entry in fs::read_dir(root.join(below)).unwrap() {
        let name = Path::new(below).join(entry.unwrap().file_name()).display().to_string();
        match root.join(&name).is_dir() {
            true => found.extend(files(root, &name)),
            false => drop(found.insert(name.clone(), fs::read_to_string(root.join(name)).unwrap())),
        }
    }
    found
}

fn flags(root: &Path, wal_dir: Option<&str>) -> Config {
    let flag = |name: &str, dir: &str| format!("--{name}={}", root.join(dir).display());
    let flags: Vec<String> =
        [flag("data-dir", "d")].into_iter().chain(wal_dir.map(|dir| flag("wal-dir", dir))).collect();
    config(&flags.iter().map(String::as_str).collect::<Vec<_>>())
}

/// Lays out a member in `own` with its WAL in `own_wal`, and an etcd with its WAL in `etcd_wal`.
fn lay_out_both(root: &Path, own: &str, own_wal: &str, etcd_wal: &str) {
    let of_own = [("current", "store-9"), ("store-9/table", "rows"), ("backup/notes.json", "notes"), ("lock", "")];
    lay_out(&root.join(own).join("member"), &of_own);
    lay_out(&root.join(own_wal), &[(FIRST, "own 0"), (SECOND, "own 1")]);
    lay_out(&root.join(etcd_wal), &[(FIRST, "etcd 0"), (SECOND, "etcd 1"), ("0.tmp", "next")]);
    lay_out(&root.join("d/member"), &[("snap/db", "old"), ("snap/2-9.snap", "v2"), ("restoring", "left over")]);
}

#[test]
fn a_move_that_is_interrupted_after_any_step_ends_the_same() {
    for (own, own_wal, wal_dir) in [
        ("d/kuorum", "d/kuorum/member/wal", None),
        ("d/kuorum", "w/kuorum", Some("w")),
        ("d/member/takeover", "d/member/takeover/member/wal", None),
        ("d/member/takeover", "w/takeover", Some("w")),
    ] {
        let (wal, kept_wal) =
            wal_dir.map_or(("d/member/wal", "d/member/before-takeover/wal"), |_| ("w", "w/before-takeover"));
        let expected = [
            ("d/member", "current", "store-9"),
            ("d/member", "store-9/table", "rows"),
            ("d/member", "backup/notes.json", "notes"),
            ("d/member", "before-takeover/snap/db", "old"),
            ("d/member", "before-takeover/snap/2-9.snap", "v2"),
            (wal, FIRST, "own 0"),
            (wal, SECOND, "own 1"),
            (kept_wal, FIRST, "etcd 0"),
            (kept_wal, SECOND, "etcd 1"),
            (kept_wal, "0.tmp", "next"),
        ];
        let expected: Files = expected.map(|(dir, name, content)| (format!("{dir}/{name}"), content.to_owned())).into();
        for steps in 0.. {
            let root = tempfile::tempdir().unwrap();
            let root = root.path();
            let config = flags(root, wal_dir);
            lay_out_both(root, own, own_wal, wal);
            let moving = DirMove::new(&find(&config).unwrap().config, &config);
            moving.begin().unwrap();
            let is_interrupted = (0..steps).all(|_| moving.step().unwrap());
            assert!(root.join(wal).is_dir(), "tools would take the member for a new one");

            assert_eq!(settle_data_dir(&config).unwrap().config.member, config.member);
            let mut found = files(root, "");
            assert!(found.remove("d/member/snap").unwrap().contains("etcdctl snapshot save"));
            assert_eq!(found, expected, "{own_wal} after {steps} steps");
            assert!(!root.join(own).exists() && !root.join(own_wal).exists(), "{own_wal} after {steps} steps");
            if !is_interrupted {
                assert!(steps > expected.len());
                break;
            }
        }
    }
}

#[test]
fn data_in_two_places_is_refused_and_stays() {
    let check = |wal_dir, laid_out: &[&str], words: &str| {
        let root = tempfile::tempdir().unwrap();
        lay_out(root.path(), &laid_out.iter().map(|path| (*path, "data")).collect::<Vec<_>>());
        let before = files(root.path(), "");
        let refused = settle_data_dir(&flags(root.path(), wal_dir)).err().expect("a refusal").to_string();
        assert!(refused.contains(words), "{refused}");
        assert_eq!(files(root.path(), ""), before);
    };
    check(None, &["d/member/store/table", "d/kuorum/member/store/table"], "member/store: a store of Kuorum is here");
    check(None, &["d/member/store/table", "d/member/snap/db"], "member/store: a store of Kuorum is here");
    let etcds = format!("w/{FIRST}");
    let newer = format!("w/kuorum/{FIRST}");
    check(Some("w"), &[&etcds, &newer], "w/kuorum: the WAL of a member whose directory");
    check(Some("w"), &[&etcds, &newer, "d/member/snap/db"], "w/kuorum: the WAL of a member whose directory");
}

#[test]
fn a_store_whose_wal_is_elsewhere_stays_where_it_is() {
    let root = tempfile::tempdir().unwrap();
    lay_out_both(root.path(), "d/kuorum", "w/kuorum", "w");
    let before = files(root.path(), "");
    let place = settle_data_dir(&flags(root.path(), None)).unwrap();
    assert_eq!(place.config.member.data_dir, root.path().join("d/kuorum"));
    assert_eq!(files(root.path(), ""), before);
}

#[test]
fn an_interrupted_takeover_is_discarded_if_etcds_data_is_gone() {
    let root = tempfile::tempdir().unwrap();
    lay_out(root.path(), &[("d/kuorum/member/restoring", "7"), ("d/kuorum/member/store.new/table", "half")]);
    let config = flags(root.path(), None);
    assert_eq!(settle_data_dir(&config).unwrap().config.member, config.member);
    assert_eq!(files(root.path(), ""), Files::new());
}

#[test]
fn the_files_of_an_earlier_takeover_are_not_overwritten() {
    let root = tempfile::tempdir().unwrap();
    lay_out_both(root.path(), "d/member/takeover", "w/takeover", "w");
    lay_out(&root.path().join("w/before-takeover"), &[(FIRST, "earlier")]);
    settle_data_dir(&flags(root.path(), Some("w"))).unwrap();
    let found = files(root.path(), "w");
    assert_eq!(found[&format!("w/before-takeover.1/{FIRST}")], "earlier");
    assert_eq!(found[&format!("w/before-takeover/{FIRST}")], "etcd 0");
}

#[test]
fn a_stale_database_is_no_source_of_a_restore() {
    let root = tempfile::tempdir().unwrap();
    lay_out(root.path(), &[("d/member/snap/db", "old")]);
    let refusal = |path: &str| check_source(&root.path().join(path)).err().map(|error| error.to_string());
    assert_eq!((refusal("d"), refusal("d/member/snap/db")), (None, None));
    lay_out_both(root.path(), "d/kuorum", "d/kuorum/member/wal", "d/member/wal");
    for path in ["d", "d/member/snap/db"] {
        assert!(refusal(path).unwrap().contains("a Kuorum member took it over"));
    }
    settle_data_dir(&flags(root.path(), None)).unwrap();
    for path in ["d", "d/member/snap/db"] {
        assert!(refusal(path).unwrap().contains("this is a data directory of Kuorum"));
    }
}

#[test]
fn a_fingerprint_may_lack_its_checksum() {
    assert!(is_same("7", "7 0a") && is_same("7 0a", "7") && is_same("7 0a", "7 0a"));
    assert!(!is_same("7", "8 0a") && !is_same("7 0a", "7 0b"));
}

#[test]
fn a_stale_marker_of_a_follower_removes_no_store_after_a_takeover() {
    let dir = tempfile::tempdir().unwrap();
    lay_out(&dir.path().join("d/member"), &[("snap", ""), ("store/table", "rows"), ("takeover/member/following", "")]);
    find(&flags(dir.path(), None)).unwrap();
    assert_eq!(files(dir.path(), "d").into_keys().collect::<Vec<_>>(), ["d/member/snap", "d/member/store/table"]);
}
