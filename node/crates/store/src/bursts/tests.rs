use std::ops::Range;

use rand::prelude::*;

use super::*;

const START_MS: u64 = 1_000_000;

/// A request at a time, with its key or prefix.
fn request(at_ms: u64, key: &str, kind: Kind, keys: u64) -> LogEntry {
    LogEntry {
        first_ms: START_MS + at_ms,
        last_ms: START_MS + at_ms,
        changed: if matches!(kind, Kind::Puts | Kind::Both) { keys } else { 0 },
        deleted: if kind == Kind::Puts { 0 } else { keys },
        common_prefix: key.to_owned().into(),
        is_leased: kind == Kind::Leased,
        ..LogEntry::default()
    }
}

fn every(step_ms: usize, span: Range<u64>, key: &str, kind: Kind) -> Vec<LogEntry> {
    span.step_by(step_ms).map(|at_ms| request(at_ms, key, kind, 1)).collect()
}

/// Gives the requests their revisions, and puts the newest first.
fn history(mut requests: Vec<LogEntry>) -> Vec<LogEntry> {
    requests.sort_by_key(|request| request.last_ms);
    (2..).zip(&mut requests).for_each(|(at, request)| (request.first_revision, request.last_revision) = (at, at));
    requests.reverse();
    requests
}

/// Reads all pages, each of which scans at most `scanned` revisions.
fn log(mut requests: &[LogEntry], limit: usize, scanned: usize) -> Vec<LogEntry> {
    let mut entries = Vec::new();
    while !requests.is_empty() {
        let mut page = LogPage::default();
        requests.iter().take(scanned).for_each(|request| page.push(request.clone()));
        let (found, cut) = page.finish(limit);
        assert!((1..=limit).contains(&found.len()));
        let read = cut.map_or(scanned, |cut| requests.partition_point(|request| request.last_revision > cut));
        requests = &requests[read.min(requests.len())..];
        append_page(&mut entries, found);
    }
    entries
}

fn rows(requests: &[LogEntry], scanned: usize) -> Vec<String> {
    let row = |entry: &LogEntry| {
        let [first, last] = [entry.first_ms, entry.last_ms].map(|at_ms| at_ms.saturating_sub(START_MS) / 1_000);
        format!("{first}-{last}s {:?} {} {}", Kind::of(entry), writes(entry), entry.common_prefix.escape_ascii())
    };
    log(requests, 1_000, scanned).iter().map(row).collect()
}

#[test]
fn deletes_amid_steady_puts_are_one_burst_each() {
    let deletes =
        [every(50, 200_010..230_000, "/a/k", Kind::Deletes), vec![request(400_010, "/a/", Kind::Deletes, 900)]];
    let all = history([every(100, 0..600_000, "/a/x", Kind::Puts), deletes.concat()].concat());
    for scanned in [usize::MAX, 700] {
        let expected = ["0-599s Puts 6000 /a/x", "400-400s Deletes 900 /a/", "200-229s Deletes 600 /a/k"];
        assert_eq!(rows(&all, scanned), expected);
    }
}

#[test]
fn directories_and_expiries_are_apart_although_they_interleave() {
    let loops = [
        ("/a/db/k", Kind::Deletes),
        ("/a/tmp/k", Kind::Deletes),
        ("/a/db/lock", Kind::Leased),
        ("/a/x", Kind::Deletes),
    ];
    let mut all = Vec::from_iter((0..).zip(loops).flat_map(|(at, (key, kind))| every(100, at..5_000, key, kind)));
    let expected =
        ["0-4s Deletes 50 /a/x", "0-4s Leased 50 /a/db/lock", "0-4s Deletes 50 /a/tmp/k", "0-4s Deletes 50 /a/db/k"];
    assert_eq!(rows(&history(all.clone()), usize::MAX), expected);
    all.push(request(5_000, "/a/", Kind::Deletes, 2));
    assert_eq!(rows(&history(all), usize::MAX)[1..], expected);
}

#[test]
fn a_few_deletes_stand_out_of_steady_ones_with_another_stem() {
    let mistake = (0..3).map(|number| request(5_010 + number, &format!("/web/c{number}"), Kind::Deletes, 1));
    let steady = (0..40).map(|number| request(number * 500, &format!("/web/tmp{number}"), Kind::Deletes, 1));
    assert_eq!(
        rows(&history(steady.chain(mistake).collect()), usize::MAX),
        ["0-19s Deletes 40 /web/tmp", "5-5s Deletes 3 /web/c"]
    );
    let names =
        ["db", "host", "port", "password", "user"].map(|name| request(0, &format!("/web/{name}"), Kind::Deletes, 1));
    assert_eq!(rows(&history(names.to_vec()), usize::MAX), ["0-0s Deletes 5 /web/"]);
}

#[test]
fn a_loop_over_many_directories_is_one_burst() {
    let users = (0..500).map(|number| request(number * 10, &format!("/users/{number}/name"), Kind::Deletes, 1));
    let all = history(users.chain([request(2_000, "/tokens/stolen", Kind::Deletes, 1)]).collect());
    assert_eq!(rows(&all, usize::MAX), ["0-4s Deletes 500 /users/", "2-2s Deletes 1 /tokens/stolen"]);
}

#[test]
fn a_spike_and_a_large_request_stand_out_of_steady_deletes() {
    let mistakes =
        [every(20, 100_950..103_000, "/a/k", Kind::Deletes), vec![request(200_500, "/a/", Kind::Deletes, 900)]];
    let all = history([every(1_000, 1_000..300_000, "/a/q", Kind::Deletes), mistakes.concat()].concat());
    let found = rows(&all, usize::MAX);
    assert_eq!(found.len(), 7, "{found:?}");
    assert_eq!([&found[2], &found[5]], ["200-200s Deletes 900 /a/", "100-103s Deletes 107 /a/"]);
}

#[test]
fn slow_steady_writes_make_few_rows_and_hide_no_spike() {
    let week = every(300_000, 0..7 * 24 * 3_600_000, "/a/q", Kind::Deletes);
    let found = rows(&history([week, vec![request(1_000_000, "/a/", Kind::Deletes, 50)]].concat()), usize::MAX);
    assert_eq!(found.len(), 7, "{found:?}");
    assert_eq!([&found[0], &found[5]], ["604500-604500s Deletes 1 /a/q", "1000-1000s Deletes 50 /a/"]);
    let expiries = history(every(5_000, 0..100_000, "/a/q", Kind::Leased));
    assert_eq!(rows(&expiries, usize::MAX), ["95-95s Leased 1 /a/q", "0-90s Leased 19 /a/q"]);
}

#[test]
fn revisions_without_times_are_grouped_by_their_distance() {
    let deletes = vec![request(100, "a", Kind::Deletes, 5), request(900, "b", Kind::Deletes, 7)];
    let mut all = history([every(1, 0..1_000, "p", Kind::Puts), deletes].concat());
    all[10..].iter_mut().for_each(|entry| (entry.first_ms, entry.last_ms) = (0, 0));
    assert_eq!(rows(&all, usize::MAX), ["0-0s Puts 10 p", "0-0s Puts 990 p", "0-0s Deletes 7 b", "0-0s Deletes 5 a"]);
}

#[test]
fn every_request_is_in_one_burst_that_names_no_other_however_the_pages_are_cut() {
    const KEYS: [&str; 13] =
        ["/a/tmp", "/a/tmp1", "/a/t", "", "/", "/a", "/a/", "/a/b", "/a/b/", "/a/b/c", "/a/c", "/b/x/y", "b"];
    for seed in kuorum_base::seed::range(0..200) {
        let (random, mut at_ms) = (&mut StdRng::seed_from_u64(seed), 0);
        let keys = Vec::from_iter(KEYS.into_iter().filter(|_| random.random_bool(0.6)).chain(["/c/d"]));
        let kinds = &[Kind::Puts, Kind::Deletes, Kind::Leased, Kind::Both][..random.random_range(2..=4)];
        let count = random.random_range(1..300);
        let next = |_| {
            at_ms += [0, 30, 30, 400, 400, 3_000, 40_000].choose(random).unwrap();
            let size = *[1, 1, 1, 1, 1, 60].choose(random).unwrap();
            request(at_ms, keys.choose(random).unwrap(), *kinds.choose(random).unwrap(), size)
        };
        let all = history((0..count).map(next).collect());
        let entries = log(&all, *[1, 3, 100].choose(random).unwrap(), random.random_range(1..400));
        assert!(entries.is_sorted_by_key(|entry| Reverse(entry.last_revision)), "seed {seed}");
        assert_eq!(entries.iter().map(writes).sum::<u64>(), all.iter().map(writes).sum::<u64>(), "seed {seed}");
        for entry in &entries {
            let is_named = |request: &&LogEntry| {
                overlap(entry, request)
                    && (writes(request) > 1 || request.common_prefix.starts_with(&entry.common_prefix))
            };
            assert_eq!(sum(&Vec::from_iter(all.iter().filter(is_named))).as_ref(), Some(entry), "seed {seed}");
        }
    }
}
