//! The functions of the interface `calendar`.

use super::LocalTime;
use super::schedule::Window;
use super::zone::Zone;

pub fn local(zone: &str, at_ms: u64) -> Result<LocalTime, String> {
    let zone = Zone::named(zone)?;
    let local = zone.local(at_ms);
    Ok(LocalTime {
        year: local.year().into(),
        month: local.month().unsigned_abs(),
        day: local.day().unsigned_abs(),
        hour: local.hour().unsigned_abs(),
        minute: local.minute().unsigned_abs(),
        second: local.second().unsigned_abs(),
        weekday: local.weekday().to_monday_one_offset().unsigned_abs(),
        offset_s: zone.offset_s((at_ms / 1_000).cast_signed()),
    })
}

pub fn within(window: &str, at_ms: u64) -> Result<bool, String> {
    Ok(Window::parse(window)?.contains(at_ms))
}
