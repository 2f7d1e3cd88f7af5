//! A simulation as an SVG image: charts above each other, with one time axis. Its size does not grow with the period.

use std::collections::BTreeSet;

use kuorum_client::output::sanitize;
use kuorum_client::units::size_text;
use kuorum_policy::plugin_simulator::{AlarmLevel, EventKind, Report, Sample};

use super::Outcome;
use super::table::kind_text;
use super::units::{DAY_MS, span_text, time_text};

/// The layout, in pixels: the image, the left edge and the size of a chart, and the height of a row of events.
const IMAGE_WIDTH: u64 = 980;
const LEFT: u64 = 90;
const WIDTH: u64 = 840;
const HEIGHT: u64 = 110;
const ROW_HEIGHT: u64 = 12;
/// The characters that fit in a line.
const LINE_CHARS_MAX: usize = 140;

/// Colours that stay distinct with the common kinds of colour blindness (Okabe and Ito).
const BLUE: &str = "#0072b2";
const SKY: &str = "#a6d5f2";
const ORANGE: &str = "#e69f00";
const RED: &str = "#d55e00";
const GREY: &str = "#555555";
const GRID: &str = "#e2e2e2";

/// Round times for the ticks of an axis, in seconds.
const TICKS_S: [u64; 11] = [1, 5, 15, 60, 300, 900, 1_800, 3_600, 10_800, 21_600, 43_200];
const TICKS_DAYS: [u64; 9] = [1, 2, 5, 10, 30, 60, 120, 365, 1_825];

struct Canvas<'a> {
    report: &'a Report,
    body: String,
    /// The top of the next chart.
    top: u64,
}

pub(super) fn draw(outcome: &Outcome<'_>) -> String {
    let mut canvas = Canvas { report: &outcome.report, body: String::new(), top: 56 };
    canvas.text(20, 26, r#"font-size="16" font-weight="bold""#, &outcome.title());
    canvas.text(20, 45, &format!(r#"fill="{GREY}""#), &format!("load: {}", outcome.load));
    canvas.history();
    canvas.size(outcome.quota_bytes);
    canvas.alarms();
    if outcome.has_backups() {
        canvas.restore_points();
    } else {
        canvas.heading("Restore points", &[(GREY, "not simulated: the plugin is not a backup schedule")]);
    }
    canvas.events();
    let height = canvas.top + 12;
    let title = escaped(&outcome.title());
    format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{IMAGE_WIDTH}\" height=\"{height}\" viewBox=\"0 0 \
         {IMAGE_WIDTH} {height}\" font-family=\"sans-serif\" font-size=\"11\" role=\"img\">\n<title>{title}</title>\n\
         <rect width=\"100%\" height=\"100%\" fill=\"white\"/>\n{}</svg>\n",
        canvas.body
    )
}

impl Canvas<'_> {
    fn history(&mut self) {
        self.heading("History kept", &[(SKY, "most"), (BLUE, "least")]);
        let peak_ms = self.peak(|sample| sample.history_ms);
        let full = self.value_axis(peak_ms, time_tick(peak_ms / 4), span_text);
        self.area(SKY, full, |sample| sample.history_ms);
        self.line(BLUE, full, |sample| sample.history_ms_min);
        self.time_axis(HEIGHT);
    }

    fn size(&mut self, quota_bytes: u64) {
        let peak = self.peak(|sample| sample.db_bytes);
        // A quota far above the data would flatten the curve.
        let shows_quota = quota_bytes > 0 && quota_bytes / 4 <= peak;
        let quota = format!("quota {}{}", size_text(quota_bytes), if shows_quota { "" } else { ", far above" });
        let legend = [(SKY, "database"), (BLUE, "in use"), (RED, quota.as_str())];
        self.heading("Size", &legend[..if quota_bytes > 0 { 3 } else { 2 }]);
        let peak = if shows_quota { peak.max(quota_bytes) } else { peak };
        let full = self.value_axis(peak, peak.div_ceil(4).next_power_of_two(), size_text);
        self.area(SKY, full, |sample| sample.db_bytes);
        self.line(BLUE, full, |sample| sample.in_use_bytes);
        if shows_quota {
            self.line(RED, full, |_| quota_bytes);
        }
        self.time_axis(HEIGHT);
    }

    fn alarms(&mut self) {
        let is_calm = self.peak(|sample| sample.alarm as u64) == 0;
        self.heading("Alarms", if is_calm { &[(GRID, "none")] } else { &[(ORANGE, "warn"), (RED, "NOSPACE")] });
        self.rectangle(Area { x: LEFT, y: self.top, width: WIDTH, height: ROW_HEIGHT }, GRID);
        for (level, colour) in [(AlarmLevel::Warn, ORANGE), (AlarmLevel::Nospace, RED)] {
            let mut columns = BTreeSet::new();
            let mut from = LEFT;
            for sample in &self.report.series {
                let to = self.x(sample.at_ms);
                columns.extend((from..=to).filter(|_| sample.alarm == level));
                from = to;
            }
            self.row(&columns, colour);
        }
        self.time_axis(ROW_HEIGHT);
    }

    /// Draws each backup from when it is taken until it is deleted, at the height of the points in time that it
    /// restores.
    fn restore_points(&mut self) {
        let Report { start_ms, end_ms, .. } = *self.report;
        self.heading(
            "Restore points",
            &[(BLUE, "full backup"), (SKY, "increments"), (GREY, "up: the point in time that can be restored")],
        );
        let height = 2 * HEIGHT;
        let y = |canvas: &Self, at_ms: u64| canvas.top + height - scaled(at_ms - start_ms, end_ms - start_ms, height);
        for at_ms in self.ticks() {
            self.grid_line(y(self, at_ms), &self.tick_text(at_ms));
        }
        // Backups that fall on the same pixels are drawn once.
        let mut shapes = BTreeSet::new();
        for backup in &self.report.backups {
            let from = self.x(backup.taken_ms);
            let to = self.x(backup.deleted_ms.unwrap_or(end_ms));
            let top = y(self, backup.taken_ms);
            let bottom = y(self, backup.covers_from_ms);
            let area = Area { x: from, y: top, width: (to - from).max(1), height: (bottom - top).max(1) };
            shapes.insert((backup.base.is_none(), area));
        }
        for (is_full, area) in shapes {
            self.rectangle(area, if is_full { BLUE } else { SKY });
        }
        self.time_axis(height);
    }

    /// Draws a row for each kind of event, with a mark wherever one happened.
    fn events(&mut self) {
        let report = self.report;
        self.heading("What happened, and what the host held back", &[]);
        for tally in &report.totals {
            let what = tally.first.what;
            let cause = tally.first.cause;
            let label =
                format!("{} × {}{}{cause}", tally.count, kind_text(what), if cause.is_empty() { "" } else { ": " });
            self.text(LEFT, self.top + 10, "", &label);
            self.top += 14;
            let events = report.events.iter().filter(|event| (event.what, event.cause) == (what, cause));
            let times = events.map(|event| event.at_ms).chain([tally.first.at_ms, tally.last_ms]);
            let colour = match what {
                EventKind::HeldBack => ORANGE,
                EventKind::Failure | EventKind::Quarantine | EventKind::BackupFailed => RED,
                EventKind::WritesRefused | EventKind::WatcherCancelled => RED,
                _ => BLUE,
            };
            self.rectangle(Area { x: LEFT, y: self.top, width: WIDTH, height: ROW_HEIGHT }, GRID);
            self.row(&times.map(|at_ms| self.x(at_ms)).collect(), colour);
            self.top += ROW_HEIGHT + 2;
        }
        self.time_axis(0);
        if report.events_left_out > 0 {
            self.text(
                LEFT,
                self.top,
                "",
                &format!("The last {} events are counted, but not drawn.", report.events_left_out),
            );
        }
    }

    fn heading(&mut self, title: &str, legend: &[(&str, &str)]) {
        self.top += 32;
        self.text(LEFT, self.top - 12, r#"font-size="13" font-weight="bold""#, title);
        let mut x = LEFT + 130;
        for (colour, label) in legend {
            // Grey stands for a remark, which has no swatch.
            if *colour != GREY {
                self.rectangle(Area { x, y: self.top - 21, width: 10, height: 10 }, colour);
            }
            self.text(x + 14, self.top - 12, &format!(r#"fill="{GREY}""#), label);
            x += 34 + 6 * label.len() as u64;
        }
    }

    /// Draws the grid for values up to `peak`. Returns the value at the top.
    fn value_axis(&mut self, peak: u64, tick: u64, text: fn(u64) -> String) -> u64 {
        let ticks = peak.div_ceil(tick).max(1);
        for number in 0..=ticks {
            self.grid_line(self.top + HEIGHT - HEIGHT * number / ticks, &text(number * tick));
        }
        ticks * tick
    }

    fn grid_line(&mut self, y: u64, label: &str) {
        self.rectangle(Area { x: LEFT, y, width: WIDTH, height: 1 }, GRID);
        self.text(LEFT - 6, y + 4, &format!(r#"text-anchor="end" fill="{GREY}""#), label);
    }

    /// Draws the time axis below a chart of this height, and moves on.
    fn time_axis(&mut self, height: u64) {
        self.top += height;
        for at_ms in self.ticks() {
            self.rectangle(Area { x: self.x(at_ms), y: self.top, width: 1, height: 4 }, GREY);
            self.text(
                self.x(at_ms),
                self.top + 15,
                &format!(r#"text-anchor="middle" fill="{GREY}""#),
                &self.tick_text(at_ms),
            );
        }
        self.top += 22;
    }

    fn ticks(&self) -> Vec<u64> {
        let Report { start_ms, end_ms, .. } = *self.report;
        let tick_ms = time_tick((end_ms - start_ms) / 8);
        (0..=(end_ms - start_ms) / tick_ms).map(|number| start_ms + number * tick_ms).collect()
    }

    fn tick_text(&self, at_ms: u64) -> String {
        let text = time_text(at_ms);
        match time_tick((self.report.end_ms - self.report.start_ms) / 8) {
            DAY_MS.. => text[..10].to_owned(),
            3_600_000.. => text[5..16].to_owned(),
            _ => text[11..].to_owned(),
        }
    }

    fn peak(&self, value: impl Fn(&Sample) -> u64) -> u64 {
        self.report.series.iter().map(value).max().unwrap_or(0)
    }

    fn x(&self, at_ms: u64) -> u64 {
        LEFT + scaled(at_ms - self.report.start_ms, self.report.end_ms - self.report.start_ms, WIDTH)
    }

    fn points(&self, full: u64, value: impl Fn(&Sample) -> u64) -> String {
        let point = |sample: &Sample| {
            let tenths = (self.top + HEIGHT) * 10 - scaled(value(sample), full, HEIGHT * 10);
            format!("{},{}.{} ", self.x(sample.at_ms), tenths / 10, tenths % 10)
        };
        self.report.series.iter().map(point).collect()
    }

    fn area(&mut self, colour: &str, full: u64, value: impl Fn(&Sample) -> u64) {
        let points = self.points(full, value);
        let bottom = self.top + HEIGHT;
        let right = LEFT + WIDTH;
        self.body += &format!("<polygon points=\"{LEFT},{bottom} {points}{right},{bottom}\" fill=\"{colour}\"/>\n");
    }

    fn line(&mut self, colour: &str, full: u64, value: impl Fn(&Sample) -> u64) {
        let points = self.points(full, value);
        self.body +=
            &format!("<polyline points=\"{points}\" fill=\"none\" stroke=\"{colour}\" stroke-linejoin=\"round\"/>\n");
    }

    /// Fills these columns of a row. Each is drawn two pixels wide, so that a single one shows.
    fn row(&mut self, columns: &BTreeSet<u64>, colour: &str) {
        let columns: Vec<u64> = columns.iter().copied().collect();
        for run in columns.chunk_by(|one, next| next - one <= 2) {
            let width = run[run.len() - 1] - run[0] + 2;
            self.rectangle(Area { x: run[0], y: self.top, width, height: ROW_HEIGHT }, colour);
        }
    }

    fn rectangle(&mut self, Area { x, y, width, height }: Area, colour: &str) {
        self.body += &format!("<rect x=\"{x}\" y=\"{y}\" width=\"{width}\" height=\"{height}\" fill=\"{colour}\"/>\n");
    }

    fn text(&mut self, x: u64, y: u64, attributes: &str, text: &str) {
        let mut shown: String = text.chars().take(LINE_CHARS_MAX).collect();
        shown.extend((shown.len() < text.len()).then_some('…'));
        self.body += &format!("<text x=\"{x}\" y=\"{y}\" {attributes}>{}</text>\n", escaped(&shown));
    }
}

/// A rectangle in pixels. `x` and `y` are its top left corner.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Area {
    x: u64,
    y: u64,
    width: u64,
    height: u64,
}

/// Returns the share `part / whole` of a length.
fn scaled(part: u64, whole: u64, length: u64) -> u64 {
    u64::try_from(u128::from(part.min(whole)) * u128::from(length) / u128::from(whole.max(1))).expect("it is a share")
}

/// Returns the shortest round time that is at least this long.
fn time_tick(least_ms: u64) -> u64 {
    let mut ticks_ms = TICKS_S.map(|seconds| seconds * 1_000).into_iter().chain(TICKS_DAYS.map(|days| days * DAY_MS));
    ticks_ms.find(|tick_ms| *tick_ms >= least_ms).unwrap_or(least_ms)
}

/// Makes untrusted text safe as the content of an XML element.
fn escaped(text: &str) -> String {
    let text = sanitize(text).replace(['\u{fffe}', '\u{ffff}'], " ");
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_stays_text() {
        let plugin = "<script>&\u{1b}[2J\u{ffff}";
        let load = "</text>".to_owned();
        let image = draw(&Outcome {
            warnings: Vec::new(),
            plugin,
            kinds: Vec::new(),
            load,
            quota_bytes: 0,
            report: Report::default(),
        });
        assert!(image.contains("<title>&lt;script&gt;&amp; [2J") && image.contains("load: &lt;/text&gt;<"), "{image}");
        assert!(!image.contains(['\u{1b}', '\u{ffff}']));
    }
}
