//! Notices whether `Deserialize` drops a part of its input.
//!
//! `serde_ignored` also tells which part. For this it copies the name of each field, which lowers the
//! rate of nested commands by about a tenth.

use std::cell::Cell;
use std::fmt;

use serde::de::{
    Deserialize, DeserializeSeed, Deserializer, EnumAccess, Error, MapAccess, SeqAccess,
    VariantAccess, Visitor,
};

/// Returns the value, or `None` if it has ignored a part of the input.
pub(super) fn deserialize_all<'de, T: Deserialize<'de>, D: Deserializer<'de>>(
    input: D,
) -> Result<Option<T>, D::Error> {
    let has_ignored = Cell::new(false);
    let value = T::deserialize(Watched(input, &has_ignored))?;
    Ok((!has_ignored.get()).then_some(value))
}

/// Wraps the deserializer and everything that it passes on, so that each nested value can set the flag.
/// Keys are not wrapped, because they have no fields.
struct Watched<'a, T>(T, &'a Cell<bool>);

macro_rules! with_watched_visitor {
    ($($function:ident($($name:ident: $type:ty),*)),* $(,)?) => {$(
        #[inline]
        fn $function<V>(self, $($name: $type,)* visitor: V) -> Result<V::Value, Self::Error>
        where
            V: Visitor<'de>,
        {
            self.0.$function($($name,)* Watched(visitor, self.1))
        }
    )*};
}

impl<'de, D: Deserializer<'de>> Deserializer<'de> for Watched<'_, D> {
    type Error = D::Error;

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        self.1.set(true);
        self.0.deserialize_ignored_any(visitor)
    }

    /// `serde_ignored` refuses some keys, such as floats. All nodes must decide alike, also in a replay.
    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, D::Error> {
        serde_ignored::Deserializer::new(self.0, &mut |_| self.1.set(true)).deserialize_map(visitor)
    }

    fn is_human_readable(&self) -> bool {
        self.0.is_human_readable()
    }

    with_watched_visitor! {
        deserialize_u8(), deserialize_u16(), deserialize_u32(), deserialize_u64(), deserialize_u128(),
        deserialize_i8(), deserialize_i16(), deserialize_i32(), deserialize_i64(), deserialize_i128(),
        deserialize_f32(), deserialize_f64(), deserialize_bool(), deserialize_char(),
        deserialize_str(), deserialize_string(), deserialize_bytes(), deserialize_byte_buf(),
        deserialize_any(), deserialize_option(), deserialize_unit(), deserialize_identifier(),
        deserialize_seq(), deserialize_tuple(len: usize),
        deserialize_unit_struct(name: &'static str),
        deserialize_newtype_struct(name: &'static str),
        deserialize_tuple_struct(name: &'static str, len: usize),
        deserialize_struct(name: &'static str, fields: &'static [&'static str]),
        deserialize_enum(name: &'static str, variants: &'static [&'static str]),
    }
}

macro_rules! visit_scalars {
    ($($function:ident($($value:ident: $type:ty)?)),* $(,)?) => {$(
        #[inline]
        fn $function<E: Error>(self, $($value: $type)?) -> Result<V::Value, E> {
            self.0.$function($($value)?)
        }
    )*};
}

impl<'de, V: Visitor<'de>> Visitor<'de> for Watched<'_, V> {
    type Value = V::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.expecting(f)
    }

    visit_scalars! {
        visit_u8(it: u8), visit_u16(it: u16), visit_u32(it: u32), visit_u64(it: u64),
        visit_i8(it: i8), visit_i16(it: i16), visit_i32(it: i32), visit_i64(it: i64),
        visit_u128(it: u128), visit_i128(it: i128), visit_f32(it: f32), visit_f64(it: f64),
        visit_bool(it: bool), visit_char(it: char), visit_none(), visit_unit(),
        visit_str(it: &str), visit_borrowed_str(it: &'de str), visit_string(it: String),
        visit_bytes(it: &[u8]), visit_borrowed_bytes(it: &'de [u8]), visit_byte_buf(it: Vec<u8>),
    }

    fn visit_some<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.0.visit_some(Watched(inner, self.1))
    }

    fn visit_newtype_struct<D: Deserializer<'de>>(self, inner: D) -> Result<V::Value, D::Error> {
        self.0.visit_newtype_struct(Watched(inner, self.1))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, elements: A) -> Result<V::Value, A::Error> {
        self.0.visit_seq(Watched(elements, self.1))
    }

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<V::Value, A::Error> {
        self.0.visit_map(Watched(entries, self.1))
    }

    fn visit_enum<A: EnumAccess<'de>>(self, variant: A) -> Result<V::Value, A::Error> {
        self.0.visit_enum(Watched(variant, self.1))
    }
}

impl<'de, S: DeserializeSeed<'de>> DeserializeSeed<'de> for Watched<'_, S> {
    type Value = S::Value;

    fn deserialize<D: Deserializer<'de>>(self, input: D) -> Result<S::Value, D::Error> {
        self.0.deserialize(Watched(input, self.1))
    }
}

impl<'de, A: SeqAccess<'de>> SeqAccess<'de> for Watched<'_, A> {
    type Error = A::Error;

    fn next_element_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error>
    where
        S: DeserializeSeed<'de>,
    {
        self.0.next_element_seed(Watched(seed, self.1))
    }
}

impl<'de, A: MapAccess<'de>> MapAccess<'de> for Watched<'_, A> {
    type Error = A::Error;

    fn next_key_seed<S>(&mut self, seed: S) -> Result<Option<S::Value>, A::Error>
    where
        S: DeserializeSeed<'de>,
    {
        self.0.next_key_seed(seed)
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, A::Error> {
        self.0.next_value_seed(Watched(seed, self.1))
    }
}

impl<'a, 'de, A: EnumAccess<'de>> EnumAccess<'de> for Watched<'a, A> {
    type Error = A::Error;
    type Variant = Watched<'a, A::Variant>;

    fn variant_seed<S>(self, seed: S) -> Result<(S::Value, Self::Variant), A::Error>
    where
        S: DeserializeSeed<'de>,
    {
        self.0.variant_seed(seed).map(|(name, content)| (name, Watched(content, self.1)))
    }
}

impl<'de, A: VariantAccess<'de>> VariantAccess<'de> for Watched<'_, A> {
    type Error = A::Error;

    fn unit_variant(self) -> Result<(), A::Error> {
        self.0.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, A::Error> {
        self.0.newtype_variant_seed(Watched(seed, self.1))
    }

    with_watched_visitor! {
        tuple_variant(len: usize),
    }

    fn struct_variant<V: Visitor<'de>>(
        self,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, A::Error> {
        self.0.struct_variant(fields, Watched(visitor, self.1))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::Deserialize;

    use super::deserialize_all;

    #[derive(Debug, PartialEq, Deserialize)]
    struct Leaf {
        n: u128,
    }

    #[derive(Debug, PartialEq, Deserialize)]
    struct Wrapper(Leaf);

    #[derive(Debug, PartialEq, Deserialize)]
    enum Place {
        Optional(Option<Leaf>),
        Wrapped(Wrapper),
        List(Vec<Leaf>),
        Pair(bool, Leaf),
        Map(BTreeMap<u8, Leaf>),
        Named { leaf: Leaf },
    }

    #[test]
    fn a_key_that_earlier_releases_refuse_is_refused() {
        let mut input = serde_json::Deserializer::from_str(r#"{"a":{"n":1}}"#);
        let error = deserialize_all::<BTreeMap<Option<String>, Leaf>, _>(&mut input).unwrap_err();
        assert!(error.to_string().contains("non-string key"), "{error}");
    }

    /// All nodes must decide alike, also those of earlier releases, which use `serde_ignored`.
    #[test]
    fn an_ignored_field_is_noticed_at_each_place() {
        for place in [
            r#"{"Optional":@}"#,
            r#"{"Wrapped":@}"#,
            r#"{"List":[{"n":2},@]}"#,
            r#"{"Pair":[true,@]}"#,
            r#"{"Map":{"7":@}}"#,
            r#"{"Named":{"leaf":@}}"#,
        ] {
            let decode = |json: &str| -> Option<Place> {
                deserialize_all(&mut serde_json::Deserializer::from_str(json)).unwrap()
            };
            let complete = place.replace('@', r#"{"n":1}"#);
            assert_eq!(decode(&complete), Some(serde_json::from_str(&complete).unwrap()));
            assert_eq!(decode(&place.replace('@', r#"{"n":1,"new":[]}"#)), None, "{place}");
        }
    }
}
