//! The process metrics that Prometheus' Go client exports. Each scrape reads them from /proc.
//!
//! They are appended as text to the recorder's output, because CPU seconds are a fractional counter, which the recorder
//! lacks. Values that the OS does not report are omitted, never exported as zero.

pub(super) mod threads;

use std::fmt::Write as _;
use std::fs;
use std::time::Duration;

/// Clock ticks in /proc are hundredths of a second on every Linux (USER_HZ).
const TICKS_PER_SECOND: f64 = 100.0;

/// Appends all readable values. An unreadable file leaves its lines out.
pub(super) fn append(text: &mut String) {
    if let Ok(stat) = fs::read_to_string("/proc/self/stat") {
        append_stat(text, &stat);
    }
    append_descriptors(text);
    if let Ok(devices) = fs::read_to_string("/proc/self/net/dev") {
        append_network(text, &devices);
    }
}

/// The CPU time that a process has used, in all its threads.
pub fn cpu_time_of(process_id: u32) -> Option<Duration> {
    cpu_seconds(&fs::read_to_string(format!("/proc/{process_id}/stat")).ok()?).map(Duration::from_secs_f64)
}

/// The CPU time that this process has used, in all its threads.
pub fn own_cpu_time() -> Option<Duration> {
    cpu_seconds(&fs::read_to_string("/proc/self/stat").ok()?).map(Duration::from_secs_f64)
}

/// The resident memory of this process.
pub fn resident_bytes() -> Option<u64> {
    // The status file reports KiB, whereas the stat file counts pages of unknown size.
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: u64 = resident.trim_end_matches("kB").trim().parse().ok()?;
    Some(kib * 1024)
}

fn cpu_seconds(stat: &str) -> Option<f64> {
    Some((stat_field(stat, 14)? + stat_field(stat, 15)?) / TICKS_PER_SECOND)
}

/// A field by its number in proc_pid_stat(5).
fn stat_field(stat: &str, number: usize) -> Option<f64> {
    // Field 2 is the command name in parentheses, which may contain anything. The rest starts with field 3.
    stat.rsplit_once(')')?.1.split_ascii_whitespace().nth(number - 3)?.parse().ok()
}

fn append_stat(text: &mut String, stat: &str) {
    let field = |number| stat_field(stat, number);
    if let Some(seconds) = cpu_seconds(stat) {
        line(text, "process_cpu_seconds_total", "counter", "CPU time used, user and system.", seconds);
    }
    if let Some(bytes) = field(23) {
        line(text, "process_virtual_memory_bytes", "gauge", "Virtual memory in bytes.", bytes);
    }
    if let Some(bytes) = resident_bytes() {
        #[expect(clippy::cast_precision_loss, reason = "a size of memory is far below 2^53")]
        let bytes = bytes as f64;
        line(text, "process_resident_memory_bytes", "gauge", "Resident memory in bytes.", bytes);
    }
    let booted = fs::read_to_string("/proc/stat").ok().and_then(|stat| {
        stat.lines().find_map(|line| line.strip_prefix("btime ")).and_then(|seconds| seconds.trim().parse::<f64>().ok())
    });
    if let (Some(booted), Some(started)) = (booted, field(22)) {
        let seconds = booted + started / TICKS_PER_SECOND;
        line(text, "process_start_time_seconds", "gauge", "Unix time at which the process started.", seconds);
    }
}

fn append_descriptors(text: &mut String) {
    if let Ok(entries) = fs::read_dir("/proc/self/fd") {
        #[expect(clippy::cast_precision_loss, reason = "a count of open files is far below 2^53")]
        let open = entries.count() as f64;
        line(text, "process_open_fds", "gauge", "Open file descriptors.", open);
        line(text, "os_fd_used", "gauge", "Open file descriptors.", open);
    }
    if let Some(limit) = limit("Max address space") {
        line(text, "process_virtual_memory_max_bytes", "gauge", "The limit of virtual memory in bytes.", limit);
    }
    if let Some(limit) = limit("Max open files") {
        line(text, "process_max_fds", "gauge", "The limit of open file descriptors.", limit);
        line(text, "os_fd_limit", "gauge", "The limit of open file descriptors.", limit);
    }
}

fn append_network(text: &mut String, devices: &str) {
    let (mut received, mut sent) = (0.0, 0.0);
    for device in devices.lines().filter_map(|line| line.split_once(':')) {
        let columns: Vec<f64> = device.1.split_ascii_whitespace().filter_map(|column| column.parse().ok()).collect();
        received += columns.first().unwrap_or(&0.0);
        sent += columns.get(8).unwrap_or(&0.0);
    }
    line(text, "process_network_receive_bytes_total", "counter", "Bytes the host's interfaces received.", received);
    line(text, "process_network_transmit_bytes_total", "counter", "Bytes the host's interfaces sent.", sent);
}

/// A resource limit by its name in /proc/self/limits. `None` if it is not listed.
#[expect(clippy::cast_precision_loss, reason = "a gauge is a float; unlimited is exported as 2^64")]
fn limit(name: &str) -> Option<f64> {
    let limits = fs::read_to_string("/proc/self/limits").ok()?;
    let line = limits.lines().find_map(|line| line.strip_prefix(name))?;
    match line.split_ascii_whitespace().next()? {
        "unlimited" => Some(u64::MAX as f64),
        number => number.parse::<u64>().ok().map(|limit| limit as f64),
    }
}

fn line(text: &mut String, name: &str, kind: &str, help: &str, value: f64) {
    writeln!(text, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}").expect("a String takes any text");
}
