//! Sizes as text. Each function is one style, and commands and messages keep their style between releases.

/// The binary units, each with its power of two.
pub const BINARY_UNITS: [(&str, u32); 4] = [("KiB", 10), MEBIBYTE, ("GiB", 30), ("TiB", 40)];
const MEBIBYTE: (&str, u32) = ("MiB", 20);
const DECIMAL_UNITS: [&str; 7] = ["B", "kB", "MB", "GB", "TB", "PB", "EB"];

/// The usual style: the largest unit that fits, rounded down to one decimal, as in `1.5 KiB`.
pub fn size_text(bytes: u64) -> String {
    match BINARY_UNITS.into_iter().rev().find(|(_, shift)| bytes >> shift > 0) {
        None => format!("{bytes} B"),
        Some(unit) => in_unit(bytes, unit),
    }
}

/// Always in MiB, so that the sizes in one sentence are easy to compare: `2048.0 MiB`.
pub fn mebibytes(bytes: u64) -> String {
    in_unit(bytes, MEBIBYTE)
}

/// Rounded up to whole MiB: `3 MiB`.
pub fn whole_mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(1 << 20))
}

/// In bytes, and in the largest unit from MiB up that divides them: `2 GiB (2147483648 bytes)`.
pub fn exact(bytes: u64) -> String {
    match BINARY_UNITS[1..].iter().rev().find(|(_, shift)| bytes.trailing_zeros() >= *shift) {
        None => format!("{bytes} bytes"),
        Some((unit, shift)) => format!("{} {unit} ({bytes} bytes)", bytes >> shift),
    }
}

/// The style of etcdutl: powers of 1000, with a decimal below ten, as in `20 kB`. As in Go, the size is first
/// rounded to tenths, and then a half goes to the even number.
pub fn etcdutl(bytes: u64) -> String {
    let power = bytes.checked_ilog(1_000).unwrap_or(0);
    let unit = DECIMAL_UNITS[power as usize];
    let scale = 1_000_u128.pow(power);
    let tenths = (u128::from(bytes) * 10 + scale / 2) / scale;
    let whole = tenths / 10;
    let rest = tenths % 10;
    match whole {
        _ if power == 0 => format!("{bytes} B"),
        0..10 => format!("{whole}.{rest} {unit}"),
        _ => {
            let is_up = rest > 5 || (rest == 5 && whole % 2 == 1);
            format!("{} {unit}", whole + u128::from(is_up))
        }
    }
}

fn in_unit(bytes: u64, (unit, shift): (&str, u32)) -> String {
    let tenths = (u128::from(bytes) * 10) >> shift;
    format!("{}.{} {unit}", tenths / 10, tenths % 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_style_has_its_units_and_its_rounding() {
        assert_eq!([900, 1_536, 5 << 30].map(size_text), ["900 B", "1.5 KiB", "5.0 GiB"]);
        assert_eq!([(1 << 20) - 1, 2 << 30].map(mebibytes), ["0.9 MiB", "2048.0 MiB"]);
        assert_eq!([1, 2 << 20].map(whole_mebibytes), ["1 MiB", "2 MiB"]);
        assert_eq!([1_024, 2 << 30].map(exact), ["1024 bytes", "2 GiB (2147483648 bytes)"]);
    }

    #[test]
    fn sizes_are_rounded_as_by_etcdutl() {
        assert_eq!(
            [0, 999, 9_949, 20_480, 106_496, 913_408, 1_000_000, u64::MAX].map(etcdutl),
            ["0 B", "999 B", "9.9 kB", "20 kB", "106 kB", "913 kB", "1.0 MB", "18 EB"]
        );
    }
}
