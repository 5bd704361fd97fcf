//! Reads what the user enters: times, confirmations and JSON. JSON is refused if a reader would
//! change it.

use std::collections::HashSet;
use std::io::{self, IsTerminal, Read};
use std::time::Duration;

use encoding_rs_io::DecodeReaderBytesBuilder;
use kontiki::Codec;
use kontiki::shared::MAX_VALUE_BYTES;
use serde_json::Value;
use serde_json::value::RawValue;

use crate::json_text::{compact, fits_64_bits, fits_128_bits, tokens};
use crate::output::{Outcome, warn};

/// Maximum length of a request on standard input, in bytes. No config allows half as much.
const MAX_REQUEST_INPUT: usize = 64 << 20;
/// The same for a value or a job. It leaves room for white space.
pub const MAX_VALUE_INPUT: usize = 16 * MAX_VALUE_BYTES;

pub fn parse_seconds(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.strip_suffix('s').unwrap_or(text).parse().ok();
    let duration = seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok());
    duration.ok_or("write a number of seconds, such as 2.5")
}

/// Like `parse_seconds`, but a negative delay has passed already, and becomes 0.
pub fn parse_delay(text: &str) -> Result<Duration, &'static str> {
    match text.strip_prefix('-') {
        Some(past) => parse_seconds(past).map(|_| Duration::ZERO),
        None => parse_seconds(text),
    }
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

/// Parses a value for a map or a queue. Its integers can have 128 bits, because the nodes store it
/// as text.
pub fn parse_value(argument: &str) -> Result<Box<RawValue>, String> {
    value_of(&read(argument, MAX_VALUE_INPUT, MAX_VALUE_BYTES)?)
}

/// Like `parse_value`, for an argument that is the text itself.
pub fn parse_text(argument: &str) -> Result<Box<RawValue>, String> {
    Ok(text_value(&read(argument, MAX_VALUE_BYTES, MAX_VALUE_BYTES)?))
}

pub fn text_value(text: &str) -> Box<RawValue> {
    serde_json::value::to_raw_value(text).expect("each text has a JSON form")
}

pub fn value_of(json: &str) -> Result<Box<RawValue>, String> {
    parse_exactly(json, fits_128_bits, MAX_VALUE_BYTES)
}

/// Removes a byte order mark, and converts UTF-16 if there is one.
pub fn decoded(input: impl Read) -> impl Read {
    DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(input)
}

/// Parses a command or a query. Its integers can have 64 bits, because a state machine may read it
/// as a `Value`.
pub fn parse_request(argument: &str) -> Result<Box<RawValue>, String> {
    let json = read(argument, MAX_REQUEST_INPUT, MAX_REQUEST_INPUT / 2)?;
    parse_exactly(&json, fits_64_bits, MAX_REQUEST_INPUT)
}

/// Returns the argument, or for `-` standard input of up to `max_input` bytes.
fn read(argument: &str, max_input: usize, limit: usize) -> Result<String, String> {
    if argument != "-" {
        return Ok(argument.to_string());
    }
    let (mut bytes, failed) = (Vec::new(), "cannot read the value from standard input");
    let read = decoded(io::stdin().lock()).take(max_input as u64 + 1).read_to_end(&mut bytes);
    if read.map_err(|error| format!("{failed}: {error}"))? > max_input {
        return Err(format!("the value has more than {max_input} bytes, and the limit is {limit}"));
    }
    String::from_utf8(bytes).map_err(|error| format!("{failed}, because it is not UTF-8: {error}"))
}

fn parse_exactly(
    json: &str,
    is_kept_integer: fn(&str) -> bool,
    limit: usize,
) -> Result<Box<RawValue>, String> {
    let json: &RawValue = serde_json::from_str(json)
        .map_err(|error| format!("the value is not JSON: {error}; write a text as '\"text\"'"))?;
    let json = RawValue::from_string(compact(json)).expect("the JSON is valid");
    // The further checks need many times the memory.
    if json.get().len() > limit {
        return Err(format!("the value has {} bytes, and the limit is {limit}", json.get().len()));
    }
    // A `RawValue` has only valid syntax. The codec also checks the depth, the range of numbers,
    // and the content of strings.
    json.encode().map_err(|error| match error.to_string() {
        text if text.contains("recursion limit") => {
            "the value has more than 127 levels of arrays and objects".to_string()
        }
        text => text,
    })?;
    check_keys_and_numbers(&json, is_kept_integer)?;
    Ok(json)
}

/// Refuses repeated keys and further digits, which a reader would drop.
fn check_keys_and_numbers(
    json: &RawValue,
    is_kept_integer: fn(&str) -> bool,
) -> Result<(), String> {
    let mut open_objects = Vec::new();
    let mut last_string = "";
    for token in tokens(json) {
        match token.as_bytes()[0] {
            b'"' => last_string = token,
            b'{' => open_objects.push(HashSet::new()),
            b'}' => drop(open_objects.pop()),
            b':' => {
                let key: String = serde_json::from_str(last_string).expect("the JSON is valid");
                if let Some(key) = open_objects.last_mut().and_then(|keys| keys.replace(key)) {
                    return Err(format!("an object in the value has the key {key:?} twice"));
                }
            }
            b'-' | b'0'..=b'9' if !is_kept_integer(token) => check_float(token)?,
            _ => {}
        }
    }
    Ok(())
}

/// Accepts a number with a fraction or an exponent, if an `f64` keeps all its digits.
fn check_float(text: &str) -> Result<(), String> {
    let float: f64 = serde_json::from_str(text).expect("the JSON is valid");
    let number = Value::from(float);
    let digits = significant_digits(text);
    // Many programs write 0.1 with 17 digits, as 0.10000000000000001. No `f64` has 800 digits.
    let rounded = format!("{float:.*e}", digits.len().clamp(1, 800) - 1);
    // Two shortest texts can be equally close, and Rust's `Debug` then chooses the other one.
    let keeps_digits = [rounded, number.to_string(), format!("{float:?}")]
        .iter()
        .any(|text| significant_digits(text) == digits);
    let is_integer = !text.contains(['.', 'e', 'E']);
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
    fn both_shortest_texts_of_a_float_are_accepted() {
        assert!(parse_request("[1507494398055289.2, 1507494398055289.3]").is_ok());
    }

    #[test]
    fn only_numbers_that_change_are_refused() {
        let kept = "0 -0 0.0 1.50 1E2 0e999 5e-324 18446744073709551615 -9223372036854775808";
        for text in kept.split(' ') {
            parse_request(text).expect(text);
        }
        let changed = "100000000000000000000 -9223372036854775809 9007199254740993.0 1e-400 7e-324";
        for text in changed.split(' ') {
            assert!(parse_request(text).expect_err(text).contains("would become"));
        }
    }

    #[test]
    fn a_key_may_repeat_in_other_objects_and_in_texts() {
        parse_request(r#"{"a": {"a": "a", "b": [{"b": true}]}, "b": "ä\":{1e-400\\"}"#).unwrap();
        assert!(parse_request(r#"[{"a": {"b": 1, "b" : 1}}]"#).unwrap_err().contains("twice"));
    }

    proptest! {
        #[test]
        fn the_usual_texts_of_a_float_are_accepted(number in any::<f64>(), text in any::<String>()) {
            prop_assume!(number.is_finite());
            let text = Value::from(text);
            let json = format!("{{{text}: [{number:?}, {number:.16e}, {}]}}", Value::from(number));
            prop_assert!(parse_request(&json).is_ok(), "{:?}", parse_request(&json));
        }
    }
}
