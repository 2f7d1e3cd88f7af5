//! Benchmark rows for a store of many gigabytes under the traffic of Kubernetes, beside one of a tenth of its size.
//!
//! A size counts the values before compression. They have 15 KB, and compress by half. Both stores get the same
//! traffic, and their compactions cover the same number of changes. etcd is left out.
//!
//! One store at a time is on the disk, with one copy of it at most. The steps come in this order:
//!
//! | step | on the disk beside the store |
//! |---|---|
//! | load, compaction, restart | |
//! | new member | its store |
//! | backup | the backup, which is not compressed |
//! | snapshot | the snapshot, which is not compressed either |
//! | restore | the snapshot. The first store is deleted before. |

pub(crate) mod contents;
pub(crate) mod steps;

use super::report::{Measure, Report};
use super::stages::Plan;
use steps::{Cost, LargeStore};

/// Only this begins a `--row` that selects these rows. They take too long to run for `--row restore`.
const SELECTOR: &str = "^large";
/// The large store over the small one.
const SIZE_RATIO: u64 = 10;
/// The peak disk use, in percent of a store's size, and what the WALs and the traffic add.
const DISK_PERCENT: u64 = 170;
const DISK_SPARE_BYTES: u64 = 3_000_000_000;
/// The smallest large store. The small one then has as many pods as the cluster has nodes.
pub(crate) const BYTES_MIN: u64 = 150_000_000;
const MEMORY_RATIO_WANTED: u32 = 3;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Load,
    Compaction,
    Restart,
    NewMember,
    Backup,
    Snapshot,
    Restore,
}

impl Step {
    const ALL: [Self; 7] =
        [Self::Load, Self::Compaction, Self::Restart, Self::NewMember, Self::Backup, Self::Snapshot, Self::Restore];

    fn row(self) -> &'static str {
        match self {
            Self::Load => "large: load",
            Self::Compaction => "large: compaction",
            Self::Restart => "large: restart after kill -9 until the first get",
            Self::NewMember => "large: new member until it has caught up",
            Self::Backup => "large: backup",
            Self::Snapshot => "large: snapshot",
            Self::Restore => "large: restore until the first get",
        }
    }

    /// The most that the large store may take, over the time of the small one.
    fn ratio_wanted(self) -> Option<u32> {
        match self {
            Self::Load | Self::Compaction => None,
            Self::Restart => Some(3),
            Self::NewMember | Self::Backup | Self::Snapshot | Self::Restore => Some(12),
        }
    }
}

/// Runs the wanted rows on both stores, and reports their ratios.
///
/// # Errors
/// A sentence naming the row and what went wrong in it.
pub(crate) fn run(plan: &Plan, report: &mut Report) -> Result<(), String> {
    let steps = wanted_steps(&plan.only);
    if steps.is_empty() {
        return Ok(());
    }
    let Some(large_bytes) = size_that_fits(plan, report)? else { return Ok(()) };
    let small_bytes = large_bytes / SIZE_RATIO;
    let small = measure(plan, report, &steps, small_bytes)?;
    let large = measure(plan, report, &steps, large_bytes)?;
    let sizes = format!("{} over {}", gigabytes(large_bytes), gigabytes(small_bytes));
    for ((step, large), small) in steps.iter().zip(&large).zip(&small) {
        let time = large.took.div_duration_f64(small.took);
        let wanted = step.ratio_wanted().map(|most| format!(" (wanted: at most {most})")).unwrap_or_default();
        let memory = ratio(large.peak_bytes, small.peak_bytes);
        report.say(format!("{}, {sizes}: time {time:.2}{wanted}, memory {memory:.2}.", step.row()));
    }
    let peak_bytes = |costs: &[Cost]| costs.iter().map(|cost| cost.peak_bytes).max().unwrap_or(0);
    let memory = ratio(peak_bytes(&large), peak_bytes(&small));
    report.say(format!("large: peak memory, {sizes}: {memory:.2} (wanted: at most {MEMORY_RATIO_WANTED})."));
    Ok(())
}

/// The steps that these `--row` arguments select, with those that they need.
fn wanted_steps(only: &[String]) -> Vec<Step> {
    let is_selected = |step: Step| {
        let selects = |only: &String| only.starts_with(SELECTOR) && format!("^{}$", step.row()).starts_with(only);
        only.is_empty() || only.iter().any(selects)
    };
    let is_needed = |step: &Step| match step {
        Step::Load => Step::ALL.into_iter().any(is_selected),
        Step::Snapshot => is_selected(Step::Snapshot) || is_selected(Step::Restore),
        Step::Compaction | Step::Restart | Step::NewMember | Step::Backup | Step::Restore => is_selected(*step),
    };
    Step::ALL.into_iter().filter(is_needed).collect()
}

/// The size of the large store. On a small disk, rows that were named take what fits, and a run of all rows none.
fn size_that_fits(plan: &Plan, report: &mut Report) -> Result<Option<u64>, String> {
    let dir = std::env::temp_dir();
    let volume = rustix::fs::statvfs(&dir).map_err(|error| format!("{}: {error}", dir.display()))?;
    let free_bytes = volume.f_bavail * volume.f_frsize;
    let fitting_bytes = free_bytes.saturating_sub(DISK_SPARE_BYTES) / DISK_PERCENT * 100;
    if plan.large_store_bytes <= fitting_bytes {
        return Ok(Some(plan.large_store_bytes));
    }
    let wanted = gigabytes(plan.large_store_bytes);
    let free = gigabytes(free_bytes);
    let problem = format!("large: a store of {wanted} does not fit into the {free} that {} has free", dir.display());
    if plan.only.is_empty() {
        report.say(format!("{problem}, so its rows are left out. `--row {SELECTOR}` takes what fits."));
        return Ok(None);
    }
    if fitting_bytes < BYTES_MIN {
        return Err(format!("{problem}, nor does the smallest one"));
    }
    report.say(format!("{problem}, so it has {}.", gigabytes(fitting_bytes)));
    Ok(Some(fitting_bytes))
}

/// Takes the steps on a new store of this size. Returns the cost of each.
fn measure(plan: &Plan, report: &mut Report, steps: &[Step], bytes: u64) -> Result<Vec<Cost>, String> {
    let mut store = LargeStore::start(plan, bytes)?;
    let take = |step: &Step| {
        let row = format!("{}, {}", step.row(), gigabytes(bytes));
        let cost = match step {
            Step::Load => store.load(),
            Step::Compaction => store.compact(),
            Step::Restart => store.restart(),
            Step::NewMember => store.add_member(),
            Step::Backup => store.back_up(),
            Step::Snapshot => store.save_snapshot(),
            Step::Restore => store.restore(),
        };
        let cost = cost.map_err(|problem| format!("{row}: {problem}\n{}", store.log_tail()))?;
        report.add(&row, "kuorum", Measure::of_wait(cost.took, cost.peak_bytes));
        report.print_row(&row);
        report.say(format!("{row}: {}.", cost.remark));
        Ok(cost)
    };
    steps.iter().map(take).collect()
}

fn gigabytes(bytes: u64) -> String {
    format!("{} GB", ratio(bytes / 1_000_000, 1_000))
}

#[expect(clippy::cast_precision_loss, reason = "sizes of a benchmark stay far below 2^53")]
fn ratio(bytes: u64, other_bytes: u64) -> f64 {
    bytes as f64 / other_bytes as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_their_own_prefix_selects_these_rows() {
        let steps = |only: &str| wanted_steps(&[only.to_owned()]);
        assert_eq!([steps("^large"), wanted_steps(&[])], [Step::ALL; 2]);
        assert_eq!(steps("^large: restore"), [Step::Load, Step::Snapshot, Step::Restore]);
        assert!(["restore", "backup", "^l"].into_iter().all(|only| steps(only).is_empty()));
    }
}
