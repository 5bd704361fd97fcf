//! Finds out whether a type is *plain*: its `Deserialize` announces the form of each part, instead of
//! choosing it by the input. Untagged enums, `#[serde(tag)]` and `flatten` are not plain.
//!
//! Only a type that is not plain can be read back as another variant, or drop a field where
//! the module `ignored` does not see it. So plain types skip these checks, which read each value again.
//!
//! Serde has no description of a type. So a `Probe` runs `Deserialize` once for each part, and stops it
//! there. If the probe cannot reach a part, the type counts as not plain, which costs only time.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::panic::catch_unwind;
use std::{fmt, iter};

use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, Visitor};

/// Maximum nesting of a plain type. It ends the recursion of types without a name of their own.
const MAX_DEPTH: usize = 32;
/// Maximum number of parts of a plain type.
const MAX_PARTS: usize = 10_000;

thread_local! {
    /// The results by the address of `explore`, because a `TypeId` needs a static type.
    static KNOWN: RefCell<Vec<(usize, bool)>> = const { RefCell::new(Vec::new()) };
}

/// Returns whether the type is plain. Each thread explores a type once.
#[inline]
pub(crate) fn is_plain<T: DeserializeOwned>() -> bool {
    recall(explore::<T>)
}

#[inline]
fn recall(explore: fn() -> bool) -> bool {
    let key = explore as usize;
    let known = KNOWN.try_with(|known| known.borrow().iter().find(|it| it.0 == key).copied());
    if let Ok(Some((_, is_plain))) = known { is_plain } else { remember(explore) }
}

#[cold]
fn remember(explore: fn() -> bool) -> bool {
    let key = explore as usize;
    // A `Deserialize` of the program may panic at a filler.
    let is_plain = catch_unwind(explore).unwrap_or(false);
    let _ = KNOWN.try_with(|known| known.borrow_mut().push((key, is_plain)));
    is_plain
}

fn explore<T: DeserializeOwned>() -> bool {
    let (mut paths, mut names) = (vec![Vec::new()], BTreeSet::new());
    for _ in 0..MAX_PARTS {
        let Some(path) = paths.pop() else { return true };
        match T::deserialize(Probe::Path(&path)) {
            Err(Stop::Reached { name, parts }) if path.len() < MAX_DEPTH => {
                if name.is_none_or(|name| names.insert(name)) {
                    paths.extend((0..parts).map(|part| [&path[..], &[part]].concat()));
                }
            }
            _ => return false,
        }
    }
    false
}

#[derive(Debug)]
enum Stop {
    /// The path ends at a value with this number of parts. Structs and enums have a name.
    Reached {
        name: Option<&'static str>,
        parts: usize,
    },
    NotPlain,
}

impl fmt::Display for Stop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

impl std::error::Error for Stop {}

impl de::Error for Stop {
    fn custom<T: fmt::Display>(_: T) -> Stop {
        Stop::NotPlain
    }
}

#[derive(Clone, Copy)]
enum Probe<'a> {
    /// Enters the fields, elements or variants with these numbers. It always ends with a `Stop`.
    Path(&'a [usize]),
    /// Creates any value, because a tuple or a map reads its parts in order.
    Filler { depth: usize },
}

const FILLER: Probe<'_> = Probe::Filler { depth: 0 };

impl<'a> Probe<'a> {
    /// Returns the number of the part to enter, and the probe for it.
    fn enter(self, name: Option<&'static str>, parts: usize) -> Result<(usize, Probe<'a>), Stop> {
        match self {
            Probe::Path([]) => Err(Stop::Reached { name, parts }),
            Probe::Path([part, rest @ ..]) => Ok((*part, Probe::Path(rest))),
            Probe::Filler { depth: MAX_DEPTH } => Err(Stop::NotPlain),
            Probe::Filler { depth } => Ok((0, Probe::Filler { depth: depth + 1 })),
        }
    }

    /// Returns the number of elements in a collection. That of a filler is empty.
    fn len(self) -> usize {
        usize::from(matches!(self, Probe::Path(_)))
    }

    fn tuple<'de, V: Visitor<'de>>(
        self,
        name: Option<&'static str>,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        let (part, inner) = self.enter(name, len)?;
        let elements = iter::repeat_n(FILLER, part).chain(iter::repeat(inner));
        visitor.visit_seq(SeqDeserializer::new(elements.take(len)))
    }

    fn fields<'de, V: Visitor<'de>>(
        self,
        name: Option<&'static str>,
        fields: &[&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        let Probe::Path(_) = self else { return self.tuple(name, fields.len(), visitor) };
        let (part, inner) = self.enter(name, fields.len())?;
        visitor.visit_map(MapDeserializer::new(fields.get(part).map(|it| (*it, inner)).into_iter()))
    }
}

macro_rules! scalars {
    ($($function:ident => $visit:ident($($filler:expr)?)),* $(,)?) => {$(
        fn $function<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
            self.enter(None, 0).and_then(|_| visitor.$visit($($filler)?))
        }
    )*};
}

impl<'de> Deserializer<'de> for Probe<'_> {
    type Error = Stop;

    /// Any JSON is read back unchanged as a `Value`.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        match type_name::<V::Value>() == type_name::<serde_json::Value>() {
            true => self.deserialize_unit(visitor),
            false => Err(Stop::NotPlain),
        }
    }

    // A struct with `flatten` asks for identifiers as the keys of a map.
    serde::forward_to_deserialize_any!(identifier ignored_any);

    scalars! {
        deserialize_u8 => visit_u8(1), deserialize_u16 => visit_u16(1),
        deserialize_u32 => visit_u32(1), deserialize_u64 => visit_u64(1),
        deserialize_i8 => visit_i8(1), deserialize_i16 => visit_i16(1),
        deserialize_i32 => visit_i32(1), deserialize_i64 => visit_i64(1),
        deserialize_u128 => visit_u128(1), deserialize_i128 => visit_i128(1),
        deserialize_f32 => visit_f32(1.0), deserialize_f64 => visit_f64(1.0),
        deserialize_str => visit_str("1"), deserialize_string => visit_str("1"),
        deserialize_bytes => visit_bytes(b"1"), deserialize_byte_buf => visit_bytes(b"1"),
        deserialize_bool => visit_bool(true), deserialize_char => visit_char('1'),
        deserialize_unit => visit_unit(),
    }

    fn deserialize_unit_struct<V: Visitor<'de>>(self, _: &str, it: V) -> Result<V::Value, Stop> {
        self.deserialize_unit(it)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let Probe::Path(_) = self else { return visitor.visit_none() };
        visitor.visit_some(self.enter(None, 1)?.1)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, it: V) -> Result<V::Value, Stop> {
        it.visit_newtype_struct(self.enter(Some(type_name::<V>()), 1)?.1)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        self.tuple(None, self.len(), visitor)
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Stop> {
        self.tuple(None, len, visitor)
    }

    fn deserialize_tuple_struct<V: Visitor<'de>>(
        self,
        _: &str,
        len: usize,
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.tuple(Some(type_name::<V>()), len, visitor)
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Stop> {
        let (part, inner) = self.enter(None, 2)?;
        let key = if part == 0 { inner } else { FILLER };
        visitor.visit_map(MapDeserializer::new(iter::repeat_n((key, inner), self.len())))
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        _: &str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.fields(Some(type_name::<V>()), fields, visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        let (part, inner) = self.enter(Some(type_name::<V>()), variants.len())?;
        visitor.visit_enum(Variant(variants.get(part).ok_or(Stop::NotPlain)?, inner))
    }
}

impl<'de> IntoDeserializer<'de, Stop> for Probe<'_> {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

/// The name of a variant, and the probe for its content.
struct Variant<'a>(&'static str, Probe<'a>);

impl<'de, 'a> de::EnumAccess<'de> for Variant<'a> {
    type Error = Stop;
    type Variant = Probe<'a>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Probe<'a>), Stop> {
        Ok((seed.deserialize(IntoDeserializer::<Stop>::into_deserializer(self.0))?, self.1))
    }
}

impl<'de> de::VariantAccess<'de> for Probe<'_> {
    type Error = Stop;

    fn unit_variant(self) -> Result<(), Stop> {
        self.enter(None, 0).map(drop)
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, Stop> {
        seed.deserialize(self)
    }

    fn tuple_variant<V: Visitor<'de>>(self, len: usize, visitor: V) -> Result<V::Value, Stop> {
        self.tuple(None, len, visitor)
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Stop> {
        self.fields(None, fields, visitor)
    }
}

#[cfg(test)]
mod tests {
    #![allow(dead_code)] // only the types matter

    use std::collections::{BTreeMap, HashSet};
    use std::net::IpAddr;
    use std::time::Duration;

    use serde::Deserialize;
    use serde_json::Value;

    use super::*;

    #[derive(Deserialize, PartialEq, Eq, PartialOrd, Ord)]
    #[serde(untagged)]
    enum Untagged {
        Number(u8),
    }

    #[derive(Deserialize)]
    struct Account {
        #[serde(alias = "owner")]
        name: String,
        address: IpAddr,
    }

    #[derive(Deserialize)]
    struct Key(String);

    type Maps<T> = Vec<BTreeMap<u8, Option<T>>>;

    /// Has a `T` at a place that only a complete exploration finds.
    #[derive(Deserialize)]
    enum Deep<T> {
        Unit,
        Again(Box<Deep<T>>),
        First { account: Account, keys: HashSet<u64> },
        Second { first: u8, inner: Result<(), (Key, Duration, Maps<T>)> },
        Last(Key, f64),
    }

    #[test]
    fn derived_types_without_attributes_are_plain() {
        assert!(is_plain::<()>() && is_plain::<[u8; 32]>() && is_plain::<Account>());
        assert!(is_plain::<Deep<String>>() && is_plain::<Deep<Value>>());
    }

    #[test]
    fn a_single_part_that_looks_at_its_input_makes_a_type_not_plain() {
        #[derive(Deserialize)]
        #[serde(tag = "type")]
        enum Tagged {
            Unit,
        }
        #[derive(Deserialize)]
        #[serde(tag = "type", content = "content")]
        enum Adjacent {
            Number(u8),
        }
        #[derive(Deserialize)]
        struct Flattened {
            #[serde(flatten)]
            account: Account,
        }
        #[derive(Deserialize)]
        enum Partly {
            Unit,
            #[serde(untagged)]
            Number(u8),
        }
        assert!(!is_plain::<Untagged>() && !is_plain::<BTreeMap<Untagged, u8>>());
        assert!(!is_plain::<Deep<Untagged>>() && !is_plain::<(Deep<u8>, Deep<Untagged>)>());
        assert!(!is_plain::<Deep<Tagged>>() && !is_plain::<Deep<Adjacent>>());
        assert!(!is_plain::<Deep<Flattened>>() && !is_plain::<Deep<Partly>>());
    }

    #[test]
    fn a_type_that_cannot_be_explored_is_not_plain() {
        #[derive(Deserialize)]
        #[serde(transparent)]
        struct Endless(Vec<Endless>);
        #[derive(Deserialize)]
        enum Recursive {
            Pair(Box<Recursive>, u8),
            Leaf,
        }
        struct Panics;
        impl<'de> Deserialize<'de> for Panics {
            fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Panics, D::Error> {
                String::deserialize(from).map(|_| panic!("an unexpected text"))
            }
        }
        assert!(!is_plain::<Endless>() && !is_plain::<Recursive>());
        assert!(!is_plain::<(IpAddr, u8)>() && !is_plain::<(Panics, u8)>());
    }
}
