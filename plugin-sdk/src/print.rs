//! Turns the text of `println!` and the like into log lines. The macros that call this are in `print/std_facade.rs`.

use std::cell::RefCell;
use std::fmt::{self, Write as _};

use crate::host::log::{self, Level};

/// The most lines of one call. Each line is a host call, and a plugin that makes too many of those fails. This is half of
/// the host's limit for one second, so that the message of a panic still fits.
const LINES_MAX: u32 = 50;
/// The host cuts a line here.
const LINE_BYTES_MAX: usize = 4 << 10;

thread_local! {
    static PRINTED: RefCell<Printed> = const { RefCell::new(Printed { unfinished: [String::new(), String::new()], lines: 0 }) };
}

/// The output of the running call.
struct Printed {
    /// The text after the last newline, for each stream.
    unfinished: [String; 2],
    lines: u32,
}

/// The standard output or the standard error.
#[derive(Clone, Copy)]
pub enum Stream {
    /// Its lines have the level info.
    Output,
    /// Its lines have the level warn.
    Error,
}

impl Stream {
    /// Logs each line that the text completes.
    pub fn print(mut self, text: fmt::Arguments<'_>) {
        // Only a value's own `Display` can fail, and that is no reason to fail the call.
        self.write_fmt(text).ok();
    }
}

impl fmt::Write for Stream {
    fn write_str(&mut self, text: &str) -> fmt::Result {
        PRINTED.with_borrow_mut(|printed| printed.append(*self, text));
        Ok(())
    }
}

/// Logs the unfinished lines, and gives the next call its own limit.
pub(crate) fn end_call() {
    PRINTED.with_borrow_mut(|printed| {
        printed.end_line(Stream::Output);
        printed.end_line(Stream::Error);
        printed.lines = 0;
    });
}

impl Printed {
    fn append(&mut self, stream: Stream, text: &str) {
        if self.lines > LINES_MAX {
            return;
        }
        for (index, piece) in text.split('\n').enumerate() {
            if index > 0 {
                self.end_line(stream);
            }
            let line = &mut self.unfinished[stream as usize];
            line.push_str(&piece[..piece.floor_char_boundary(LINE_BYTES_MAX - line.len())]);
        }
    }

    fn end_line(&mut self, stream: Stream) {
        let line = &mut self.unfinished[stream as usize];
        if line.is_empty() {
            return;
        }
        let level = match stream {
            Stream::Output => Level::Info,
            Stream::Error => Level::Warn,
        };
        if self.lines < LINES_MAX {
            log::write(level, line, &[]);
        } else if self.lines == LINES_MAX {
            log::warn("this call prints too many lines, and the rest of them is dropped", &[]);
        }
        self.lines += 1;
        line.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    fn logged() -> Vec<String> {
        testing::log::lines().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn each_stream_has_its_own_lines_and_the_call_ends_the_last() {
        Stream::Output.print(format_args!("a"));
        Stream::Error.print(format_args!("b\n\nc"));
        Stream::Output.print(format_args!("{}\n", 1));
        assert_eq!(logged(), ["warn: b", "info: a1"]);
        end_call();
        assert_eq!(logged(), ["warn: c"]);
    }

    #[test]
    fn a_flood_is_cut_and_the_next_call_prints_again() {
        let long = "€".repeat(LINE_BYTES_MAX);
        (0..2 * LINES_MAX).for_each(|_| Stream::Output.print(format_args!("{long}\n")));
        end_call();
        let lines = testing::log::lines();
        assert_eq!(lines.len(), LINES_MAX as usize + 1);
        assert_eq!(lines[0].message, "€".repeat(LINE_BYTES_MAX / 3));
        assert!(lines[LINES_MAX as usize].message.contains("dropped"));
        Stream::Output.print(format_args!("next\n"));
        assert_eq!(logged(), ["info: next"]);
    }
}
