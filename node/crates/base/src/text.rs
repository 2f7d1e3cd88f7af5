//! Makes the text of plugins and servers fit for a log line.

/// Joins several lines into one, without control characters, and cuts it at 1,024 bytes.
pub fn one_line(text: &str) -> String {
    let mut line = text.lines().map(str::trim).filter(|line| !line.is_empty()).collect::<Vec<_>>().join(" ");
    if line.contains(char::is_control) {
        line = line.replace(char::is_control, " ");
    }
    let end = line.floor_char_boundary(line.len().min(1024));
    line.truncate(end);
    line
}
