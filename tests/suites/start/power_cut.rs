//! Cuts the power of a starting member before each of its syncs, and starts it again with the same flags. The retry must
//! end as the uninterrupted start does, with every write that was acknowledged.
//!
//! The member is the real binary, with `tests/tools/power-cut` preloaded. An uninterrupted start first lists the cuts that
//! leave different files. The other members and the backup target keep their power.
//!
//! `KUORUM_POWER_CUTS` is the number of cuts of each scenario, which are spread over the whole start. 1000 tries all.

mod outcome;
mod scenario;

use std::fs;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::Duration;

use kuorum_tests::block_on;
use kuorum_tests::hang::{HANG_TIMEOUT, HangDeadline};
use kuorum_tests::member::Member;
use kuorum_tests::plugin_command::run_with;
use kuorum_tests::random::{Random, count, seed};
use kuorum_tests::subject::Subject;

use self::outcome::Outcome;
use self::scenario::{Extras, Scenario, Start};

/// A forced start changes the only copy of the data. With six, its sample has a cut in every span of a third of the start,
/// and in most spans of a quarter.
const USUAL_FORCED_CUTS: usize = 6;
const USUAL_OTHER_CUTS: usize = 2;
/// A forced start mostly waits, so several copies of a scenario share its cuts.
const COPIES_MAX: usize = 4;
/// A retry is cut at one of the first so many cuts.
const EARLY_CUTS: usize = 20;
/// The exit code of a member whose power was cut.
const CUT: i32 = 99;
const POLL: Duration = Duration::from_millis(100);

/// With a backup target, every sample also has this crash before the first and the last sync of such a file. Few other cuts
/// show what these do.
const ALWAYS: [(Start, &str, &str); 5] = [
    // A write is acknowledged, so the directories above the WAL must be durable.
    (Start::Bootstrap, "PowerCut", ".wal"),
    // The inherited history must be saved before the WAL exists.
    (Start::Join, "Kill", "/forced-out.tmp"),
    // The member serves, so its backup state must have the forced start.
    (Start::Force, "PowerCut", "/refused.part"),
    // The retry must know the temporary files of its first attempt.
    (Start::RestoreCommand, "Kill", "/history.tmp"),
    (Start::RestoreCommand, "Kill", "/lock.new/"),
];

const NEITHER: Extras = Extras { has_standby: false, has_backups: false };
const STANDBY: Extras = Extras { has_standby: true, has_backups: false };
const BACKUPS: Extras = Extras { has_standby: false, has_backups: true };
const BOTH: Extras = Extras { has_standby: true, has_backups: true };

#[test]
#[ignore = "slow"]
fn a_bootstrap_survives_each_power_cut() {
    check(Start::Bootstrap, &[NEITHER, BOTH]);
}

#[test]
#[ignore = "slow"]
fn a_join_survives_each_power_cut() {
    check(Start::Join, &[NEITHER, BOTH]);
}

#[test]
#[ignore = "slow"]
fn a_restore_survives_each_power_cut() {
    check(Start::Restore, &[NEITHER, BOTH]);
}

#[test]
#[ignore = "slow"]
fn a_rebuild_survives_each_power_cut() {
    check(Start::Rebuild, &[NEITHER, BOTH]);
}

#[test]
#[ignore = "slow"]
fn a_forced_start_survives_each_power_cut() {
    check(Start::Force, &[NEITHER, STANDBY, BACKUPS, BOTH]);
}

#[test]
#[ignore = "slow"]
fn a_failover_survives_each_power_cut() {
    check(Start::Failover, &[STANDBY, BOTH]);
}

#[test]
#[ignore = "needs etcd"]
fn a_takeover_survives_each_power_cut() {
    check(Start::Takeover, &[NEITHER, BOTH]);
}

#[test]
#[ignore = "needs etcd"]
fn a_takeover_by_a_follower_survives_each_power_cut() {
    check(Start::Follow, &[NEITHER]);
}

#[test]
#[ignore = "slow"]
fn the_restore_command_survives_each_power_cut() {
    check(Start::RestoreCommand, &[NEITHER, BACKUPS]);
}

#[test]
#[ignore = "slow"]
fn the_rebuild_command_survives_each_power_cut() {
    check(Start::RebuildCommand, &[NEITHER]);
}

#[tokio::test]
async fn a_saved_snapshot_is_synced_under_its_final_name() {
    let member = Member::started(&Subject::kuorum(), &[]).await;
    let dir = member.home().join("snapshots");
    fs::create_dir(&dir).unwrap();
    let file = dir.join("saved.db");

    // Sync 0 is that of the content, before the rename.
    let order = format!("1 Kill {}", dir.display());
    let library = scenario::library();
    let variables = [("LD_PRELOAD", library.to_str().unwrap()), ("POWER_CUT", &order)];
    let saved = run_with(&variables, &["snapshot", "save", file.to_str().unwrap(), "--endpoints", &member.endpoint()]);
    assert_eq!(saved.code, CUT, "{saved:?}");
    assert!(dir.with_extension("image").join("saved.db").exists());
}

/// Tries the cuts of a start with each of these extras, side by side.
fn check(start: Start, all_extras: &[Extras]) {
    let is_forced = matches!(start, Start::Force | Start::Failover);
    let wanted = count("KUORUM_POWER_CUTS", if is_forced { USUAL_FORCED_CUTS } else { USUAL_OTHER_CUTS });
    let copies = wanted.div_ceil(USUAL_FORCED_CUTS).min(COPIES_MAX);
    let mut seeds = Random::new(seed("power cuts"));

    std::thread::scope(|scope| {
        for &extras in all_extras {
            for copy in 0..copies {
                let share = Share { wanted, copy, copies };
                let random = Random::new(seeds.number());
                scope.spawn(move || block_on(check_share(start, extras, share, random)));
            }
        }
    });
}

/// The part of a scenario's cuts that one of its copies tries.
#[derive(Clone, Copy)]
struct Share {
    /// The number of cuts of all copies together.
    wanted: usize,
    copy: usize,
    copies: usize,
}

impl Share {
    /// Divides the cuts into equal spans, and draws one cut from each span that belongs to this copy.
    fn draw(self, cuts: &[Cut], random: &mut Random) -> Vec<Cut> {
        let spans = self.wanted.min(cuts.len());
        let mut drawn = Vec::new();
        for span in (self.copy..spans).step_by(self.copies) {
            let first = span * cuts.len() / spans;
            let end = (span + 1) * cuts.len() / spans;
            drawn.push(random.pick(&cuts[first..end]).clone());
        }
        drawn
    }
}

/// A line of the list that the preloaded library writes.
#[derive(Clone, PartialEq, Debug)]
struct Cut {
    /// The number of the sync.
    sync: String,
    crash: String,
    /// The file that was about to be synced.
    before: String,
}

impl Cut {
    /// The beginning of the variable `POWER_CUT` for this cut.
    fn order(&self) -> String {
        format!("{} {}", self.sync, self.crash)
    }
}

async fn check_share(start: Start, extras: Extras, share: Share, mut random: Random) {
    let mut scenario = Scenario::new(start, extras).await;
    let (expected, cuts) = run_uninterrupted(&mut scenario).await;
    assert!(cuts.len() >= EARLY_CUTS, "only {} cuts: the syncs were not intercepted", cuts.len());

    let mut drawn = share.draw(&cuts, &mut random);
    if share.wanted < cuts.len() && extras.has_backups {
        drawn.extend(cuts_of_every_sample(start, &cuts));
    }
    for cut in &drawn {
        let mut history = format!("{}, cut at sync {} of {}", scenario.name(), cut.order(), cut.before);
        eprintln!("{history}");
        scenario.reset().await;
        run_until_cut(&mut scenario, cut, &expected, &history).await;

        // The power may fail again while the retry cleans up.
        if random.one_in(4) {
            let second = random.pick(&cuts[..EARLY_CUTS]);
            history = format!("{history}, and the retry at sync {}", second.order());
            run_until_cut(&mut scenario, second, &expected, &history).await;
        }

        scenario.start_subject(None, &history);
        wait_for(&mut scenario, &history, |outcome| outcome.ends_like(&expected, &history)).await;
        scenario.check_backups(&history).await;
    }
    eprintln!("{}: {} of {} cuts passed", scenario.name(), drawn.len(), cuts.len());
}

/// Returns the cuts of [`ALWAYS`] for this start.
fn cuts_of_every_sample(start: Start, cuts: &[Cut]) -> Vec<Cut> {
    let mut chosen = Vec::new();
    for (_, crash, file) in ALWAYS.into_iter().filter(|(of, ..)| *of == start) {
        let matching: Vec<&Cut> = cuts.iter().filter(|cut| cut.before.contains(file)).collect();
        assert!(!matching.is_empty(), "{start:?} has no cut before a sync of {file}");
        for cut in [matching[0], matching[matching.len() - 1]] {
            chosen.push(Cut { crash: crash.to_owned(), ..cut.clone() });
        }
    }
    chosen.dedup();
    chosen
}

/// Returns the outcome of a start without a cut, and the cuts that it could have had.
async fn run_uninterrupted(scenario: &mut Scenario) -> (Outcome, Vec<Cut>) {
    let history = format!("{} without a cut", scenario.name());
    scenario.reset().await;
    scenario.start_subject(Some("list"), &history);

    let members = scenario.expected_members();
    let outcome = wait_for(scenario, &history, |outcome| outcome.is_complete(&members)).await;
    scenario.check_backups(&history).await;
    scenario.subject().kill();

    let mut cuts = Vec::new();
    for line in fs::read_to_string(scenario.volume().with_extension("cuts")).unwrap().lines() {
        // The kill may have torn the last line.
        if let [sync, crash, before] = line.splitn(3, ' ').collect::<Vec<_>>()[..] {
            cuts.push(Cut { sync: sync.to_owned(), crash: crash.to_owned(), before: before.to_owned() });
        }
    }
    (outcome, cuts)
}

/// Starts the member, and leaves its volume as the cut does. The threads of a member race, so this run may end with
/// fewer syncs than the list has. The member is killed then.
async fn run_until_cut(scenario: &mut Scenario, cut: &Cut, expected: &Outcome, history: &str) {
    let image = scenario.volume().with_extension("image");
    if !scenario.start_subject(Some(&cut.order()), history) {
        return replace_tree(&scenario.volume(), &image);
    }

    let waited = wait_unless_exited(scenario, history, |outcome| outcome.ends_like(expected, history)).await;
    if waited.is_some() {
        scenario.take_backup().await.ok();
    }

    let exit = scenario.subject().exit_status();
    scenario.subject().kill();
    match exit {
        Some(status) => {
            assert_eq!(status.code(), Some(CUT), "{history}: the member has exited before the cut");
            replace_tree(&scenario.volume(), &image);
        }
        // The kill may have come while the image was saved.
        None => drop(fs::remove_dir_all(image)),
    }
}

/// Waits until `check` accepts the outcome, and returns that outcome. The member must not exit.
async fn wait_for(scenario: &mut Scenario, history: &str, check: impl Fn(&Outcome) -> Result<(), String>) -> Outcome {
    let outcome = wait_unless_exited(scenario, history, check).await;
    outcome.unwrap_or_else(|| panic!("{history}: the member has exited\n{}", scenario.subject().log_tail()))
}

/// Like [`wait_for`], but returns `None` once the member has exited.
async fn wait_unless_exited(
    scenario: &mut Scenario,
    history: &str,
    check: impl Fn(&Outcome) -> Result<(), String>,
) -> Option<Outcome> {
    let deadline = HangDeadline::after(HANG_TIMEOUT);
    while scenario.subject().is_running() {
        let difference = match Outcome::observe(scenario, history).await {
            Ok(outcome) => match check(&outcome) {
                Ok(()) => return Some(outcome),
                Err(difference) => difference,
            },
            Err(status) => status.to_string(),
        };
        assert!(!deadline.has_passed(), "{history}: {difference}");
        tokio::time::sleep(POLL).await;
    }
    None
}

/// Moves the files of `image` into `dir`, and removes all others. A directory that both have keeps its inode, by which a
/// member tells its data directory from a copy.
fn replace_tree(dir: &Path, image: &Path) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if !path.is_dir() {
            fs::remove_file(path).unwrap();
        } else if !image.join(path.file_name().unwrap()).is_dir() {
            fs::remove_dir_all(path).unwrap();
        }
    }

    for entry in fs::read_dir(image).unwrap() {
        let from = entry.unwrap().path();
        let to = dir.join(from.file_name().unwrap());
        if from.is_dir() {
            fs::DirBuilder::new().recursive(true).mode(0o700).create(&to).unwrap();
            replace_tree(&to, &from);
        } else {
            fs::rename(from, to).unwrap();
        }
    }
    fs::remove_dir(image).unwrap();
}
