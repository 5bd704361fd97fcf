//! Saves a state that implements the traits of serde, and verifies that it can be restored.
//!
//! A state is JSON if JSON restores it. Otherwise it is the byte `0xC1`, followed by
//! MessagePack with the names of fields and variants. MessagePack allows any keys in maps, NaN and
//! deeper nesting.
//!
//! JSON writes a number that is a key as a text. Inside a tagged enum or a flattened field, serde
//! does not convert it back. Only reading shows this, and the state has changed by then. So a state
//! with such keys is written in both formats, unless it is large and JSON has never failed for it.
//! With the feature `arbitrary_precision` of `serde_json`, floats have the same problem.

use std::any::type_name;
use std::collections::BTreeSet;
use std::panic::catch_unwind;

use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::types::time_limit::TimeLimit;

use super::content::{excerpt, without_values};
use super::json;
use super::lost_fields::{MESSAGE_PACK_MARK, Restored};
use super::output::MAX_OUTPUT_BYTES;
use super::plain::is_plain;
use super::shape::{Limits, NON_FINITE, Shape, TOO_LARGE, inspect, inspect_within};

/// The same type as the public `BoxError`.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Maximum length of the JSON of a state that is also written as MessagePack as a precaution, in
/// bytes. The clients wait meanwhile.
const MAX_PRECAUTION_BYTES: usize = 1 << 20;

/// The names of the types for which JSON was not sufficient in this process.
static NEEDS_MESSAGE_PACK: Mutex<BTreeSet<&str>> = Mutex::new(BTreeSet::new());

/// A saved state that was not read back yet. Reading takes longer than writing, and does not need
/// the original.
pub(crate) struct Unverified {
    bytes: Vec<u8>,
    fallback: Fallback,
    shape: Shape,
    type_name: &'static str,
    check: fn(&[u8], Shape) -> Result<(), BoxError>,
}

/// The state in MessagePack, in case that its JSON does not restore it.
enum Fallback {
    /// MessagePack would not help.
    None,
    Written(Vec<u8>),
    /// The state is too large for a precaution.
    Postponed,
}

impl Unverified {
    /// Returns bytes that restore the same state.
    pub(crate) fn verify(self) -> Result<Vec<u8>, BoxError> {
        let checked = |bytes: Vec<u8>| (self.check)(&bytes, self.shape).map(|()| bytes);
        let result = checked(self.bytes).or_else(|error| match self.fallback {
            Fallback::None => Err(error),
            Fallback::Written(bytes) => checked(bytes),
            Fallback::Postponed => {
                NEEDS_MESSAGE_PACK.lock().insert(self.type_name);
                Err(format!("{error}; the next attempt uses MessagePack").into())
            }
        });
        result.map_err(|error| format!("the state cannot be read back: {error}").into())
    }
}

pub(crate) fn save<T>(state: &T) -> Result<Unverified, BoxError>
where
    T: Serialize + DeserializeOwned,
{
    let write = || {
        // This comes first, because it limits the recursion of the other serializers.
        let shape = inspect(state)?;
        let (bytes, fallback) = if !shape.has_non_finite
            && let Ok(json) = json::to_vec(state)
        {
            let fallback = fallback(state, shape, json.len());
            (json, fallback)
        } else {
            (to_message_pack(state)?, Fallback::None)
        };
        let check = |bytes: &[u8], shape: Shape| Ok(shape.check_copy(&load::<T>(bytes)?)?);
        Ok(Unverified { bytes, fallback, shape, type_name: type_name::<T>(), check })
    };
    write().map_err(|error: BoxError| format!("the state cannot be saved: {error}").into())
}

fn fallback<T: Serialize>(state: &T, shape: Shape, json_bytes: usize) -> Fallback {
    let has_arbitrary_precision = || serde_json::from_str::<Value>("1e999").is_ok();
    if !(shape.has_non_text_key || shape.has_float && has_arbitrary_precision()) {
        return Fallback::None;
    }
    if json_bytes > MAX_PRECAUTION_BYTES && !NEEDS_MESSAGE_PACK.lock().contains(type_name::<T>()) {
        return Fallback::Postponed;
    }
    to_message_pack(state).map_or(Fallback::None, Fallback::Written)
}

/// Decodes a snapshot. Fails if the type drops a field that is not empty, or replaces an empty one by data.
pub(crate) fn restore<T: Serialize + DeserializeOwned>(snapshot: &[u8]) -> Result<T, BoxError> {
    let mut ignored = BTreeSet::new();
    let (state, is_ignored_complete) = match load_and_list::<T>(snapshot, &mut ignored) {
        Some(state) => (state, is_plain::<T>()),
        None => (load(snapshot)?, false),
    };
    if is_ignored_complete && ignored.is_empty() {
        return Ok(state);
    }
    // The digest comes first, because it limits the recursion of the other serializers.
    let digest = |state: &T| inspect(state).ok().map(|shape| shape.digest);
    let Some(expected) = digest(&state) else { return Ok(state) };
    let json = (snapshot.first() != Some(&MESSAGE_PACK_MARK)).then(|| json::to_vec(&state).ok());
    let Some(written) = json.flatten().or_else(|| to_message_pack(&state).ok()) else {
        return Ok(state);
    };
    // A `Deserialize` of the program may panic at a changed snapshot.
    let is_same = |changed: &[u8]| {
        let copy = catch_unwind(|| load::<T>(changed).ok());
        copy.is_ok_and(|copy| copy.and_then(|it| digest(&it)) == Some(expected))
    };
    let restored = Restored { snapshot, written: &written, ignored: &ignored, is_ignored_complete };
    let name = restored.lost_field(is_same).or_else(|| restored.replaced_field());
    let Some(name) = name.map(excerpt) else { return Ok(state) };
    Err(format!(
        "the state has no field `{name}`, so its data in the snapshot would be lost. If you have \
         renamed the field, keep its stored name with `#[serde(rename = \"{name}\")]`. To drop the \
         data, keep the field, and empty it in `on_program_version`. If a newer version of the \
         program has added the field, start that version"
    )
    .into())
}

/// Like `load`, but lists the names of the dropped fields. Also fails at a key such as a tuple.
fn load_and_list<T: DeserializeOwned>(bytes: &[u8], names: &mut BTreeSet<String>) -> Option<T> {
    let add = |path: serde_ignored::Path<'_>| {
        if let serde_ignored::Path::Map { key, .. } = path {
            names.insert(key);
        }
    };
    let [MESSAGE_PACK_MARK, rest @ ..] = bytes else {
        let mut parser = serde_json::Deserializer::from_slice(bytes);
        return serde_ignored::deserialize(&mut parser, add).ok().filter(|_| parser.end().is_ok());
    };
    NEEDS_MESSAGE_PACK.lock().insert(type_name::<T>());
    let mut decoder = rmp_serde::Deserializer::from_read_ref(rest).with_human_readable();
    serde_ignored::deserialize(&mut decoder, add).ok()
}

fn load<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
    let [MESSAGE_PACK_MARK, rest @ ..] = bytes else {
        return Ok(serde_json::from_slice(bytes).map_err(|error| without_values(&error))?);
    };
    NEEDS_MESSAGE_PACK.lock().insert(type_name::<T>());
    let mut decoder = rmp_serde::Deserializer::from_read_ref(rest).with_human_readable();
    Ok(T::deserialize(&mut decoder).map_err(|error| without_values(&error))?)
}

/// Returns the state as JSON, for a client without types. Gives up early if it exceeds the limit of a
/// reply.
pub(crate) fn to_json<T: Serialize>(state: &T) -> Result<Vec<u8>, BoxError> {
    let too_large = || format!("it has more than {MAX_OUTPUT_BYTES} bytes, the limit of a reply");
    // The size counts some values twice, so only a much larger one proves that the JSON is too long.
    let limits = Limits { time: TimeLimit::NONE, size: 2 * MAX_OUTPUT_BYTES };
    match inspect_within(state, limits) {
        Ok(shape) if shape.has_non_finite => return Err(NON_FINITE.into()),
        Ok(_) => {}
        Err(error) if error.to_string() == TOO_LARGE => return Err(too_large().into()),
        Err(error) => return Err(error.into()),
    }
    let json = serde_json::to_vec(state)?;
    if json.len() > MAX_OUTPUT_BYTES { Err(too_large().into()) } else { Ok(json) }
}

fn to_message_pack<T: Serialize>(state: &T) -> Result<Vec<u8>, BoxError> {
    let mut bytes = vec![MESSAGE_PACK_MARK];
    // Types such as addresses then have the same form as in JSON.
    let serializer = rmp_serde::Serializer::new(&mut bytes).with_human_readable();
    state.serialize(&mut serializer.with_struct_map())?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, HashMap, HashSet};
    use std::fmt::Debug;
    use std::net::IpAddr;

    use serde::{Deserialize, Serialize};
    use serde_json::json;

    use super::*;

    fn saved<T: Serialize + DeserializeOwned>(state: &T) -> Result<Vec<u8>, String> {
        save(state).and_then(Unverified::verify).map_err(|error| error.to_string())
    }

    #[track_caller]
    fn needs_message_pack<T: Serialize + DeserializeOwned + PartialEq + Debug>(state: T) {
        assert_eq!(load::<T>(&saved(&state).unwrap()).unwrap(), state);
        assert_eq!(saved(&state).unwrap()[0], MESSAGE_PACK_MARK);
    }

    #[test]
    fn a_state_is_json_if_json_can_represent_it() {
        let state = (BTreeMap::from([(1, Some(0.1_f32))]), u128::MAX);
        assert_eq!(saved(&state).unwrap(), serde_json::to_vec(&state).unwrap());
        assert!(saved(&HashSet::<u32>::from_iter(0..100)).is_ok());
    }

    #[test]
    fn other_states_are_restored_from_message_pack() {
        #[derive(Serialize, Deserialize, PartialEq, Eq, Hash, Debug)]
        enum Key {
            Host { ip: IpAddr },
            Wide(i128),
            Other,
        }
        let keys = [Key::Host { ip: [127, 0, 0, 1].into() }, Key::Wide(i128::MIN), Key::Other];
        needs_message_pack(HashMap::from(keys.map(|key| (key, json!({"a": [null, 1.5]})))));
        needs_message_pack(HashMap::from([((1_u32, 2_u32), "a".to_string())]));
        needs_message_pack(Some(f64::INFINITY));
        needs_message_pack((0..=json::MAX_DEPTH).fold(json!(1), |inner, _| json!([inner])));
    }

    /// Tests run in one process, so each of them needs a type of its own.
    #[derive(Serialize, Deserialize, PartialEq, Debug)]
    #[serde(tag = "type")]
    enum Tagged<const TEST: u8> {
        Counts { counts: BTreeMap<u32, u32>, padding: String },
    }

    fn tagged<const TEST: u8>(padding_bytes: usize) -> Tagged<TEST> {
        Tagged::Counts { counts: [(1, 2)].into(), padding: "x".repeat(padding_bytes) }
    }

    #[test]
    fn keys_that_serde_does_not_convert_back_are_restored_from_message_pack() {
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        struct Flattened {
            #[serde(flatten)]
            flags: BTreeMap<String, BTreeMap<bool, u8>>,
        }
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        #[serde(untagged)]
        enum Untagged {
            Map(HashMap<i64, u8>),
        }
        needs_message_pack(tagged::<0>(0));
        needs_message_pack(Flattened { flags: [("a".into(), [(true, 1)].into())].into() });
        needs_message_pack(Untagged::Map([(-1, 1)].into()));
    }

    /// `.ci/run` also runs this test with the feature `arbitrary_precision` of `serde_json`.
    #[test]
    fn a_float_in_a_tagged_enum_is_restored() {
        #[derive(Serialize, Deserialize, PartialEq, Debug)]
        #[serde(tag = "type")]
        enum Reading {
            Celsius { degrees: f64 },
        }
        let state = (Reading::Celsius { degrees: 21.5 }, json!([0.5, 1]));
        assert_eq!(load::<(Reading, Value)>(&saved(&state).unwrap()).unwrap(), state);
    }

    #[test]
    fn an_error_does_not_quote_the_state() {
        for bytes in [br#""secret""#.to_vec(), to_message_pack(&"secret").unwrap()] {
            let error = load::<u8>(&bytes).unwrap_err().to_string();
            assert!(!error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn a_large_state_gets_message_pack_after_json_was_not_sufficient_once() {
        let error = saved(&tagged::<1>(MAX_PRECAUTION_BYTES)).unwrap_err();
        assert!(error.contains("the next attempt uses MessagePack"), "{error}");
        needs_message_pack(tagged::<1>(MAX_PRECAUTION_BYTES));

        let earlier_snapshot = to_message_pack(&tagged::<2>(0)).unwrap();
        load::<Tagged<2>>(&earlier_snapshot).unwrap();
        needs_message_pack(tagged::<2>(MAX_PRECAUTION_BYTES));
    }

    #[test]
    fn the_format_of_message_pack_does_not_change() {
        #[derive(Serialize, Deserialize)]
        struct Grid {
            at: BTreeMap<(u8, u8), bool>,
        }
        let bytes = saved(&Grid { at: [((1, 2), true)].into() }).unwrap();
        assert_eq!(bytes, b"\xc1\x81\xa2at\x81\x92\x01\x02\xc3");
    }

    /// With the feature `arbitrary_precision`, a `Value` would write its numbers as maps.
    struct PlainNumbers<'a>(&'a Value);

    impl Serialize for PlainNumbers<'_> {
        fn serialize<S: serde::Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
            match self.0 {
                Value::Number(number) => match number.as_i64() {
                    Some(integer) => integer.serialize(out),
                    None => number.as_f64().serialize(out),
                },
                Value::Array(items) => out.collect_seq(items.iter().map(PlainNumbers)),
                Value::Object(fields) => {
                    out.collect_map(fields.iter().map(|(name, it)| (name, PlainNumbers(it))))
                }
                other => other.serialize(out),
            }
        }
    }

    /// Returns the field that the error names, which must be the same in both formats.
    #[track_caller]
    fn lost<T: Serialize + DeserializeOwned>(json: &str) -> Option<String> {
        let packed = to_message_pack(&PlainNumbers(&serde_json::from_str(json).unwrap())).unwrap();
        let [of_json, of_packed] = [json.as_bytes(), &packed].map(|bytes| {
            let error = restore::<T>(bytes).err()?.to_string();
            assert!(error.starts_with("the state has no field"), "{error}");
            error.split('`').nth(1).map(str::to_string)
        });
        assert_eq!(of_json, of_packed, "{json}");
        of_json
    }

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Order {
        #[serde(alias = "number")]
        id: u8,
        #[serde(skip_serializing)]
        former: Value,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Event {
        Paid {
            #[serde(default)]
            fee: u8,
        },
        Placed {
            #[serde(default, alias = "item")]
            order: Order,
        },
    }

    /// Puts some fields of an `Order` in the place of `FIELDS`.
    #[track_caller]
    fn check_fields<T: Serialize + DeserializeOwned>(json: &str) {
        let lost = |fields: &str| lost::<T>(&json.replace("FIELDS", fields));
        for empty in ["null", "false", "0", "0.0", r#""""#, "[]", "{}"] {
            assert_eq!(lost(&format!(r#""id":1,"fee":{empty}"#)), None, "{empty}");
        }
        for data in ["true", "-1", "0.5", r#""\n""#, "[0]", r#"{"ann":0}"#, r#"{"secret":{"c":1}}"#]
        {
            assert_eq!(lost(&format!(r#""id":1,"fee":{data}"#)).unwrap(), "fee", "{data}");
        }
        assert_eq!(lost(r#""number":1,"former":{"secret":{"a":1}}"#), None);
        let many: String = (0..100).map(|key| format!(r#""a{key}":1,"#)).collect();
        assert_eq!(
            lost(&format!(r#""former":{{{many}"b":1}},"fee":1,"number":1"#)).unwrap(),
            "fee"
        );
        let many = many.replace(":1", ":0");
        assert_eq!(lost(&format!(r#"{many}"id":1,"fee":1"#)).unwrap(), "fee");
    }

    #[test]
    fn a_snapshot_may_have_unknown_fields_only_if_they_are_empty() {
        #[derive(Serialize, Deserialize)]
        struct Flattened {
            #[serde(flatten)]
            order: Order,
        }
        #[derive(Serialize, Deserialize)]
        #[serde(untagged)]
        enum Untagged {
            One { order: Order },
        }
        check_fields::<Order>("{FIELDS}");
        check_fields::<HashMap<String, Vec<Order>>>(r#"{"fee":[{"id":2},{FIELDS}]}"#);
        check_fields::<Result<Order, ()>>(r#"{"Ok":{FIELDS}}"#);
        check_fields::<Event>(r#"{"type":"Placed","order":{FIELDS}}"#);
        check_fields::<Event>(r#"{"type":"Placed","item":{FIELDS}}"#);
        check_fields::<Untagged>(r#"{"order":{FIELDS}}"#);
        check_fields::<Flattened>("{FIELDS}");
    }

    #[test]
    fn a_renamed_field_is_found_if_a_default_replaces_its_zero() {
        #[derive(Serialize, Deserialize)]
        struct Tickets {
            #[serde(default = "all_tickets", alias = "unsold")]
            available: u8,
        }
        fn all_tickets() -> u8 {
            100
        }
        assert_eq!(lost::<Tickets>(r#"{"left":0}"#).unwrap(), "left");
        #[derive(Serialize, Deserialize)]
        #[serde(tag = "type")]
        enum Tagged {
            Concert {
                #[serde(flatten)]
                tickets: Tickets,
            },
        }
        assert_eq!(lost::<Tagged>(r#"{"type":"Concert","left":0}"#).unwrap(), "left");
        assert_eq!(lost::<Tagged>(r#"{"type":"Concert","unsold":5,"fees":0}"#), None);
        assert_eq!(lost::<Tickets>("{}"), None);
        assert_eq!(lost::<Tickets>(r#"{"unsold":5,"fees":0}"#), None);
    }

    #[test]
    fn a_field_that_only_another_variant_knows_is_found() {
        #[derive(Serialize)]
        #[serde(tag = "type")]
        enum Before {
            Paid { fee: u8 },
            Placed { fee: u8 },
        }
        let mut before = BTreeMap::from_iter((0..100).map(|id| (id, Before::Paid { fee: 1 })));
        before.insert(100, Before::Placed { fee: 1 });
        for bytes in [json::to_vec(&before).unwrap(), to_message_pack(&before).unwrap()] {
            let error = restore::<HashMap<u8, Event>>(&bytes).err().unwrap().to_string();
            assert!(error.contains("no field `fee`"), "{error}");
        }
    }

    #[test]
    fn a_field_is_found_in_a_state_with_tuples_as_keys() {
        #[derive(Serialize)]
        struct Before {
            number: u8,
            fee: u128,
        }
        let restored = |fee| {
            let bytes = to_message_pack(&HashMap::from([((1, 2), Before { number: 1, fee })]));
            restore::<HashMap<(u8, u8), Order>>(&bytes.unwrap()).map(|it| it[&(1, 2)].id)
        };
        assert_eq!(restored(0).unwrap(), 1);
        assert!(restored(1).unwrap_err().to_string().contains("no field `fee`"));
    }

    #[test]
    fn a_conversion_may_consume_fields() {
        #[derive(Deserialize)]
        #[serde(untagged)]
        enum Stored {
            Second { sum: u8 },
            First { amounts: HashMap<String, u8> },
        }
        #[derive(Serialize, Deserialize)]
        #[serde(from = "Stored")]
        struct Total {
            sum: u8,
        }
        impl From<Stored> for Total {
            fn from(stored: Stored) -> Total {
                match stored {
                    Stored::Second { sum } => Total { sum },
                    Stored::First { amounts } => Total { sum: amounts.values().sum() },
                }
            }
        }
        assert_eq!(lost::<Total>(r#"{"amounts":{"ann":7,"bob":2}}"#), None);
        assert_eq!(lost::<Total>(r#"{"amounts":{"ann":7},"fee":2}"#).unwrap(), "fee");
    }

    #[test]
    fn a_type_restores_the_fields_that_it_only_writes() {
        #[derive(Serialize, Deserialize)]
        #[serde(tag = "type")]
        struct Named {
            id: u8,
        }
        assert_eq!(lost::<Vec<Named>>(r#"[{"type":"Named","id":1}]"#), None);
        assert!(restore::<u8>(b"1 2").is_err(), "the whole text must be one state");
    }

    #[test]
    fn a_state_that_would_change_is_refused() {
        #[derive(Serialize, Deserialize)]
        #[serde(untagged)]
        enum Number {
            Float(f64),
            Integer(i64),
        }
        #[derive(Serialize, Deserialize)]
        struct Chain(Option<Box<Chain>>);
        let error = |result: Result<Vec<u8>, String>| result.unwrap_err();
        assert!(error(saved(&Some(None::<u8>))).contains("become `None`"));
        assert!(error(saved(&Number::Integer(1))).contains("another value"));
        let chain = (0..300).fold(Chain(None), |inner, _| Chain(Some(Box::new(inner))));
        assert!(error(saved(&chain)).contains("more than 512 levels"));
    }
}
