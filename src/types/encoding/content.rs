//! The values of clients, as they are stored in commands, cached replies and snapshots.
//!
//! A value is JSON text, or the byte 0 followed by any bytes. JSON never starts with this byte.

use std::fmt;

/// The first byte of a value that is not JSON.
pub(crate) const BYTES_MARK: u8 = 0;

/// Maximum number of bytes that `Display` shows of a value that is not JSON.
const MAX_SHOWN_BYTES: usize = 32;
/// Maximum number of characters of an excerpt, before they are escaped.
const MAX_EXCERPT_CHARS: usize = 200;

/// A value of a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Content<'a> {
    /// JSON text, which may be invalid.
    Json(&'a str),
    /// Any bytes.
    Bytes(&'a [u8]),
}

impl<'a> Content<'a> {
    /// Decodes a value. Returns `None` if it is empty, or is neither marked nor UTF-8.
    pub(crate) fn decode(value: &'a [u8]) -> Option<Content<'a>> {
        match value {
            [] => None,
            [BYTES_MARK, bytes @ ..] => Some(Content::Bytes(bytes)),
            text => as_text(text).map(Content::Json),
        }
    }

    /// Returns the beginning of the value, for messages.
    pub(crate) fn excerpt(&self) -> String {
        excerpt(&self.to_string())
    }
}

/// Returns the beginning of a text from a client, for messages. Escapes control characters, so that
/// the client cannot forge log lines.
pub(crate) fn excerpt(text: &str) -> String {
    let mut shown = String::new();
    let mut characters = text.chars();
    for character in characters.by_ref().take(MAX_EXCERPT_CHARS) {
        match character.is_control() {
            true => shown.extend(character.escape_default()),
            false => shown.push(character),
        }
    }
    if characters.next().is_some() {
        shown.push_str("...");
    }
    shown
}

/// Returns the error of a decoder for messages, without the value that serde quotes in it. That value
/// may be a password.
pub(crate) fn without_values(error: &(impl fmt::Display + ?Sized)) -> String {
    let text = format!("{error:#}");
    let starts = ["invalid type: ", "invalid value: ", "unknown variant "].map(|it| text.find(it));
    let start = starts.into_iter().flatten().min();
    let Some(quote) = start.and_then(|start| Some(start + text[start..].find(['"', '`'])?)) else {
        return excerpt(&text);
    };
    // The value may contain these words, too.
    let ends = [", expected ", ", there are no variants"].map(|it| text.rfind(it));
    let end = ends.into_iter().flatten().max().unwrap_or(text.len());
    match text.get(quote..end) {
        Some(_) => excerpt(&[text[..quote].trim_end(), &text[end..]].concat()),
        None => excerpt(&text),
    }
}

/// Returns the JSON text or the bytes of a valid value, in constant time.
#[inline]
pub(crate) fn without_mark(value: &[u8]) -> &[u8] {
    value.strip_prefix(&[BYTES_MARK]).unwrap_or(value)
}

/// Returns whether `Content::decode` succeeds.
#[inline]
pub(crate) fn is_valid(value: &[u8]) -> bool {
    match value.first() {
        None => false,
        Some(&BYTES_MARK) => true,
        Some(_) => as_text(value).is_some(),
    }
}

/// Returns the bytes as a text if they are UTF-8.
#[inline]
pub(crate) fn as_text(bytes: &[u8]) -> Option<&str> {
    // Without optimization, only the standard library is fast.
    match cfg!(debug_assertions) {
        true => str::from_utf8(bytes).ok(),
        false => simdutf8::basic::from_utf8(bytes).ok(),
    }
}

/// Shows JSON unchanged, and the first bytes of other values as a Rust byte string.
impl fmt::Display for Content<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let bytes = match self {
            Content::Json(json) => return f.write_str(json),
            Content::Bytes(bytes) => *bytes,
        };
        let shown = &bytes[..bytes.len().min(MAX_SHOWN_BYTES)];
        write!(f, "b\"{}\"", shown.escape_ascii())?;
        if shown.len() < bytes.len() { write!(f, "... ({} bytes)", bytes.len()) } else { Ok(()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_json_or_marked_bytes() {
        let cases: [(&[u8], Option<Content<'_>>, &str); 6] = [
            (b"{\"a\":1}", Some(Content::Json("{\"a\":1}")), "{\"a\":1}"),
            ("\"ä\"".as_bytes(), Some(Content::Json("\"ä\"")), "\"ä\""),
            (b"\0\xff\n", Some(Content::Bytes(b"\xff\n")), "b\"\\xff\\n\""),
            (b"\0", Some(Content::Bytes(b"")), "b\"\""),
            (b"\xff", None, ""),
            (b"", None, ""),
        ];
        for (value, content, shown) in cases {
            assert_eq!(Content::decode(value), content);
            assert_eq!(is_valid(value), content.is_some());
            assert_eq!(content.map(|content| content.to_string()).unwrap_or_default(), shown);
        }
        let long = Content::Bytes(&[b'x'; 300]).to_string();
        assert_eq!(long, format!("b\"{}\"... (300 bytes)", "x".repeat(32)));
    }

    #[test]
    fn the_errors_of_serde_lose_their_values() {
        #[derive(Debug, serde::Deserialize)]
        enum Command {
            Set(#[allow(dead_code)] u8),
        }
        for (json, expected) in [
            (r#""a`, expected b""#, "unknown variant, expected `Set` at"),
            (r#"{"Set":"a\", expected b"}"#, "invalid type: string, expected u8 at"),
            (r#"{"Set":1234}"#, "invalid value: integer, expected u8 at"),
            (r#"{"Set":[1234]}"#, "invalid type: sequence, expected u8 at"),
        ] {
            let text = without_values(&serde_json::from_str::<Command>(json).unwrap_err());
            assert!(text.starts_with(expected), "{text}");
        }
        let text = "invalid type: map, expected `a`";
        assert_eq!(without_values(text), text);
    }

    #[test]
    fn an_excerpt_is_short_and_has_one_line() {
        let longest = "ä".repeat(MAX_EXCERPT_CHARS);
        assert_eq!(excerpt(&longest), longest);
        assert_eq!(excerpt(&format!("{longest}x")), format!("{longest}..."));
        assert_eq!(excerpt("a\nb"), "a\\nb");
    }
}
