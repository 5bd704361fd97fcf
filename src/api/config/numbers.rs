//! Converts the values of numeric keys: numbers, numbers in quotes, and durations such as `"5s"`.

use serde_json::Value;

/// Maximum number of digits in a duration. `humantime` panics on a sum of exactly 2^64 seconds,
/// which needs more digits. The longest valid duration has 13 digits in microseconds.
const MAX_DURATION_DIGITS: usize = 16;

/// Returns the value if it is a whole number that is not negative, with or without quotes.
pub(super) fn whole_number(value: &Value) -> Option<u64> {
    /// Greater floating-point numbers may have been rounded.
    const MAX_EXACT: f64 = (1_u64 << 53) as f64;
    match value {
        Value::String(text) if text.bytes().all(|byte| byte.is_ascii_digit()) => text.parse().ok(),
        // Template engines write numbers such as 1e+06.
        Value::Number(number) => number.as_u64().or_else(|| {
            let float = number.as_f64()?;
            ((0.0..MAX_EXACT).contains(&float) && float.fract() == 0.0).then_some(float as u64)
        }),
        _ => None,
    }
}

/// Returns the name of the unit and its length in nanoseconds, if the key is a duration.
pub(super) fn time_unit(key: &str) -> Option<(&'static str, u128)> {
    match key.rsplit('_').next() {
        Some("ms") => Some(("milliseconds", 1_000_000)),
        Some("us") => Some(("microseconds", 1_000)),
        _ => None,
    }
}

/// Returns the value in the unit of the key. A duration must be a whole number of this unit.
pub(super) fn in_unit_of(key: &str, value: &Value) -> Option<u64> {
    whole_number(value).or_else(|| {
        let (_, unit_ns) = time_unit(key)?;
        let digits = |text: &str| text.bytes().filter(u8::is_ascii_digit).count();
        let text = value.as_str().filter(|text| digits(text) <= MAX_DURATION_DIGITS)?;
        let duration_ns = humantime::parse_duration(text).ok()?.as_nanos();
        u64::try_from(duration_ns / unit_ns).ok().filter(|_| duration_ns % unit_ns == 0)
    })
}
