//! Resource quantities, such as `500m` and `1.5Gi`.

use std::cmp::Ordering;
use std::fmt;

use serde_json::Value;

const NANO: i128 = 1_000_000_000;
/// Suffixes for the powers of 1000 from 10⁻⁹.
const DECIMAL: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];
/// Suffixes for the powers of 1024 from 1.
const BINARY: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

/// An amount with a precision of 10⁻⁹ and the notation that it was written in. Comparisons ignore the notation.
#[derive(Debug, Clone, Copy, Default)]
pub struct Quantity {
    nano: i128,
    notation: Notation,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Notation {
    #[default]
    Decimal,
    Binary,
    Exponent,
}

impl Quantity {
    /// Parses a quantity, rounding away from zero. Returns `None` if it is malformed or exceeds 10²⁹.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        let unsigned = text.strip_prefix(['+', '-']).unwrap_or(text);
        let end = unsigned.find(|character: char| !character.is_ascii_digit() && character != '.');
        let (number, suffix) = unsigned.split_at(end.unwrap_or(unsigned.len()));
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let fraction = if fraction.contains('.') {
            None
        } else {
            Some(fraction.trim_end_matches('0'))
        }?;
        let digits: u128 = format!("0{whole}{fraction}")
            .parse()
            .ok()
            .filter(|_| !number.is_empty())?;
        let (notation, factor, exponent) = parse_suffix(suffix)?;
        let exponent = i64::from(exponent) + 9 - i64::try_from(fraction.len()).ok()?;
        let power = u32::try_from(exponent.unsigned_abs())
            .ok()
            .and_then(|magnitude| 10_u128.checked_pow(magnitude));
        let digits = digits.checked_mul(factor)?;
        let nano = match exponent {
            ..0 => digits.div_ceil(power.unwrap_or(u128::MAX)),
            _ => digits.checked_mul(power?)?,
        };
        let mut nano = i128::try_from(nano).ok()?;
        if notation == Notation::Binary {
            nano = nano.min(i128::from(i64::MAX) * NANO);
        }
        let nano = if text.starts_with('-') { -nano } else { nano };
        Some(Self { nano, notation })
    }

    /// Parses a JSON string or number.
    #[must_use]
    pub fn from_json(value: &Value) -> Option<Self> {
        match value {
            Value::String(text) => Self::parse(text.trim()),
            Value::Number(number) => Self::parse(&number.to_string()),
            _ => None,
        }
    }

    /// Creates a quantity of thousandths, with decimal suffixes.
    #[must_use]
    pub fn from_milli(milli: impl Into<i128>) -> Self {
        let nano = milli.into().saturating_mul(1_000_000);
        let notation = Notation::Decimal;
        Self { nano, notation }
    }

    /// Creates a quantity with binary suffixes.
    #[must_use]
    pub fn from_bytes(bytes: impl Into<i128>) -> Self {
        let nano = bytes.into().saturating_mul(NANO);
        let notation = Notation::Binary;
        Self { nano, notation }
    }

    /// Returns the amount in thousandths, rounded away from zero.
    #[must_use]
    pub fn milli(self) -> i128 {
        self.divided(1_000_000)
    }

    /// Returns the amount, rounded away from zero.
    #[must_use]
    pub fn units(self) -> i128 {
        self.divided(NANO)
    }

    fn divided(self, divisor: i128) -> i128 {
        self.nano / divisor + (self.nano % divisor).signum()
    }
}

/// Returns the notation, a factor and a decimal exponent.
fn parse_suffix(suffix: &str) -> Option<(Notation, u128, i32)> {
    if let Some((_, exponent)) = DECIMAL
        .iter()
        .zip((-9..).step_by(3))
        .find(|(known, _)| **known == suffix)
    {
        return Some((Notation::Decimal, 1, exponent));
    }
    if let Some(power) = BINARY.iter().position(|known| *known == suffix) {
        return Some((Notation::Binary, 1 << (10 * power), 0));
    }
    Some((Notation::Exponent, 1, suffix.strip_prefix(['e', 'E'])?.parse().ok()?))
}

/// Divides by `base` for as long as there is no remainder, at most `steps_max` times. Returns the rest and the number of steps.
fn reduce(mut amount: i128, base: i128, steps_max: usize) -> (i128, usize) {
    let mut steps = 0;
    while steps < steps_max && amount % base == 0 {
        amount /= base;
        steps += 1;
    }
    (amount, steps)
}

/// The canonical form: an integer with the largest suffix that loses no precision.
impl fmt::Display for Quantity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.nano == 0 {
            return formatter.write_str("0");
        }
        if self.notation == Notation::Binary && self.nano % NANO == 0 && self.units().abs() >= 1024 {
            let (amount, steps) = reduce(self.units(), 1024, BINARY.len() - 1);
            return write!(formatter, "{amount}{}", BINARY[steps]);
        }
        let (amount, steps) = reduce(self.nano, 1000, DECIMAL.len() - 1);
        match (self.notation, steps) {
            (Notation::Exponent, 0..=2) => write!(formatter, "{amount}e-{}", 9 - 3 * steps),
            (Notation::Exponent, 4..) => write!(formatter, "{amount}e{}", 3 * steps - 9),
            _ => write!(formatter, "{amount}{}", DECIMAL[steps]),
        }
    }
}

/// Saturates. The sum has the notation of the first operand that is not zero.
impl std::ops::Add for Quantity {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            nano: self.nano.saturating_add(other.nano),
            notation: if self.nano == 0 { other.notation } else { self.notation },
        }
    }
}

impl std::ops::Neg for Quantity {
    type Output = Self;

    fn neg(self) -> Self {
        let nano = self.nano.saturating_neg();
        Self { nano, ..self }
    }
}

impl PartialEq for Quantity {
    fn eq(&self, other: &Self) -> bool {
        self.nano == other.nano
    }
}

impl Eq for Quantity {}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nano.cmp(&other.nano)
    }
}
