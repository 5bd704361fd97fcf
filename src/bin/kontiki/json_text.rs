//! Handles JSON as text. A `Value` would round wide integers, and needs many times the memory.

use std::borrow::Cow;

use serde_json::value::RawValue;

/// Returns the strings and numbers of the JSON, and each other character except white space.
pub fn tokens(json: &RawValue) -> impl Iterator<Item = &str> {
    let mut rest = json.get();
    std::iter::from_fn(move || {
        let token;
        rest = rest.trim_ascii_start();
        (token, rest) = rest.split_at(token_length(rest.as_bytes())?);
        Some(token)
    })
}

/// Returns the length of the first token in bytes, or `None` at the end of the text.
fn token_length(json: &[u8]) -> Option<usize> {
    Some(match json.first()? {
        b'"' => {
            let mut end = 1;
            while json[end] != b'"' {
                end += if json[end] == b'\\' { 2 } else { 1 };
            }
            end + 1
        }
        b'-' | b'0'..=b'9' => {
            json.iter().take_while(|byte| byte.is_ascii_digit() || b"+-.eE".contains(byte)).count()
        }
        _ => 1,
    })
}

/// Removes the white space between tokens.
pub fn compact(json: &RawValue) -> String {
    tokens(json).collect()
}

/// Compacts JSON that has a line break or a tab. `output::clean` would escape these, and the result
/// would not be JSON.
pub fn one_line(json: &RawValue) -> Cow<'_, str> {
    // Unlike `any`, this loop uses vector instructions.
    let has_break = json.get().bytes().fold(false, |has_break, byte| has_break | (byte < b' '));
    if has_break { compact(json).into() } else { json.get().into() }
}

/// Like `one_line`, for a job or a published value. The nodes store any text there, so a text that
/// is not JSON becomes a string.
pub fn stored_as_line(text: &str) -> Cow<'_, str> {
    serde_json::from_str(text).map_or_else(|_| serde_json::json!(text).to_string().into(), one_line)
}

/// Returns whether the JSON has an integer of more than 64 bits.
pub fn has_wide_integer(json: &RawValue) -> bool {
    tokens(json).any(|token| fits_128_bits(token) && !fits_64_bits(token))
}

/// Returns whether the token is an `i64` or a `u64`.
pub fn fits_64_bits(token: &str) -> bool {
    token.parse::<i64>().is_ok() || token.parse::<u64>().is_ok()
}

/// Returns whether the token is an `i128` or a `u128`.
pub fn fits_128_bits(token: &str) -> bool {
    token.parse::<i128>().is_ok() || token.parse::<u128>().is_ok()
}

#[cfg(test)]
mod tests {
    use super::stored_as_line;

    #[test]
    fn a_stored_text_becomes_one_line_of_json() {
        assert_eq!(stored_as_line("[\n\t\"a b\",\r\n1]"), r#"["a b",1]"#);
        assert_eq!(stored_as_line("no\nJSON"), r#""no\nJSON""#);
    }
}
