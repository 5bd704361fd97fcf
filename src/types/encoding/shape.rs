//! The checking serializer. It reads a value as serde presents it, and writes nothing.
//!
//! JSON changes some values without an error: NaN and `Some(None)` both become `null`. A value
//! survives a format if the copy that is read back has the same `Shape::digest`. The digest also
//! compares the states of the nodes, so its algorithm is part of the feature level.
//!
//! During an upgrade, two versions of a type hold the same state. So `state_digest`
//! ignores the order of fields, the width of integers, and each field that is *empty*: null, false,
//! zero, an empty text or collection, or a struct or tuple of empty values. `Some` is never empty.

use std::mem::discriminant;

use serde::ser::{self, Error as _, Serialize, SerializeMap as _, Serializer};
use serde_json::{Error, Result};
use twox_hash::XxHash64;

use crate::types::time_limit::TimeLimit;

/// Maximum nesting of a value. Each collection, struct, variant and `Some` is one level. The limit
/// ends the recursion before the stack overflows.
pub(crate) const MAX_NESTING: usize = 512;

/// The limits of an inspection are checked each time that its size has grown by this.
const CHECK_INTERVAL: usize = 1 << 14;

/// The purpose of a digest. The order of a map or a list never counts, because serde does not
/// distinguish a list from a hash set. The order of a tuple always does.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    /// It compares the states of the nodes, which may have different versions of the type.
    States,
    /// It compares a value with its copy.
    Copies,
}

/// The point at which an inspection fails.
#[derive(Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) time: TimeLimit,
    /// The number of values, and the length of all texts in bytes.
    pub(crate) size: usize,
}

impl Limits {
    const NONE: Limits = Limits { time: TimeLimit::NONE, size: usize::MAX };
}

/// The error for a value that exceeds the `Limits`.
pub(crate) const TOO_LARGE: &str = "it is too large";

/// The result of `inspect`.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Shape {
    pub(crate) digest: u64,
    pub(crate) has_float: bool,
    /// Whether the value contains NaN or an infinite number.
    pub(crate) has_non_finite: bool,
    /// Whether a `Some` contains a value that is written as `null`.
    pub(crate) has_null_in_some: bool,
    /// Whether a map has a key that is not a text, such as a number.
    pub(crate) has_non_text_key: bool,
}

/// Returns the shape of a value. Fails if its `Serialize` fails, or if it is nested too deeply.
pub(crate) fn inspect<T: Serialize + ?Sized>(value: &T) -> Result<Shape> {
    inspect_within(value, Limits::NONE)
}

/// Like `inspect`, but also fails soon after it has exceeded a limit.
pub(crate) fn inspect_within<T: Serialize + ?Sized>(value: &T, limits: Limits) -> Result<Shape> {
    Inspector::new(Purpose::Copies, limits).run(value)
}

/// Returns the digest that the nodes compare. Fails like `inspect`, and soon after the time is over.
pub(crate) fn state_digest<T: Serialize>(state: &T, time: TimeLimit) -> Result<u64> {
    let inspector = Inspector::new(Purpose::States, Limits { time, ..Limits::NONE });
    inspector.run(state).map(|shape| shape.digest)
}

/// Returns whether two values have the same variants, fields and numbers. Their texts may differ,
/// because a `Deserialize` may trim them.
///
/// An untagged enum does not write its variant. So inside of a value, two variants are equal if they
/// have the same fields and types.
pub(crate) fn has_same_outline<T: Serialize>(value: &T, copy: &T) -> Result<bool> {
    let digest = |value: &T| {
        let inspector =
            Inspector { is_outline: true, ..Inspector::new(Purpose::Copies, Limits::NONE) };
        inspector.run(value).map(|shape| shape.digest)
    };
    Ok(discriminant(value) == discriminant(copy) && digest(value)? == digest(copy)?)
}

impl Shape {
    /// Returns an error unless `copy` has this shape.
    pub(crate) fn check_copy<T: Serialize>(self, copy: &T) -> Result<()> {
        if inspect(copy)?.digest == self.digest {
            return Ok(());
        }
        Err(Error::custom(match self {
            Shape { has_null_in_some: true, .. } => {
                "`Some(None)`, `Some(())` and `Some(Value::Null)` become `None`; use an enum instead"
            }
            Shape { has_non_finite: true, .. } => NON_FINITE,
            _ => {
                "its `Deserialize` returns another value than its `Serialize` has written; check untagged \
                 enums, and replace `skip_deserializing` by `skip`"
            }
        }))
    }
}

/// The error for a number that JSON cannot represent.
pub(crate) const NON_FINITE: &str = "JSON cannot represent NaN or an infinite number";

/// Distinguishes values that have the same bytes.
#[derive(Clone, Copy)]
enum Tag {
    Bool = 1,
    Signed,
    Unsigned,
    Float,
    Text,
    Bytes,
    None,
    Some,
    Unit,
    Name,
    Begin,
    End,
}

struct Inspector {
    shape: Shape,
    purpose: Purpose,
    limits: Limits,
    /// See `Limits::size`.
    size: usize,
    /// The size at which to check the limits next.
    next_check: usize,
    /// Whether the digest contains the names of structs, and no texts.
    is_outline: bool,
    nesting: usize,
    last_tag: Option<Tag>,
    /// Whether the last complete value was empty.
    is_empty: bool,
}

impl Inspector {
    fn new(purpose: Purpose, limits: Limits) -> Inspector {
        Inspector {
            shape: Shape::default(),
            purpose,
            limits,
            size: 0,
            next_check: CHECK_INTERVAL,
            is_outline: false,
            nesting: 0,
            last_tag: None,
            is_empty: false,
        }
    }

    #[cold]
    fn check_limits(&mut self) -> Result<()> {
        self.next_check = self.size + CHECK_INTERVAL;
        if self.size > self.limits.size || self.limits.time.is_over() {
            return Err(Error::custom(TOO_LARGE));
        }
        Ok(())
    }

    fn run<T: Serialize + ?Sized>(mut self, value: &T) -> Result<Shape> {
        value.serialize(&mut self)?;
        Ok(self.shape)
    }

    fn add_struct(&mut self, name: &str) -> Result<()> {
        if self.is_outline { self.add(Tag::Name, name.as_bytes()) } else { Ok(()) }
    }

    fn add(&mut self, tag: Tag, bytes: &[u8]) -> Result<()> {
        self.add_value(tag, bytes, false)
    }

    fn add_value(&mut self, tag: Tag, bytes: &[u8], is_empty: bool) -> Result<()> {
        self.size +=
            if matches!(tag, Tag::Text | Tag::Name | Tag::Bytes) { bytes.len() + 1 } else { 1 };
        if self.size >= self.next_check {
            self.check_limits()?;
        }
        self.last_tag = Some(tag);
        self.is_empty = is_empty;
        self.shape.digest = XxHash64::oneshot(self.shape.digest ^ tag as u64, bytes);
        Ok(())
    }

    fn add_null(&mut self, tag: Tag) -> Result<()> {
        self.shape.has_null_in_some |= matches!(self.last_tag, Some(Tag::Some));
        self.add_value(tag, &[], true)
    }

    fn add_inner<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        if self.nesting == MAX_NESTING {
            return Err(Error::custom(format!("it is nested more than {MAX_NESTING} levels deep")));
        }
        self.nesting += 1;
        let result = value.serialize(&mut *self);
        self.nesting -= 1;
        result
    }

    /// Adds the content of a `Some` or of a variant, which are never empty.
    fn add_content<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.add_inner(value).map(|()| self.is_empty = false)
    }

    fn begin(&mut self, kind: Kind, is_ordered: bool) -> Result<Collection<'_>> {
        self.add(Tag::Begin, &[])?;
        let outer = (!is_ordered).then(|| std::mem::take(&mut self.shape.digest));
        Ok(Collection { inspector: self, kind, outer, sum: 0, is_empty: true })
    }

    fn begin_struct(&mut self) -> Result<Collection<'_>> {
        match self.purpose {
            Purpose::States => self.begin(Kind::Fields, false),
            Purpose::Copies => self.begin(Kind::Tuple, true),
        }
    }
}

/// The effect of an empty element on its collection.
#[derive(Clone, Copy, PartialEq)]
enum Kind {
    /// It counts like any other element, as in a list or a map.
    Items,
    /// It has a digest, but leaves the collection empty.
    Tuple,
    /// It counts as absent.
    Fields,
}

/// A sequence, map or struct. If it has no order, the digests of its elements are added up.
struct Collection<'a> {
    inspector: &'a mut Inspector,
    kind: Kind,
    /// The digest before a collection without an order.
    outer: Option<u64>,
    sum: u64,
    is_empty: bool,
}

impl Collection<'_> {
    fn add_element<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.inspector.add_inner(value)?;
        self.is_empty &= self.inspector.is_empty && self.kind != Kind::Items;
        if self.outer.is_some() {
            let digest = std::mem::take(&mut self.inspector.shape.digest);
            if !(self.inspector.is_empty && self.kind == Kind::Fields) {
                self.sum = self.sum.wrapping_add(digest);
            }
        }
        Ok(())
    }

    fn add_field<T: Serialize + ?Sized>(&mut self, name: &str, value: &T) -> Result<()> {
        // The names of a struct with `flatten` arrive as texts.
        let tag = if self.kind == Kind::Fields { Tag::Text } else { Tag::Name };
        self.inspector.add(tag, name.as_bytes())?;
        self.add_element(value)
    }

    fn finish(self) -> Result<()> {
        if let Some(outer) = self.outer {
            self.inspector.shape.digest = outer;
        }
        self.inspector.add_value(Tag::End, &self.sum.to_le_bytes(), self.is_empty)
    }
}

macro_rules! integers {
    ($tag:expr, $($function:ident($type:ty)),*) => {$(
        fn $function(self, number: $type) -> Result<()> {
            match (self.purpose, u128::try_from(number)) {
                (Purpose::Copies, _) => self.add($tag, &number.to_le_bytes()),
                (_, Ok(wide)) => self.add_value(Tag::Unsigned, &wide.to_le_bytes(), wide == 0),
                (_, Err(_)) => self.add(Tag::Signed, &(number as i128).to_le_bytes()),
            }
        }
    )*};
}

impl<'a> Serializer for &'a mut Inspector {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Collection<'a>;
    type SerializeTuple = Collection<'a>;
    type SerializeTupleStruct = Collection<'a>;
    type SerializeTupleVariant = Collection<'a>;
    type SerializeMap = Collection<'a>;
    type SerializeStruct = Collection<'a>;
    type SerializeStructVariant = Collection<'a>;

    integers!(Tag::Signed, serialize_i8(i8), serialize_i16(i16), serialize_i32(i32));
    integers!(Tag::Signed, serialize_i64(i64), serialize_i128(i128));
    integers!(Tag::Unsigned, serialize_u8(u8), serialize_u16(u16), serialize_u32(u32));
    integers!(Tag::Unsigned, serialize_u64(u64), serialize_u128(u128));

    fn serialize_bool(self, flag: bool) -> Result<()> {
        self.add_value(Tag::Bool, &[u8::from(flag)], !flag)
    }

    fn serialize_f32(self, number: f32) -> Result<()> {
        self.serialize_f64(number.into())
    }

    fn serialize_f64(self, number: f64) -> Result<()> {
        self.shape.has_float = true;
        self.shape.has_non_finite |= !number.is_finite();
        // The bits of a NaN differ between processors.
        let bits = if number.is_nan() { u64::MAX } else { number.to_bits() };
        self.add_value(Tag::Float, &bits.to_le_bytes(), number == 0.0)
    }

    fn serialize_char(self, character: char) -> Result<()> {
        self.serialize_str(character.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, text: &str) -> Result<()> {
        let bytes = if self.is_outline { &[] } else { text.as_bytes() };
        self.add_value(Tag::Text, bytes, text.is_empty())
    }

    fn serialize_bytes(self, bytes: &[u8]) -> Result<()> {
        self.add_value(Tag::Bytes, bytes, bytes.is_empty())
    }

    fn serialize_none(self) -> Result<()> {
        self.add_null(Tag::None)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<()> {
        self.add(Tag::Some, &[])?;
        self.add_content(value)
    }

    fn serialize_unit(self) -> Result<()> {
        self.add_null(Tag::Unit)
    }

    fn serialize_unit_struct(self, name: &str) -> Result<()> {
        self.add_struct(name)?;
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &str, _: u32, variant: &str) -> Result<()> {
        self.add(Tag::Name, variant.as_bytes())
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: &str, value: &T) -> Result<()> {
        self.add_struct(name)?;
        self.add_inner(value)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        _: &str,
        _: u32,
        variant: &str,
        value: &T,
    ) -> Result<()> {
        self.add(Tag::Name, variant.as_bytes())?;
        self.add_content(value)
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Collection<'a>> {
        self.begin(Kind::Items, false)
    }

    fn serialize_tuple(self, _: usize) -> Result<Collection<'a>> {
        self.begin(Kind::Tuple, true)
    }

    fn serialize_tuple_struct(self, name: &str, _: usize) -> Result<Collection<'a>> {
        self.add_struct(name)?;
        self.begin(Kind::Tuple, true)
    }

    fn serialize_tuple_variant(
        self,
        _: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Collection<'a>> {
        self.add(Tag::Name, variant.as_bytes())?;
        Ok(Collection { is_empty: false, ..self.begin(Kind::Tuple, true)? })
    }

    /// Serde presents a struct with `flatten` as a map without a length.
    fn serialize_map(self, len: Option<usize>) -> Result<Collection<'a>> {
        let is_struct = len.is_none() && self.purpose == Purpose::States;
        self.begin(if is_struct { Kind::Fields } else { Kind::Items }, false)
    }

    /// This is always a map, even if its iterator has no length.
    fn collect_map<K: Serialize, V: Serialize, I>(self, entries: I) -> Result<()>
    where
        I: IntoIterator<Item = (K, V)>,
    {
        let mut map = self.begin(Kind::Items, false)?;
        entries.into_iter().try_for_each(|(key, value)| map.serialize_entry(&key, &value))?;
        map.finish()
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Collection<'a>> {
        self.add_struct(name)?;
        self.begin_struct()
    }

    fn serialize_struct_variant(
        self,
        _: &str,
        _: u32,
        variant: &str,
        _: usize,
    ) -> Result<Collection<'a>> {
        self.add(Tag::Name, variant.as_bytes())?;
        Ok(Collection { is_empty: false, ..self.begin_struct()? })
    }
}

/// Implements the traits of serde whose function passes one element, or one field with its name.
macro_rules! collections {
    ($($trait:ident::$function:ident($($name:ident)?) => $add:ident),* $(,)?) => {$(
        impl ser::$trait for Collection<'_> {
            type Ok = ();
            type Error = Error;

            fn $function<T>(&mut self, $($name: &'static str,)? value: &T) -> Result<()>
            where
                T: Serialize + ?Sized,
            {
                self.$add($($name,)? value)
            }

            fn end(self) -> Result<()> {
                self.finish()
            }
        }
    )*};
}

collections! {
    SerializeSeq::serialize_element() => add_element,
    SerializeTuple::serialize_element() => add_element,
    SerializeTupleStruct::serialize_field() => add_element,
    SerializeTupleVariant::serialize_field() => add_element,
    SerializeStruct::serialize_field(name) => add_field,
    SerializeStructVariant::serialize_field(name) => add_field,
}

impl ser::SerializeMap for Collection<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<()> {
        self.inspector.add_inner(key)?;
        let is_text = matches!(self.inspector.last_tag, Some(Tag::Text | Tag::Name));
        self.inspector.shape.has_non_text_key |= !is_text;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<()> {
        self.add_element(value)
    }

    fn end(self) -> Result<()> {
        self.finish()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

    use super::*;

    fn digest(value: impl Serialize) -> u64 {
        state_digest(&value, TimeLimit::NONE).unwrap()
    }

    #[test]
    fn equal_hash_maps_and_hash_sets_have_the_same_digest() {
        let set = || HashSet::<u32>::from_iter(0..100);
        let map = || HashMap::<u32, _>::from_iter((0..20).map(|key| (key, set())));
        assert_eq!(digest(map()), digest(map()));
    }

    /// All nodes of a cluster must compute the same digest at one feature level.
    #[test]
    fn the_algorithm_does_not_change() {
        let value = (BTreeMap::from([("a", Some(1.5))]), vec![-1_i8], 2_u64, (), true);
        assert_eq!(digest(Added { id: 0, added: value }), 4_415_096_441_113_290_099);
    }

    /// These digests decide how old entries are applied.
    #[test]
    fn the_algorithm_for_copies_does_not_change() {
        #[derive(serde::Serialize)]
        enum Variant {
            Struct { empty: u8, time: std::time::Duration },
            Tuple(i16, Option<String>),
        }
        let variants =
            [Variant::Struct { empty: 0, time: Default::default() }, Variant::Tuple(-1, None)];
        let value = (variants, BTreeMap::from([("a", vec![0.0, 1.5])]), false);
        assert_eq!(inspect(&value).unwrap().digest, 501_724_514_333_902_428);
    }

    #[derive(Default, serde::Serialize)]
    struct Added<T> {
        id: u8,
        added: T,
    }

    fn is_empty(added: impl Serialize) -> bool {
        #[derive(serde::Serialize)]
        struct Before {
            id: u8,
        }
        digest(Added { id: 1, added }) == digest(Before { id: 1 })
    }

    #[test]
    fn an_empty_field_counts_as_absent() {
        #[derive(serde::Serialize)]
        struct Newtype(u64);
        assert!(is_empty(None::<u8>) && is_empty(()) && is_empty(false) && is_empty(""));
        assert!(is_empty(0_i8) && is_empty(0_u128) && is_empty(0.0) && is_empty(Newtype(0)));
        assert!(is_empty(Vec::<u8>::new()) && is_empty(HashMap::<u8, u8>::new()));
        assert!(is_empty(Added::<Added<String>>::default()) && is_empty((0, [false; 2])));
    }

    #[test]
    fn elements_entries_and_variants_are_never_absent() {
        #[derive(serde::Serialize)]
        enum Variant {
            Unit,
            Struct { count: u8 },
            Tuple(u8, u8),
        }
        struct Filtered;
        impl Serialize for Filtered {
            fn serialize<S: Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
                to.collect_map([("a", 0)].into_iter().filter(|_| true))
            }
        }
        assert!(!is_empty(Some(0)) && !is_empty(Ok::<u8, u8>(0)) && !is_empty(vec![0]));
        assert!(!is_empty(BTreeMap::from([("a", 0)])) && !is_empty(Filtered));
        assert!(!is_empty(Variant::Unit) && !is_empty(Variant::Struct { count: 0 }));
        assert!(!is_empty(Variant::Tuple(0, 0)) && !is_empty((1, 0)) && !is_empty(f64::NAN));
        assert_ne!(digest(BTreeMap::from([("a", 0)])), digest(BTreeMap::from([("b", 0)])));
        assert_ne!(digest((1, 0)), digest((0, 1)));
    }

    #[test]
    fn the_order_of_fields_and_the_width_of_integers_are_ignored() {
        #[derive(serde::Serialize)]
        enum Before {
            Order { id: u8, added: i8 },
        }
        #[derive(serde::Serialize)]
        enum After {
            Order { added: i128, note: String, id: i64 },
        }
        #[derive(serde::Serialize)]
        struct Flattened {
            note: String,
            #[serde(flatten)]
            rest: Added<i64>,
        }
        let after = After::Order { added: -2, note: String::new(), id: 1 };
        assert_eq!(digest(Before::Order { id: 1, added: -2 }), digest(after));
        let flattened = Flattened { note: String::new(), rest: Added { id: 1, added: 2 } };
        assert_eq!(digest(flattened), digest(Added { id: 1, added: 2_u8 }));
        assert_ne!(digest(Added { id: 1, added: 2 }), digest(Added { id: 2, added: 1 }));
        assert_ne!(digest(-1), digest(u128::MAX));
    }

    #[test]
    fn the_order_of_a_list_is_ignored_but_not_that_of_a_tuple() {
        assert_eq!(digest(vec![(1, 2), (3, 4)]), digest(vec![(3, 4), (1, 2)]));
        assert_ne!(digest(vec![(1, 2), (3, 4)]), digest(vec![(2, 1), (3, 4)]));
    }

    #[test]
    fn an_inspection_ends_soon_after_its_limit() {
        let is_over = TimeLimit::after(std::time::Duration::ZERO, Default::default);
        assert!(state_digest(&vec![1; 100], is_over).is_ok());
        assert!(state_digest(&vec![1; CHECK_INTERVAL], is_over).is_err());
        let limits = Limits { size: 2 * CHECK_INTERVAL, ..Limits::NONE };
        assert!(inspect_within(&"x".repeat(CHECK_INTERVAL), limits).is_ok());
        assert!(inspect_within(&"x".repeat(3 * CHECK_INTERVAL), limits).is_err());
    }

    #[test]
    fn the_order_of_a_hash_map_that_is_written_as_a_list_is_ignored() {
        struct Pairs(HashMap<u32, u32>);
        impl Serialize for Pairs {
            fn serialize<S: Serializer>(&self, to: S) -> std::result::Result<S::Ok, S::Error> {
                to.collect_seq(self.0.iter().map(|(key, value)| [key, value]))
            }
        }
        let pairs = || Pairs((0..100).zip(0..).collect());
        assert_eq!(digest(pairs()), digest(pairs()));
    }

    #[test]
    fn the_order_of_a_sequence_that_serde_has_copied_is_ignored() {
        #[derive(Clone, Copy, serde::Serialize)]
        enum Variant<T> {
            Struct { items: T },
            Tuple(u8, T),
        }
        #[derive(serde::Serialize)]
        struct Flattened<T> {
            #[serde(flatten)]
            variant: Variant<T>,
        }
        #[derive(serde::Serialize)]
        #[serde(tag = "type")]
        enum Tagged<T> {
            Newtype(Variant<T>),
        }
        fn digests<T: Serialize + Copy>(items: T) -> [u64; 2] {
            [Variant::Struct { items }, Variant::Tuple(0, items)]
                .map(|variant| digest((Flattened { variant }, Tagged::Newtype(variant))))
        }
        let of_set = |end| digests(&HashSet::<u32>::from_iter(0..end));
        assert_eq!(of_set(100), of_set(100));
        assert_ne!(of_set(100), of_set(99));
    }

    #[test]
    fn different_values_have_different_digests() {
        let digests = [
            digest(vec![1, 2]),
            digest(vec![1, 1]),
            digest(vec![vec![1], vec![2]]),
            digest(vec![vec![1, 2], vec![]]),
            digest(BTreeMap::from([(1, 2), (3, 4)])),
            digest(BTreeMap::from([(1, 4), (3, 2)])),
            digest((0, BTreeMap::from([(1, 2)]))),
            digest((1, BTreeMap::from([(1, 2)]))),
            digest(("ab", "c")),
            digest(("a", "bc")),
            digest(None::<()>),
            digest(Some(None::<()>)),
            digest(Some(())),
            digest(Ok::<u8, u8>(1)),
            digest(Err::<u8, u8>(1)),
            digest(f64::INFINITY),
            digest(f64::NAN),
        ];
        assert_eq!(BTreeSet::from(digests).len(), digests.len());
    }

    #[test]
    fn values_that_json_writes_as_null_are_found() {
        #[derive(serde::Serialize)]
        struct Wrapped(Option<u8>);
        let flags = |shape: Result<Shape>| shape.map(|it| (it.has_non_finite, it.has_null_in_some));
        let harmless = (Some(1.0), None::<u8>, Some([()]));
        assert_eq!(flags(inspect(&harmless)).unwrap(), (false, false));
        assert_eq!(flags(inspect(&[f32::NAN])).unwrap(), (true, false));
        assert_eq!(flags(inspect(&Some(Wrapped(None)))).unwrap(), (false, true));
    }
}
