//! `make figures` measures the rows that the manual quotes, in one run, and writes them into its pages.
//!
//! A page has a place for a table between `<!-- figures: NAME -->` and `<!-- end -->`. The tables are fixed in
//! [`tables`], so a row stays whichever store wins it. No page changes unless every figure was measured.

mod tables;

use std::fmt::Write as _;
use std::time::Duration;

use kuorum_tests::subject::workspace;
use kuorum_tests::{clock, process};

use self::tables::{Figure, Line, Lines, TABLES, Table};
use super::report::{Report, significant};
use super::servers;
use super::stages::{Plan, thousands};

const MANUAL: &str = "node/docs/performance.md";
const README: &str = "README.md";
const METHOD: &str = "method";
const END: &str = "<!-- end -->";
/// A smaller ratio is within the noise of a virtual machine.
const RATIO_MIN: f64 = 1.15;

/// The circumstances that the pages state.
pub(crate) struct Run {
    etcd: String,
    method: String,
}

impl Run {
    pub(crate) fn of(plan: &Plan, [kuorum, etcd]: [String; 2]) -> Self {
        let cpus = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = cpus.lines().find_map(|line| line.strip_prefix("model name")?.split_once(": "));
        let environment =
            std::env::vars_os().map(|(name, value)| (name.display().to_string(), value.display().to_string()));
        let method = format!(
            "| this run | |\n|---|---|\n| date | {} |\n| stores | {kuorum} and {etcd} |\n| machine | {} cores, {} |\n\
             | turns | {} of {:?} for each store |\n| flags that are not defaults | `{}` |\n",
            clock::date().split('T').next().unwrap_or_default(),
            process::cores(),
            model.map_or("of an unknown model", |(_, model)| model),
            plan.alternations,
            plan.measured,
            servers::settings(environment).join(" "),
        );
        Self { etcd, method }
    }
}

/// Selects the rows of the tables, at the sizes that their labels state.
pub(crate) fn configure(plan: &mut Plan) {
    let rows = TABLES.iter().flat_map(|table| match table.lines {
        Lines::Figures(lines) => Vec::from_iter(lines.iter().map(|line| line.row)),
        Lines::Loads(rows) => rows.to_vec(),
    });
    plan.only.extend(rows.map(|row| format!("^{row}$")));
    plan.writes_figures = true;
    plan.measured = Duration::from_secs(3);
    plan.copies_bytes = 1_000_000_000;
}

/// Fails before a long run if a page has no place for a table.
pub(crate) fn check_pages() -> Result<(), String> {
    let places = TABLES.iter().map(|table| (table.page, table.name)).chain([(MANUAL, METHOD)]);
    places.into_iter().try_for_each(|(page, name)| fill(page, &read(page)?, name, "").map(drop))
}

pub(crate) fn write(report: &Report, run: &Run) -> Result<(), String> {
    let mut pages = Vec::new();
    for page in [MANUAL, README] {
        let mut text = read(page)?;
        if page == MANUAL {
            text = fill(page, &text, METHOD, &run.method)?;
        }
        for table in TABLES.iter().filter(|table| table.page == page) {
            text = fill(page, &text, table.name, &render(table, report, &run.etcd)?)?;
        }
        pages.push((workspace().join(page), text));
    }
    pages
        .iter()
        .try_for_each(|(path, text)| std::fs::write(path, text).map_err(|error| format!("{}: {error}", path.display())))
}

fn read(page: &str) -> Result<String, String> {
    std::fs::read_to_string(workspace().join(page)).map_err(|error| format!("{page}: {error}"))
}

/// Replaces the table of that name in a page's text.
fn fill(page: &str, text: &str, name: &str, table: &str) -> Result<String, String> {
    let start = format!("<!-- figures: {name} -->");
    let parts = text.split_once(&start).and_then(|(before, rest)| Some((before, rest.split_once(END)?.1)));
    let (before, after) = parts.ok_or_else(|| format!("{page} lacks the lines {start} and {END}"))?;
    Ok(format!("{before}{start}\n\n{table}\n{END}{after}"))
}

fn render(table: &Table, report: &Report, etcd: &str) -> Result<String, String> {
    let mut text = String::new();
    match table.lines {
        Lines::Figures(lines) => {
            text += &format!("| {} | Kuorum | {etcd} | better |\n|---|---:|---:|---|\n", table.heading);
            for Line { label, row, figure } in lines {
                let ours = figure.of(report, row, "kuorum")?;
                let cells = if figure.is_compared {
                    let theirs = figure.of(report, row, "etcd")?;
                    format!("{} | {}", figure.text(theirs), figure.verdict(ours, theirs))
                } else {
                    "|".to_owned()
                };
                writeln!(text, "| {label} | {} | {cells} |", figure.text(ours)).expect("a string grows");
            }
        }
        Lines::Loads(rows) => {
            text += &format!("| {} | per second | better | p99 | CPU | RSS |\n", table.heading);
            text += "|---|---:|---|---:|---:|---:|\n";
            for row in rows {
                let both = |figure: Figure| {
                    Ok::<_, String>([figure.of(report, row, "kuorum")?, figure.of(report, row, "etcd")?])
                };
                let [rate, p99, cpu, rss] = [Figure::RATE, Figure::P99, Figure::CPU, Figure::RSS]
                    .map(|figure| both(figure).map(|values| values.map(|value| figure.text(value)).join(" / ")));
                let [ours, theirs] = both(Figure::RATE)?;
                let verdict = Figure::RATE.verdict(ours, theirs);
                writeln!(text, "| {row} | {} | {verdict} | {} | {} | {} |", rate?, p99?, cpu?, rss?)
                    .expect("a string grows");
            }
        }
    }
    Ok(text)
}

impl Figure {
    fn of(self, report: &Report, row: &str, server: &str) -> Result<f64, String> {
        report.median_of(row, server, self.value).ok_or_else(|| format!("'{row}' has no figure of {server}"))
    }

    /// The value with three significant digits, and its unit.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "figures are small and positive")]
    fn text(self, value: f64) -> String {
        if self.unit == " ms" && value >= 1_000.0 {
            return format!("{} s", significant(value / 1_000.0));
        }
        let step = 10_f64.powf(value.log10().floor() - 2.0);
        let number =
            if value < 1_000.0 { significant(value) } else { thousands(((value / step).round() * step) as u64) };
        number + self.unit
    }

    /// Names the better store, and by how much it is.
    fn verdict(self, ours: f64, theirs: f64) -> String {
        let ratio = ours.max(theirs) / ours.min(theirs);
        let times = if ratio < 10.0 {
            format!("{ratio:.1}×")
        } else {
            format!("{}×", Figure::RATE.text(ratio.round()).trim_end_matches(".0"))
        };
        if ratio.is_nan() || ratio < RATIO_MIN {
            "neither".to_owned()
        } else if (ours > theirs) == self.is_more_better {
            format!("Kuorum, {times}")
        } else {
            format!("**etcd, {times}**")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::Measure;

    const WAIT: Table = Table {
        page: README,
        name: "wait",
        heading: "wait",
        lines: Lines::Figures(&[Line { label: "a restart", row: "restart", figure: Figure::WAIT }]),
    };

    fn waits(waits: &[(&'static str, u64)]) -> Result<String, String> {
        let mut report = Report::default();
        for (server, ms) in waits {
            report.add("restart", server, Measure::of_wait(Duration::from_millis(*ms), 0));
        }
        render(&WAIT, &report, "etcd 3.7")
    }

    #[test]
    fn a_line_names_the_better_store_and_needs_both() {
        let line =
            |ours, theirs| waits(&[("kuorum", ours), ("etcd", theirs)]).unwrap().lines().last().unwrap().to_owned();
        assert_eq!(line(500, 8_000), "| a restart | 500 ms | 8.00 s | Kuorum, 16× |");
        assert_eq!(line(300, 120), "| a restart | 300 ms | 120 ms | **etcd, 2.5×** |");
        assert_eq!(line(110, 100), "| a restart | 110 ms | 100 ms | neither |");
        assert_eq!(waits(&[("kuorum", 1)]), Err("'restart' has no figure of etcd".to_owned()));
        assert_eq!(Figure::RATE.text(65_291.0), "65,300");
    }

    #[test]
    fn a_table_replaces_only_its_predecessor() {
        let page = "a\n<!-- figures: one -->\nold\n<!-- end -->\nb\n<!-- figures: two -->\n<!-- end -->\n";
        assert_eq!(fill("page", page, "one", "new\n").unwrap(), page.replace("\nold\n", "\n\nnew\n\n"));
        assert!(fill("page", page, "three", "").is_err());
    }

    #[test]
    fn the_pages_have_a_place_for_each_table() {
        assert_eq!(check_pages(), Ok(()));
    }
}
