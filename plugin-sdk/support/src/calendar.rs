//! Time zones, schedules and retention. The types here mirror those of the same names in `policy.wit`.

pub mod backup_rules;
pub mod calls;
pub mod chains;
pub mod schedule;
#[cfg(test)]
mod tests;
pub mod zone;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Due {
    Full,
    Incremental,
    None,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    pub due: Due,
    pub delete: Vec<String>,
    pub next_call_in_ms: u32,
    pub reason: String,
}

pub struct LocalTime {
    pub year: i32,
    pub month: u8,
    pub day: u8,
    pub hour: u8,
    pub minute: u8,
    pub second: u8,
    pub weekday: u8,
    pub offset_s: i32,
}
