//! A committed entry of a client.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::types::encoding::content::{self, Content};
use crate::types::encoding::json::{check_json, has_wide_integer};
use crate::types::encoding::output::Output;

/// A committed log entry with a value that a client sent.
///
/// Cloning an entry is cheap, because all clones share the same bytes. The value is the JSON text
/// or the bytes that the client sent. JSON is parsed on demand. See [`new`](Entry::new) and
/// [`parse`](Entry::parse) for examples.
///
/// Do not keep an entry in your state: it shares the memory of its message, which can be much larger.
/// Copy its [`bytes`](Entry::bytes) instead.
///
/// Two entries are equal if they have the same index, term, id and JSON text or bytes.
#[derive(Clone)]
pub struct Entry {
    /// Index in the log, starting at 1. The indexes of client entries have gaps, because the log
    /// also contains internal entries.
    pub index: u64,
    /// Term of the leader that created the entry, starting at 1.
    pub term: u64,
    program_version: u32,
    /// The feature level of the cluster at this entry, while the entry is applied.
    feature_level: u32,
    cluster_created_us: u64,
    is_validated: bool,
    is_exact: bool,
    /// The encoded client operation. The id and the value are parts of it.
    payload: Bytes,
    id: ByteRange,
    /// The value (`encoding::content`).
    value: ByteRange,
}

/// A range of the payload. Payloads are far smaller than 4 GiB.
#[derive(Clone, Copy)]
struct ByteRange {
    start: u32,
    end: u32,
}

impl ByteRange {
    /// Converts the range. If it is too large for a payload, the result is outside of every
    /// payload.
    fn new(range: Range<usize>) -> ByteRange {
        let short = |offset| u32::try_from(offset).unwrap_or(u32::MAX);
        ByteRange { start: short(range.start), end: short(range.end) }
    }

    #[inline]
    fn bytes_in(self, payload: &[u8]) -> &[u8] {
        payload.get(self.start as usize..self.end as usize).unwrap_or_default()
    }
}

impl Entry {
    /// Creates an entry without an id, for tests of a [`StateMachine`](crate::StateMachine).
    /// Nothing is committed.
    ///
    /// # Errors
    ///
    /// Returns an error if the value cannot be written as JSON, or if the JSON cannot be read back.
    /// A request with such a value is invalid, too.
    ///
    /// ```
    /// use kontiki::Entry;
    /// use serde_json::json;
    ///
    /// let entry = Entry::new(7, 2, &json!({"val": 1}))?;
    /// assert_eq!((entry.index, entry.term, entry.id()), (7, 2, None));
    /// assert_eq!(entry.json(), r#"{"val":1}"#);
    /// assert_eq!(format!("{entry:?}"), r#"Entry { index: 7, term: 2, json: {"val":1} }"#);
    /// # Ok::<(), serde_json::Error>(())
    /// ```
    pub fn new<T: Serialize + ?Sized>(
        index: u64,
        term: u64,
        value: &T,
    ) -> Result<Entry, serde_json::Error> {
        let json = serde_json::to_vec(value)?;
        check_json(&json)?;
        let whole = 0..json.len();
        Ok(Entry::from_parts(index, term, json.into(), 0..0, whole))
    }

    /// Creates an entry from a payload and the ranges of its id and its value. An empty range means
    /// that there is no id. If a range is outside of the payload, it is treated as empty.
    pub(crate) fn from_parts(
        index: u64,
        term: u64,
        payload: Bytes,
        id: Range<usize>,
        value: Range<usize>,
    ) -> Entry {
        let (id, value) = (ByteRange::new(id), ByteRange::new(value));
        Entry {
            index,
            term,
            program_version: 0,
            feature_level: u32::MAX,
            cluster_created_us: 0,
            is_validated: true,
            is_exact: true,
            payload,
            id,
            value,
        }
    }

    /// Sets the program version, for tests of a [`StateMachine`](crate::StateMachine).
    pub fn with_program_version(self, program_version: u32) -> Entry {
        Entry { program_version, ..self }
    }

    /// Returns the lowest program version among the members of the cluster at this point of the log
    /// ([`Config::program_version`](crate::Config::program_version)). It is the same on all nodes,
    /// so a state machine can use it to change its behaviour.
    pub fn program_version(&self) -> u32 {
        self.program_version
    }

    /// Returns the [feature level](crate::guide::upgrades#compatibility) of the cluster at this point of
    /// the log. It is the same on all nodes that apply the entry. Returns `u32::MAX` for an entry
    /// from [`new`](Entry::new), and may do so for the entry in a [`Status`](crate::Status).
    #[doc(hidden)]
    pub fn feature_level(&self) -> u32 {
        self.feature_level
    }

    pub(crate) fn with_feature_level(self, feature_level: u32) -> Entry {
        Entry { feature_level, ..self }
    }

    /// Returns `Membership::created_us` at this point of the log, while the entry is applied.
    #[doc(hidden)]
    pub fn cluster_created_us(&self) -> u64 {
        self.cluster_created_us
    }

    pub(crate) fn set_cluster_created(&mut self, unix_time_us: u64) {
        self.cluster_created_us = unix_time_us;
    }

    pub(crate) fn with_checks(self, is_validated: bool, is_exact: bool) -> Entry {
        Entry { is_validated, is_exact, ..self }
    }

    /// Returns whether all members refuse an unknown field of the command, and a reply that would
    /// change, at this point of the log.
    #[inline]
    pub(crate) fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// Returns whether all members ran `Replicated::command_validator` at this point of the log.
    #[inline]
    pub(crate) fn is_validated(&self) -> bool {
        self.is_validated
    }

    /// Returns the encoded value.
    #[inline]
    pub(crate) fn encoded_value(&self) -> &[u8] {
        self.value.bytes_in(&self.payload)
    }

    /// Returns the value. If it is invalid, returns the JSON text `null`; nodes never send such
    /// entries.
    pub(crate) fn content(&self) -> Content<'_> {
        Content::decode(self.encoded_value()).unwrap_or(Content::Json("null"))
    }

    /// Returns the value as the result of a query.
    pub(crate) fn to_output(&self) -> Output {
        match self.content() {
            Content::Json(json) if !has_wide_integer(json.as_bytes()) => Output::Json(self.value()),
            _ => Output::Bytes(self.payload.slice_ref(self.bytes())),
        }
    }

    /// Returns the request id, if the client set one ([`Request::id`](crate::Request::id)). See
    /// [`new`](Entry::new) for an example.
    pub fn id(&self) -> Option<&str> {
        str::from_utf8(self.id.bytes_in(&self.payload)).ok().filter(|id| !id.is_empty())
    }

    /// Returns the value as JSON text, or `null` if it consists of [`bytes`](Entry::bytes). See
    /// [`new`](Entry::new) for an example.
    pub fn json(&self) -> &str {
        match self.content() {
            Content::Json(json) => json,
            Content::Bytes(_) => "null",
        }
    }

    /// Returns the bytes of a command that was created with
    /// [`Request::bytes`](crate::Request::bytes). For all other commands, returns their JSON text.
    #[inline]
    pub fn bytes(&self) -> &[u8] {
        content::without_mark(self.encoded_value())
    }

    /// Parses the value. Each call parses it again. If it is invalid or consists of
    /// [`bytes`](Entry::bytes), returns `Null`; use [`parse`](Entry::parse) to get the error.
    pub fn value(&self) -> Value {
        self.parse().unwrap_or_default()
    }

    /// Parses the value as `T`, which can borrow from the entry.
    ///
    /// # Errors
    ///
    /// Returns an error if the value is not a valid `T`, or consists of [`bytes`](Entry::bytes).
    ///
    /// ```
    /// # use kontiki::Entry;
    /// let entry = Entry::new(1, 1, &("deposit", 10))?;
    /// let (verb, amount): (&str, u32) = entry.parse()?;
    /// assert_eq!((verb, amount), ("deposit", 10));
    /// # Ok::<(), serde_json::Error>(())
    /// ```
    pub fn parse<'a, T: Deserialize<'a>>(&'a self) -> Result<T, serde_json::Error> {
        match self.content() {
            Content::Json(json) => serde_json::from_str(json),
            Content::Bytes(_) => {
                Err(serde::de::Error::custom("the entry contains bytes, not JSON"))
            }
        }
    }
}

impl PartialEq for Entry {
    fn eq(&self, other: &Entry) -> bool {
        (self.index, self.term) == (other.index, other.term)
            && self.id() == other.id()
            && self.content() == other.content()
    }
}

impl Eq for Entry {}

/// Shows the value as plain JSON instead of a quoted string, or the beginning of its bytes.
impl fmt::Debug for Entry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut out = f.debug_struct("Entry");
        out.field("index", &self.index).field("term", &self.term);
        if let Some(id) = self.id() {
            out.field("id", &id);
        }
        let content = self.content();
        let name = if matches!(content, Content::Json(_)) { "json" } else { "bytes" };
        out.field(name, &format_args!("{content}")).finish()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn entry(payload: &'static [u8], id: Range<usize>, json: Range<usize>) -> Entry {
        Entry::from_parts(3, 2, Bytes::from_static(payload), id, json)
    }

    #[test]
    fn id_and_json_are_read_from_the_payload() {
        let entry = entry(b"..order-1{\"a\":1}", 2..9, 9..16);
        assert_eq!(entry.id(), Some("order-1"));
        assert_eq!(entry.json(), r#"{"a":1}"#);
        assert_eq!(entry.value(), json!({"a": 1}));
        assert_eq!(
            format!("{entry:?}"),
            r#"Entry { index: 3, term: 2, id: "order-1", json: {"a":1} }"#
        );
    }

    #[test]
    fn invalid_payloads_are_null_and_do_not_panic() {
        let backwards = Range { start: 2, end: 1 };
        for (payload, json) in [
            (&b"ab\xff"[..], 0..3),
            (b"{", 0..1),
            (b"1e999", 0..5),
            (b"\"\\ud800\"", 0..8),
            (b"1", 0..9),
            (b"1", 7..usize::MAX),
            (b"123", backwards.clone()),
            (b"", 0..0),
        ] {
            let entry = entry(payload, 0..0, json.clone());
            assert_eq!(entry.value(), Value::Null, "{payload:?} {json:?}");
            assert_eq!(entry.id(), None);
        }
        let no_json = entry(b"1e999", 0..0, 0..5);
        assert!(no_json.parse::<Value>().is_err());
        assert_eq!(entry(b"\xff\xfe1", 0..2, 2..3).id(), None);
        assert_eq!(entry(b"\xff\xfe", 0..0, 0..2).json(), "null");
        let deep = "[".repeat(200_000).into_bytes();
        let length = deep.len();
        let deep = Entry::from_parts(1, 1, deep.into(), 0..0, 0..length);
        assert_eq!(deep.value(), Value::Null);
    }

    #[test]
    fn entries_with_the_same_content_are_equal() {
        let one = entry(b"xx\"v\"", 0..0, 2..5);
        assert_eq!(one, entry(b"\"v\"", 0..0, 0..3));
        assert_ne!(one, entry(b"i\"v\"", 0..1, 1..4));
        assert_ne!(one, entry(b"\"w\"", 0..0, 0..3));
        assert_eq!(one, one.clone());
        assert_ne!(one, Entry { term: 3, ..one.clone() });
    }

    #[test]
    fn entries_can_contain_bytes() {
        let bytes = entry(b"a\0\xff1", 0..1, 1..4);
        assert_eq!((bytes.id(), bytes.bytes(), bytes.json()), (Some("a"), &b"\xff1"[..], "null"));
        assert!(bytes.parse::<Option<u8>>().is_err());
        assert_eq!(
            format!("{bytes:?}"),
            r#"Entry { index: 3, term: 2, id: "a", bytes: b"\xff1" }"#
        );
        assert_ne!(bytes, entry(b"a\0\xff2", 0..1, 1..4));
        assert_ne!(entry(b"\0null", 0..0, 0..5), entry(b"null", 0..0, 0..4));
        assert_eq!(entry(b"[1]", 0..0, 0..3).bytes(), b"[1]");
    }

    #[test]
    fn entry_for_tests_is_checked_like_a_request() {
        assert_eq!(Entry::new(1, 1, &json!([1])).unwrap().value(), json!([1]));
        let map = std::collections::BTreeMap::from([((1, 2), 3)]);
        assert!(Entry::new(1, 1, &map).is_err());
    }
}
