//! Compares numbers exactly, or not at all.
//!
//! A JSON number that is no 64-bit integer becomes a double, and from 2^53 on that may change its integer part. The parser
//! records such doubles for the request. Rounding keeps the order, so only a tie with one of them has no result.
//!
//! The record is thread-local, because CEL's functions and boon's formats are plain function pointers.

use std::{cell::RefCell, cmp::Ordering, collections::BTreeSet};

use crate::budget;

pub(crate) const INEXACT: &str = "a number has too many digits to be compared exactly";
/// 2^53. From here on, several integers share a double.
const LARGE: f64 = 9_007_199_254_740_992.0;
/// 2^64. A larger double stands for its shortest decimal form, so that `1e30` is a power of ten.
const INTEGER_MAX: f64 = 18_446_744_073_709_551_616.0;
/// The cost of finding the digits of a double, or of a long division.
const DIGITS_FUEL: u64 = 10_000;

thread_local! {
    static ROUNDED: RefCell<Rounded> = const { RefCell::new(Rounded::new()) };
}

/// The bits of doubles that differ from the JSON text they came from.
pub(crate) type Rounded = BTreeSet<u64>;

#[derive(Clone, Copy)]
pub(crate) enum Number {
    Integer(i128),
    Double(f64),
}

/// Returns the record, and begins an empty one.
pub(crate) fn take_rounded() -> Rounded {
    ROUNDED.take()
}

pub(crate) fn add_rounded(rounded: &Rounded) {
    ROUNDED.with_borrow_mut(|all| all.extend(rounded));
}

/// Records a large double unless it has the digits of its text.
pub(crate) fn record(double: f64, text: &[u8]) -> Result<(), budget::Exceeded> {
    budget::spend(DIGITS_FUEL)?;
    let mantissa = text.iter().take_while(|byte| !byte.eq_ignore_ascii_case(&b'e'));
    let written: String = mantissa.filter(|byte| byte.is_ascii_digit()).map(|byte| char::from(*byte)).collect();
    if written.trim_matches('0') != Number::Double(double).decimal().0.to_string().trim_matches('0') {
        ROUNDED.with_borrow_mut(|rounded| rounded.insert(double.to_bits()));
    }
    Ok(())
}

impl Number {
    pub(crate) fn of_json(value: &serde_json::Value) -> Option<Self> {
        let number = value.as_number()?;
        number.as_i128().map(Self::Integer).or_else(|| number.as_f64().map(Self::Double))
    }

    pub(crate) fn is_large(self) -> bool {
        self.double().abs() >= LARGE
    }

    pub(crate) fn double(self) -> f64 {
        match self {
            Self::Integer(integer) => integer as f64,
            Self::Double(double) => double,
        }
    }

    /// Drops a fraction, and saturates.
    #[expect(clippy::cast_possible_truncation, reason = "truncation is the purpose")]
    pub(crate) fn integer(self) -> i128 {
        match self {
            Self::Integer(integer) => integer,
            Self::Double(double) => double as i128,
        }
    }

    /// Refuses a double that may be the result of rounding.
    pub(crate) fn exact(self) -> Result<Self, &'static str> {
        match self {
            Self::Double(double) if ROUNDED.with_borrow(|rounded| rounded.contains(&double.to_bits())) => Err(INEXACT),
            Self::Integer(_) | Self::Double(_) => Ok(self),
        }
    }

    /// `None` if either is NaN.
    pub(crate) fn compare(self, other: Self) -> Result<Option<Ordering>, &'static str> {
        if let (Self::Integer(a), Self::Integer(b)) = (self, other) {
            return Ok(Some(a.cmp(&b)));
        }
        match self.double().partial_cmp(&other.double()) {
            Some(Ordering::Equal) if self.is_large() => {
                Ok(Some(self.exact()?.integer().cmp(&other.exact()?.integer())))
            }
            order => Ok(order),
        }
    }

    /// The factor is a positive multiple of 1/1024.
    pub(crate) fn is_multiple_of(self, factor: Self) -> Result<bool, String> {
        if !self.is_large() {
            return Ok(self.double() % factor.double() == 0.0);
        }
        let ((digits, exponent), (divisor, divisor_exponent)) = (self.exact()?.decimal(), factor.exact()?.decimal());
        let zeros = exponent.abs_diff(divisor_exponent);
        budget::spend(DIGITS_FUEL * u64::from(1 + zeros / 16))?;
        if exponent < divisor_exponent {
            let divisor = 10_u128.checked_pow(zeros).and_then(|power| power.checked_mul(divisor));
            return Ok(divisor.is_some_and(|divisor| digits.is_multiple_of(divisor)));
        }
        Ok((0..zeros).fold(digits % divisor, |remainder, _| remainder * 10 % divisor) == 0)
    }

    /// The magnitude of a finite multiple of 1/1024, as digits and a power of ten.
    fn decimal(self) -> (u128, i32) {
        let magnitude = self.double().abs();
        if magnitude.fract() != 0.0 {
            return (Self::Double(magnitude * 1024.0).integer().unsigned_abs() * 5_u128.pow(10), -10);
        }
        if magnitude <= INTEGER_MAX {
            return (self.integer().unsigned_abs(), 0);
        }
        let text = format!("{magnitude:e}").replace('.', "");
        let parts = text.split_once('e').and_then(|(digits, exponent)| {
            let digits: u128 = digits.parse().ok()?;
            Some((digits, exponent.parse::<i32>().ok()? - digits.ilog10().cast_signed()))
        });
        parts.expect("a finite double prints as digits and an exponent")
    }
}

/// Whether all pairs are equal. One that differs decides, whatever the order, even if another has no result.
pub(crate) fn all_equal(pairs: impl Iterator<Item = Result<bool, &'static str>>) -> Result<bool, &'static str> {
    let mut result = Ok(true);
    for pair in pairs {
        if pair == Ok(false) {
            return pair;
        }
        result = result.and(pair);
    }
    result
}

/// Whether some pair is equal, even if another has no result.
pub(crate) fn any_equal(pairs: impl Iterator<Item = Result<bool, &'static str>>) -> Result<bool, &'static str> {
    all_equal(pairs.map(|pair| pair.map(|truth| !truth))).map(|truth| !truth)
}
