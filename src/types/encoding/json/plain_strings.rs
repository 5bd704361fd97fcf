//! Speeds up the encoding of long strings that need no escapes.
//!
//! `serde_json` looks for characters to escape one byte at a time. For a string of 1 KB, this would
//! be a fifth of all work for a command. `PlainStrings` wraps the serializer and checks many bytes
//! at once. It passes a plain string on as a byte array, because the formatter receives byte arrays
//! unchanged and can copy them. A flag distinguishes such a string from a real byte array. All
//! other values are passed on as they are.

use std::cell::Cell;
use std::fmt::Display;

use serde_core::ser::{
    Serialize, SerializeMap, SerializeSeq, SerializeStruct, SerializeStructVariant, SerializeTuple,
    SerializeTupleStruct, SerializeTupleVariant, Serializer,
};

use super::RESERVED_PREFIX;

/// Shorter strings are left to `serde_json`.
const MIN_BYTES: usize = 32;
/// Number of bytes that are checked without a branch. This lets the compiler vectorize the loop.
const BLOCK_BYTES: usize = 512;

/// Returns whether the text has at least `MIN_BYTES` and needs no escapes (RFC 8259 §7).
fn is_long_and_plain(text: &str) -> bool {
    let needs_escape = |byte| (byte < b' ') | (byte == b'"') | (byte == b'\\');
    let is_plain =
        |block: &[u8]| !block.iter().fold(false, |found, &byte| found | needs_escape(byte));
    // The last bytes overlap with the blocks, so that no remainder is checked one byte at a time.
    let Some(last) = text.as_bytes().last_chunk::<MIN_BYTES>() else { return false };
    let blocks = &text.as_bytes()[..text.len() - text.len() % MIN_BYTES];
    is_plain(last) && blocks.chunks(BLOCK_BYTES).all(is_plain)
}

/// Wraps a serializer, the serializer of a collection, or a value in a collection.
pub(super) struct PlainStrings<'a, T> {
    inner: T,
    is_plain_string: &'a Cell<bool>,
}

impl<'a, T> PlainStrings<'a, T> {
    /// The formatter must clear `is_plain_string` when it receives the string.
    pub(super) fn new(inner: T, is_plain_string: &'a Cell<bool>) -> PlainStrings<'a, T> {
        PlainStrings { inner, is_plain_string }
    }
}

impl<T: Serialize + ?Sized> Serialize for PlainStrings<'_, &T> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(PlainStrings::new(serializer, self.is_plain_string))
    }
}

/// Implements methods for primitive values.
macro_rules! forward {
    ($($method:ident($($arg:ident: $type:ty),*);)*) => {$(
        fn $method(self, $($arg: $type),*) -> Result<S::Ok, S::Error> {
            self.inner.$method($($arg),*)
        }
    )*};
}

/// Implements methods for values that contain one other value.
macro_rules! wrap_value {
    ($($method:ident($($arg:ident: $type:ty),*);)*) => {$(
        fn $method<T: Serialize + ?Sized>(
            self,
            $($arg: $type,)*
            value: &T,
        ) -> Result<S::Ok, S::Error> {
            self.inner.$method($($arg,)* &PlainStrings::new(value, self.is_plain_string))
        }
    )*};
}

/// Implements methods that start a collection.
macro_rules! wrap_collection {
    ($($method:ident($($arg:ident: $type:ty),*) -> $result:ident;)*) => {$(
        type $result = PlainStrings<'a, S::$result>;

        fn $method(self, $($arg: $type),*) -> Result<Self::$result, S::Error> {
            Ok(PlainStrings::new(self.inner.$method($($arg),*)?, self.is_plain_string))
        }
    )*};
}

type Name = &'static str;

impl<'a, S: Serializer> Serializer for PlainStrings<'a, S> {
    type Ok = S::Ok;
    type Error = S::Error;

    fn serialize_str(self, text: &str) -> Result<S::Ok, S::Error> {
        if !is_long_and_plain(text) {
            return self.inner.serialize_str(text);
        }
        self.is_plain_string.set(true);
        self.inner.serialize_bytes(text.as_bytes())
    }

    fn collect_str<T: Display + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.collect_str(value)
    }

    forward! {
        serialize_bool(value: bool);
        serialize_i8(value: i8);
        serialize_i16(value: i16);
        serialize_i32(value: i32);
        serialize_i64(value: i64);
        serialize_i128(value: i128);
        serialize_u8(value: u8);
        serialize_u16(value: u16);
        serialize_u32(value: u32);
        serialize_u64(value: u64);
        serialize_u128(value: u128);
        serialize_f32(value: f32);
        serialize_f64(value: f64);
        serialize_char(value: char);
        serialize_bytes(value: &[u8]);
        serialize_none();
        serialize_unit();
        serialize_unit_struct(name: Name);
        serialize_unit_variant(name: Name, index: u32, variant: Name);
    }

    wrap_value! {
        serialize_some();
        serialize_newtype_struct(name: Name);
        serialize_newtype_variant(name: Name, index: u32, variant: Name);
    }

    wrap_collection! {
        serialize_seq(len: Option<usize>) -> SerializeSeq;
        serialize_tuple(len: usize) -> SerializeTuple;
        serialize_tuple_struct(name: Name, len: usize) -> SerializeTupleStruct;
        serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeTupleVariant;
        serialize_map(len: Option<usize>) -> SerializeMap;
        serialize_struct(name: Name, len: usize) -> SerializeStruct;
        serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize)
            -> SerializeStructVariant;
    }
}

/// Implements the trait of a collection. `$method` adds a value, and `$other` are further methods.
macro_rules! collection {
    ($trait:ident, $method:ident($($key:ident)?) $(, $other:item)*) => {
        impl<S: $trait> $trait for PlainStrings<'_, S> {
            type Ok = S::Ok;
            type Error = S::Error;

            fn $method<T: Serialize + ?Sized>(
                &mut self,
                $($key: Name,)?
                value: &T,
            ) -> Result<(), S::Error> {
                // `RawValue` and `Number` have such a key. Their text must remain a string.
                $(if $key.starts_with(RESERVED_PREFIX) {
                    return self.inner.$method($key, value);
                })?
                self.inner.$method($($key,)? &PlainStrings::new(value, self.is_plain_string))
            }

            fn end(self) -> Result<S::Ok, S::Error> {
                self.inner.end()
            }

            $($other)*
        }
    };
}

collection!(SerializeSeq, serialize_element());
collection!(SerializeTuple, serialize_element());
collection!(SerializeTupleStruct, serialize_field());
collection!(SerializeTupleVariant, serialize_field());
collection!(SerializeStruct, serialize_field(key));
collection!(SerializeStructVariant, serialize_field(key));
collection!(
    SerializeMap,
    serialize_value(),
    // `serde_json` does not accept byte arrays as keys.
    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), S::Error> {
        self.inner.serialize_key(key)
    }
);
