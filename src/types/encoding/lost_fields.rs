//! Finds the fields of a snapshot that its type drops, although they are not empty.
//!
//! A name is a *suspect* if the snapshot has more such fields than the restored state writes again.
//! A suspect that `serde_ignored` has seen is unknown. It sees nothing inside tagged enums, flattened
//! fields, or a state with tuples as keys. There, a suspect may also be an alias, or have
//! `skip_serializing`. So it is unknown only if the state stays the same when a number and a text
//! replace its value. Serde refuses such a repetition of a known field.
//!
//! The state can be large, so all steps read it as a stream.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;

use serde::de::{self, DeserializeSeed, Deserializer, MapAccess, SeqAccess, Visitor};
use twox_hash::XxHash64;

/// The first byte of a state in MessagePack. JSON never contains this byte.
pub(super) const MESSAGE_PACK_MARK: u8 = 0xc1;

/// Maximum number of suspects that are tested. Each test decodes the snapshot.
const MAX_SUSPECTS: usize = 32;
/// Maximum number of places at which one suspect is tested.
const MAX_PLACES: usize = 8;
/// With the feature `arbitrary_precision`, `serde_json` presents a float as a map with this key.
const NUMBER_KEY: &str = "$serde_json::private::Number";

/// A snapshot, and the results of decoding it.
pub(super) struct Restored<'a> {
    pub(super) snapshot: &'a [u8],
    /// The restored state, serialized again.
    pub(super) written: &'a [u8],
    /// The names that `serde_ignored` has reported.
    pub(super) ignored: &'a BTreeSet<String>,
    /// Whether `ignored` has the names of all dropped fields.
    pub(super) is_ignored_complete: bool,
}

impl<'a> Restored<'a> {
    /// Returns the name of an unknown field that is not empty. `is_same` returns whether other
    /// bytes restore the same state.
    pub(super) fn lost_field(&self, is_same: impl Fn(&[u8]) -> bool) -> Option<&'a str> {
        let names = self.surplus(|it| self.may_be_dropped(it).then(|| hash(0, it.name)))?;
        let is_suspect = |name: &str| names.contains_key(&hash(0, name));
        if let Some(name) = self.ignored.iter().find(|name| is_suspect(name)) {
            return Some(name);
        }
        let mut has_effect = HashMap::new();
        let mut suspects = self.suspects(is_suspect)?.into_iter();
        let lost = suspects.find(|(field, outer)| {
            // A former field drops its whole content, on purpose.
            let is_kept = |outer: &str| {
                let test = || !is_same(&renamed(self.snapshot, outer));
                *has_effect.entry(outer.as_ptr()).or_insert_with(test)
            };
            outer.is_none_or(is_kept)
                && repeated(self.snapshot, field).is_some_and(|it| is_same(&it))
        });
        lost.map(|(field, _)| field.name)
    }

    /// Returns the name of a dropped empty field whose object has gained data. The field may have been
    /// renamed, and a default has then replaced its zero.
    pub(super) fn replaced_field(&self) -> Option<&'a str> {
        let names = surplus([self.snapshot, self.written], |field| {
            (field.is_empty && self.may_be_dropped(field)).then(|| hash(0, field.name))
        })?;
        let mut dropped = BTreeMap::new();
        visit_fields(self.snapshot, &mut |field, _| {
            if field.is_empty && names.contains_key(&hash(0, field.name)) {
                dropped.entry(field.object).or_insert(field.name);
            }
        })?;
        let gained = surplus([self.written, self.snapshot], |field| {
            (!field.is_empty && dropped.contains_key(&field.object)).then_some(field.object)
        })?;
        dropped.into_iter().find(|(object, _)| gained.contains_key(object)).map(|(_, name)| name)
    }

    fn may_be_dropped(&self, field: &Field<'_>) -> bool {
        !self.is_ignored_complete || self.ignored.contains(field.name)
    }

    /// Like `surplus`, for the fields of the snapshot that are not empty.
    fn surplus(&self, key: impl Fn(&Field<'_>) -> Option<u64>) -> Option<HashMap<u64, i64>> {
        surplus([self.snapshot, self.written], |field| key(field).filter(|_| !field.is_empty))
    }

    /// Returns the fields to test, the outermost first. Each comes with the suspect that contains it.
    fn suspects(
        &self,
        is_suspect: impl Fn(&str) -> bool,
    ) -> Option<Vec<(Field<'a>, Option<&'a str>)>> {
        // Other structs may have a known field of the same name, and write it again.
        let mut places = self.surplus(|field| is_suspect(field.name).then_some(field.place))?;
        let mut suspects = BTreeMap::<_, Vec<_>>::new();
        visit_fields(self.snapshot, &mut |field, path| {
            if !field.is_empty && places.remove(&field.place).is_some() {
                let mut outer = path.iter().copied().filter(|name| is_suspect(name));
                let fields = suspects.entry((outer.clone().count(), field.name)).or_default();
                fields.push((field, outer.next_back()));
                fields.truncate(MAX_PLACES);
                if suspects.len() > MAX_SUSPECTS {
                    suspects.pop_last();
                }
            }
        })?;
        Some(suspects.into_values().flatten().collect())
    }
}

/// Counts the fields of two states by a key. Returns the keys of which the first has more, if there are any.
fn surplus(
    states: [&[u8]; 2],
    key: impl Fn(&Field<'_>) -> Option<u64>,
) -> Option<HashMap<u64, i64>> {
    let mut counts = HashMap::new();
    for (bytes, count) in states.into_iter().zip([1, -1]) {
        visit_fields(bytes, &mut |field, _| {
            key(&field).into_iter().for_each(|key| *counts.entry(key).or_default() += count);
        })?;
    }
    counts.retain(|_, count| *count > 0);
    (!counts.is_empty()).then_some(counts)
}

fn hash(seed: u64, text: &str) -> u64 {
    XxHash64::oneshot(seed, text.as_bytes())
}

/// Returns the position of a name that is borrowed from the snapshot.
fn offset(snapshot: &[u8], name: &str) -> usize {
    name.as_ptr().addr() - snapshot.as_ptr().addr()
}

/// Returns the snapshot with another name for one field.
fn renamed(snapshot: &[u8], name: &str) -> Vec<u8> {
    let mut changed = snapshot.to_vec();
    changed[offset(snapshot, name)..][..name.len()].fill(b'?');
    changed
}

/// Returns the snapshot with `name: 7, name: "?", "?": value` in the place of `name: value`.
fn repeated(snapshot: &[u8], field: &Field<'_>) -> Option<Vec<u8>> {
    let name = field.name;
    let (before, after) = snapshot.split_at(offset(snapshot, name) + name.len());
    if snapshot[0] != MESSAGE_PACK_MARK {
        return Some([before, format!(r#"":7,"{name}":"?","?"#).as_bytes(), after].concat());
    }
    // The header of a map has its length. It precedes the header of the first key.
    let (first, len) = (field.first_name?, u16::try_from(field.object_len? + 2).ok()?);
    let key_header_bytes = rmp_serde::to_vec(first).ok()?.len() - first.len();
    let end = offset(snapshot, first).checked_sub(key_header_bytes)?;
    let start = end.checked_sub(if len - 2 < 16 { 1 } else { 3 })?;
    let header = [0xde, len.to_be_bytes()[0], len.to_be_bytes()[1]];
    let array = rmp_serde::to_vec(&(7, name, "?", "?")).ok()?;
    Some([&before[..start], &header, &before[end..], &array[1..], after].concat())
}

/// A field of a struct, or an entry of a map. The formats do not distinguish them.
#[derive(Clone, Copy)]
struct Field<'a> {
    name: &'a str,
    /// A hash of the names that lead to the field, and of the tags of their enums.
    place: u64,
    /// The place of its object.
    object: u64,
    is_empty: bool,
    /// The first name in the same object.
    first_name: Option<&'a str>,
    /// The number of fields in this object, in MessagePack.
    object_len: Option<usize>,
}

/// Receives a field, and the names of the fields that contain it.
type Visit<'v, 'a> = &'v mut dyn FnMut(Field<'a>, &[&'a str]);

/// Visits each field. Returns `None` if only a specific type can decode the bytes.
fn visit_fields<'a>(bytes: &'a [u8], visit: Visit<'_, 'a>) -> Option<()> {
    let walk = Walk { visit, path: &mut Vec::new(), place: 0 };
    let found = match bytes {
        [MESSAGE_PACK_MARK, rest @ ..] => {
            walk.deserialize(&mut rmp_serde::Deserializer::from_read_ref(rest)).ok()
        }
        _ => walk.deserialize(&mut serde_json::Deserializer::from_slice(bytes)).ok(),
    };
    found.map(drop)
}

#[derive(Clone, Copy, PartialEq)]
enum Found<'a> {
    Empty,
    Text(&'a str),
    Other,
}

impl Found<'_> {
    fn empty_if(is_empty: bool) -> Self {
        if is_empty { Found::Empty } else { Found::Other }
    }
}

/// Reads one value.
struct Walk<'w, 'a> {
    visit: Visit<'w, 'a>,
    path: &'w mut Vec<&'a str>,
    place: u64,
}

impl<'a> Walk<'_, 'a> {
    fn inner(&mut self, place: u64) -> Walk<'_, 'a> {
        Walk { visit: self.visit, path: self.path, place }
    }
}

impl<'a> DeserializeSeed<'a> for Walk<'_, 'a> {
    type Value = Found<'a>;

    fn deserialize<D: Deserializer<'a>>(self, from: D) -> Result<Found<'a>, D::Error> {
        from.deserialize_any(self)
    }
}

macro_rules! scalars {
    ($($function:ident($($value:ident: $type:ty)?) => $is_empty:expr),* $(,)?) => {$(
        fn $function<E: de::Error>(self, $($value: $type)?) -> Result<Found<'a>, E> {
            Ok(Found::empty_if($is_empty))
        }
    )*};
}

impl<'a> Visitor<'a> for Walk<'_, 'a> {
    type Value = Found<'a>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    scalars! {
        visit_unit() => true,
        visit_bool(flag: bool) => !flag,
        visit_i64(number: i64) => number == 0,
        visit_u64(number: u64) => number == 0,
        visit_i128(number: i128) => number == 0,
        visit_u128(number: u128) => number == 0,
        visit_f64(number: f64) => number == 0.0,
        visit_str(text: &str) => text.is_empty(),
        // MessagePack writes an integer of 128 bits as bytes.
        visit_bytes(bytes: &[u8]) => bytes.is_empty() || bytes == [0; 16],
    }

    fn visit_borrowed_str<E: de::Error>(self, text: &'a str) -> Result<Found<'a>, E> {
        Ok(if text.is_empty() { Found::Empty } else { Found::Text(text) })
    }

    fn visit_seq<S: SeqAccess<'a>>(mut self, mut items: S) -> Result<Found<'a>, S::Error> {
        let (place, mut is_empty) = (self.place, true);
        while items.next_element_seed(self.inner(place))?.is_some() {
            is_empty = false;
        }
        Ok(Found::empty_if(is_empty))
    }

    fn visit_map<M: MapAccess<'a>>(mut self, mut fields: M) -> Result<Found<'a>, M::Error> {
        let (mut outer, object_len) = (self.place, fields.size_hint());
        let (mut first_name, mut is_empty) = (None, true);
        while let Some(key) = fields.next_key_seed(self.inner(outer))? {
            let Found::Text(name) = key else {
                is_empty = false;
                first_name.get_or_insert(None);
                fields.next_value_seed(self.inner(outer))?;
                continue;
            };
            if name == NUMBER_KEY {
                is_empty = fields.next_value::<String>()?.parse() == Ok(0.0);
                continue;
            }
            let place = hash(outer, name);
            self.path.push(name);
            let value = fields.next_value_seed(self.inner(place))?;
            self.path.pop();
            // Serde writes the tag of an enum first.
            if let (None, Found::Text(tag)) = (first_name, value) {
                outer = hash(outer, tag);
            }
            let first_name = *first_name.get_or_insert(Some(name));
            // The format does not distinguish a struct from a map, whose keys are data.
            is_empty = false;
            let (object, is_empty) = (self.place, value == Found::Empty);
            (self.visit)(
                Field { name, place, object, is_empty, first_name, object_len },
                self.path,
            );
        }
        Ok(Found::empty_if(is_empty))
    }
}
