//! Converts the values of numeric keys: numbers, numbers in quotes, and durations such as `"5s"`.

use serde_json::Value;

/// The units of durations, in nanoseconds.
const UNITS: [(&[&str], u128); 6] = [
    (&["us", "µs", "μs"], 1_000),
    (&["ms"], 1_000_000),
    (&["s", "sec", "second", "seconds"], 1_000_000_000),
    (&["m", "min", "minute", "minutes"], 60_000_000_000),
    (&["h", "hour", "hours"], 3_600_000_000_000),
    (&["d", "day", "days"], 86_400_000_000_000),
];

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
        let duration_ns = parse_duration_ns(value.as_str()?)?;
        u64::try_from(duration_ns / unit_ns).ok().filter(|_| duration_ns % unit_ns == 0)
    })
}

/// Parses a duration such as `5s`, `1.5 s` or `1m30s`.
fn parse_duration_ns(text: &str) -> Option<u128> {
    let (mut rest, mut total_ns) = (text.trim(), 0_u128);
    loop {
        let (number, after) = rest.split_at(rest.find(char::is_alphabetic)?);
        let unit_len = after.find(|c: char| !c.is_alphabetic()).unwrap_or(after.len());
        let (unit, after) = after.split_at(unit_len);
        let (_, unit_ns) = UNITS.iter().find(|(names, _)| names.contains(&unit))?;
        let number = number.trim();
        let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
        let digits = whole_number(&format!("{whole}{fraction}").into())?;
        let scale = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
        let scaled_ns = u128::from(digits) * unit_ns;
        total_ns = total_ns.checked_add(scaled_ns / scale).filter(|_| scaled_ns % scale == 0)?;
        if after.is_empty() {
            return Some(total_ns);
        }
        rest = after;
    }
}
