//! Reads what the user enters: times, confirmations and JSON. JSON is refused if parsing would change
//! it.

use std::collections::HashSet;
use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use serde_json::{Number, Value};

use crate::output::{Outcome, warn};

/// Maximum length of a value on standard input, in bytes. No config allows half as much.
const MAX_INPUT_BYTES: u64 = 64 << 20;

pub fn parse_seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.strip_suffix('s').unwrap_or(text).parse().ok();
    let duration = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    duration.ok_or("write a number of seconds, such as 2.5")
}

/// Asks whether to continue despite a risk. Fails without a terminal.
pub fn confirm(risk: &str) -> Outcome {
    if !io::stdin().is_terminal() {
        return Err(format!("{risk}; pass --yes to continue").into());
    }
    warn(format!("{risk}. Continue? [y/N]"));
    let answer = io::stdin().lines().next().and_then(Result::ok).unwrap_or_default();
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err("nothing has changed".to_string().into()),
    }
}

/// Parses a value that a client has stored. If this would change it, returns its JSON as a text.
pub fn parse_stored(json: &str) -> Value {
    parse_exactly(json).unwrap_or_else(|_| json.into())
}

/// Parses an argument, or standard input for `-`.
pub fn parse(argument: &str) -> Result<Value, String> {
    match argument {
        "-" => io::read_to_string(io::stdin().lock().take(MAX_INPUT_BYTES))
            .map_err(|error| format!("cannot read the value from standard input: {error}"))
            .and_then(|json| parse_exactly(&json)),
        json => parse_exactly(json),
    }
}

fn parse_exactly(json: &str) -> Result<Value, String> {
    let value = serde_json::from_str(json).map_err(|error| match error.to_string() {
        text if text.starts_with("recursion limit") => {
            "the value has more than 127 levels of arrays and objects".to_string()
        }
        text => format!("the value is not JSON: {text}; write a text as '\"text\"'"),
    })?;
    check_keys_and_numbers(json)?;
    Ok(value)
}

/// Reads the text of valid JSON, because a `Value` has lost repeated keys and further digits.
fn check_keys_and_numbers(json: &str) -> Result<(), String> {
    let mut open_objects = Vec::new();
    let (mut rest, mut last_string) = (json, "");
    while let Some(first) = rest.bytes().next() {
        let token;
        (token, rest) = rest.split_at(token_length(rest));
        match first {
            b'"' => last_string = token,
            b'{' => open_objects.push(HashSet::new()),
            b'}' => drop(open_objects.pop()),
            b':' => {
                let key: String = serde_json::from_str(last_string).expect("the JSON is valid");
                if let Some(key) = open_objects.last_mut().and_then(|keys| keys.replace(key)) {
                    return Err(format!("an object in the value has the key {key:?} twice"));
                }
            }
            b'-' | b'0'..=b'9' => check_number(token)?,
            _ => {}
        }
    }
    Ok(())
}

/// Returns the length of the string or the number at the start of valid JSON, and otherwise 1.
fn token_length(json: &str) -> usize {
    let bytes = json.as_bytes();
    match bytes[0] {
        b'"' => {
            let mut end = 1;
            while bytes[end] != b'"' {
                end += if bytes[end] == b'\\' { 2 } else { 1 };
            }
            end + 1
        }
        b'-' | b'0'..=b'9' => {
            bytes.iter().take_while(|byte| byte.is_ascii_digit() || b"+-.eE".contains(byte)).count()
        }
        _ => 1,
    }
}

/// Accepts integers of 64 bits, and other numbers if an `f64` keeps all their digits.
fn check_number(text: &str) -> Result<(), String> {
    let number: Number = serde_json::from_str(text).expect("the JSON is valid");
    let Some(float) = number.as_f64().filter(|_| number.is_f64()) else { return Ok(()) };
    let digits = significant_digits(text);
    // Many programs write 0.1 with 17 digits, as 0.10000000000000001. No `f64` has 800 digits.
    let rounded = format!("{float:.*e}", digits.len().clamp(1, 800) - 1);
    let keeps_digits =
        [rounded, number.to_string()].iter().any(|text| significant_digits(text) == digits);
    let is_integer = !text.contains(['.', 'e', 'E']) && text != "-0";
    match keeps_digits && !is_integer {
        true => Ok(()),
        false => Err(format!("the number {text:.100} would become {number}; write it as a text")),
    }
}

fn significant_digits(number: &str) -> String {
    let mantissa = number.split(['e', 'E']).next().unwrap_or_default();
    mantissa.replace(['-', '.'], "").trim_matches('0').to_string()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn only_numbers_that_change_are_refused() {
        let kept = "0 -0 0.0 1.50 1E2 0e999 5e-324 18446744073709551615 -9223372036854775808";
        for text in kept.split(' ') {
            parse_exactly(text).expect(text);
        }
        let changed = "100000000000000000000 -9223372036854775809 9007199254740993.0 1e-400 7e-324";
        for text in changed.split(' ') {
            assert!(parse_exactly(text).expect_err(text).contains("would become"));
        }
    }

    #[test]
    fn a_key_may_repeat_in_other_objects_and_in_texts() {
        parse_exactly(r#"{"a": {"a": "a", "b": [{"b": true}]}, "b": "ä\":{1e-400\\"}"#).unwrap();
        assert!(parse_exactly(r#"[{"a": {"b": 1, "b" : 1}}]"#).unwrap_err().contains("twice"));
    }

    proptest! {
        #[test]
        fn the_usual_texts_of_a_float_are_accepted(number in any::<f64>(), text in any::<String>()) {
            prop_assume!(number.is_finite());
            let text = Value::from(text);
            let json = format!("{{{text}: [{number:?}, {number:.16e}, {}]}}", Value::from(number));
            prop_assert!(parse_exactly(&json).is_ok(), "{:?}", parse_exactly(&json));
        }
    }
}
