//! The data of earlier releases. This build must give the answers that the release itself gave.
//!
//! `golden/releases` has a directory for each release, with archives and transcripts. A transcript has one of the
//! [`steps`] on each line, and the answer indented below it. tests/data/golden/README.md says how a release is added.

mod steps;

use std::path::{Path, PathBuf};

use kuorum_tests::block_on;
use kuorum_tests::subject::workspace;

use steps::Stage;

/// The variable with the directory of a new release. Only its transcripts run then, and missing answers are filled in.
const RECORD_VARIABLE: &str = "KUORUM_GOLDEN_RECORD";
/// The prefix of the transcripts that begin with unfinished work.
const INTERRUPTED: &str = "interrupted-";
const INDENT: &str = "    ";

#[test]
#[ignore = "slow"]
fn the_data_of_every_release_opens_whole() {
    follow_all(|name| !name.starts_with(INTERRUPTED));
}

#[test]
#[ignore = "slow"]
fn joins_rebuilds_and_restores_that_a_release_has_begun_are_finished() {
    follow_all(|name| name.starts_with(INTERRUPTED));
}

/// Follows the transcripts with these names, of all releases.
fn follow_all(is_wanted: fn(&str) -> bool) {
    let recorded = std::env::var_os(RECORD_VARIABLE).map(PathBuf::from);
    let releases = match &recorded {
        Some(release) => vec![release.clone()],
        None => entries(&workspace().join("tests/data/golden/releases")),
    };
    for release in releases {
        let mut transcripts = entries(&release);
        transcripts.retain(|path| path.extension().is_some_and(|extension| extension == "txt"));
        assert!(!transcripts.is_empty(), "{} has no transcript", release.display());
        transcripts.retain(|path| is_wanted(&path.file_name().unwrap().to_string_lossy()));
        for path in transcripts {
            eprintln!("{}", path.display());
            let answered = block_on(follow(&path, |expected| recorded.is_some() && expected.is_empty()));
            if recorded.is_some() {
                std::fs::write(&path, answered).unwrap();
            }
        }
    }
}

/// Takes the steps of a transcript, and compares every answer that `is_open` does not exempt. Returns the transcript
/// with the answers that it got.
async fn follow(path: &Path, is_open: impl Fn(&[&str]) -> bool) -> String {
    let text = std::fs::read_to_string(path).unwrap();
    let mut stage = Stage::new(path.parent().unwrap());
    let mut lines = text.lines().enumerate().peekable();
    let mut answered = String::new();
    while let Some((index, step)) = lines.next() {
        let below = std::iter::from_fn(|| lines.next_if(|(_, line)| line.starts_with(INDENT)));
        let expected: Vec<&str> = below.map(|(_, line)| &line[INDENT.len()..]).collect();
        let mut answer = stage.take(step).await.unwrap_or_else(|status| vec![steps::refusal(&status)]);
        if answer.is_empty() {
            answer.push("ok".to_owned());
        }
        if !is_open(&expected) {
            assert_eq!(answer, expected, "{}:{}: {step}", path.display(), index + 1);
        }
        answered.push_str(&format!("{step}\n{INDENT}{}\n", answer.join(&format!("\n{INDENT}"))));
    }
    answered
}

fn entries(directory: &Path) -> Vec<PathBuf> {
    let mut paths: Vec<PathBuf> = std::fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path()).collect();
    assert!(!paths.is_empty(), "{} is empty", directory.display());
    paths.sort();
    paths
}
