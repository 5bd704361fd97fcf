//! Decodes the JSON of a command, and refuses the fields that its type does not know. Serde would drop
//! them, so an old version of a program would apply another command than the new one.
//!
//! The module `ignored` sees each dropped field of a plain type (`plain`). In other types, serde drops them
//! from a copy of the input. So a field is a *suspect* if the decoded command writes its name less often
//! than the input has it. A suspect may also be an alias, or have `skip_serializing`. It is unknown only
//! if it can be repeated, with a number and with a text, and neither changes the command.
//!
//! All nodes must reach the same result. So nothing depends on the order in which a set is written.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::{Error, Map, Result, Value, json};

use super::ignored::deserialize_all;
use super::plain::is_plain;
use super::shape::inspect;

/// Maximum number of suspects that are tested in a command. Each test decodes the whole command.
const MAX_SUSPECTS: usize = 32;
/// Marks the place of a suspect, because a `Value` cannot repeat a field.
const PLACEHOLDER: &str = "\0kontiki.suspect\0";

/// Fails if the JSON is no `T`, or has a field that `T` does not know.
pub(crate) fn decode_all<T: Serialize + DeserializeOwned>(json: &str) -> Result<T> {
    if is_plain::<T>() {
        let mut parser = serde_json::Deserializer::from_str(json);
        if let Some(command) = deserialize_all(&mut parser)? {
            return parser.end().map(|()| command);
        }
    }
    let command = serde_json::from_str(json)?;
    match unknown_field(json, &command) {
        Some(name) => Err(Error::custom(format!("unknown field `{name}`"))),
        None => Ok(command),
    }
}

fn unknown_field<T: Serialize + DeserializeOwned>(json: &str, command: &T) -> Option<String> {
    let written = serde_json::to_string(command).ok().filter(|written| written != json)?;
    let input: Value = serde_json::from_str(json).ok()?;
    let written: Value = serde_json::from_str(&written).ok()?;
    let mut surplus = BTreeMap::<Vec<&str>, isize>::new();
    for (json, count) in [(&input, 1), (&written, -1)] {
        let mut add = |path: &[_], _: &_| *surplus.entry(names(path)).or_default() += count;
        visit_fields(json, &mut Vec::new(), &mut add);
    }
    // Objects with the same fields in the same list need only one test.
    let mut suspects = BTreeMap::new();
    visit_fields(&input, &mut Vec::new(), &mut |path, object| {
        if surplus[&names(path)] > 0 && suspects.len() < MAX_SUSPECTS {
            let kind = (names(path), Vec::from_iter(object.keys()));
            suspects.entry(kind).or_insert_with(|| path.to_vec());
        }
    });
    let digest = |command: &T| inspect(command).ok().map(|shape| shape.digest);
    let is_unknown = |name: &str, path: &[Step<'_>]| {
        let mut changed = input.clone();
        *path.iter().fold(&mut changed, |value, step| match *step {
            Step::Field(name) => &mut value[name],
            Step::Element(position) => &mut value[position],
        }) = json!(PLACEHOLDER);
        let (changed, placeholder) = (changed.to_string(), json!(PLACEHOLDER).to_string());
        ["7", r#""?""#].iter().all(|value| {
            let probe = changed.replace(&placeholder, &format!("{value},{}:{value}", json!(name)));
            serde_json::from_str(&probe).is_ok_and(|it| digest(&it) == digest(command))
        })
    };
    let mut suspects = suspects.iter().filter_map(|((names, _), path)| Some((names.last()?, path)));
    suspects.find(|(name, path)| is_unknown(name, path)).map(|(name, _)| name.to_string())
}

#[derive(Clone, Copy)]
enum Step<'a> {
    Field(&'a str),
    Element(usize),
}

fn names<'a>(path: &[Step<'a>]) -> Vec<&'a str> {
    let name = |step: &Step<'a>| if let Step::Field(name) = step { Some(*name) } else { None };
    path.iter().filter_map(name).collect()
}

/// Calls a function with the path of each field, and with its object.
fn visit_fields<'a>(
    json: &'a Value,
    path: &mut Vec<Step<'a>>,
    visit: &mut impl FnMut(&[Step<'a>], &'a Map<String, Value>),
) {
    let fields = json.as_object().into_iter().flatten();
    let fields = fields.map(|(name, value)| (Step::Field(name), value));
    let elements = json.as_array().into_iter().flatten().enumerate();
    for (step, value) in fields.chain(elements.map(|(at, value)| (Step::Element(at), value))) {
        path.push(step);
        json.as_object().into_iter().for_each(|object| visit(path, object));
        visit_fields(value, path, visit);
        path.pop();
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{HashMap, HashSet};

    use serde::Deserialize;

    use super::*;

    #[derive(Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(default)]
    struct Order {
        #[serde(alias = "number")]
        id: u8,
        #[serde(skip_serializing_if = "Option::is_none")]
        note: Option<String>,
        #[serde(skip_serializing)]
        former: u8,
    }

    #[derive(Serialize, Deserialize)]
    enum External {
        One(Order),
        Many { orders: HashSet<Order> },
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Internal {
        Unit,
        One {
            #[serde(alias = "item")]
            order: Order,
        },
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type", content = "content")]
    enum Adjacent {
        One(Order),
    }

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Untagged {
        One { order: Order },
        Other { any: Option<u8> },
    }

    #[derive(Serialize, Deserialize)]
    struct Flattened {
        #[serde(flatten)]
        order: Order,
    }

    /// Puts some fields in the place of `FIELDS`.
    #[track_caller]
    fn check<T: Serialize + DeserializeOwned>(json: &str) {
        let error = |fields| {
            decode_all::<T>(&json.replace("FIELDS", fields)).err().map(|it| it.to_string())
        };
        for known in [r#""id":1"#, r#""number": 1, "note": null, "former": 7"#] {
            assert_eq!(error(known), None, "{known}");
        }
        for unknown in [r#""id":1,"fee":30"#, r#""fee":null,"number":1"#, r#""fee":{"a":1}"#] {
            assert_eq!(error(unknown).as_deref(), Some("unknown field `fee`"), "{unknown}");
        }
    }

    #[test]
    fn an_unknown_field_is_found_in_each_kind_of_type() {
        check::<Order>("{FIELDS}");
        check::<External>(r#"{"One":{FIELDS}}"#);
        check::<External>(r#"{"Many":{"orders":[{"id":2},{FIELDS},{"id":3}]}}"#);
        check::<(u8, HashMap<u8, Option<Order>>)>(r#"[1,{"2":null,"3":{FIELDS}}]"#);
        check::<Internal>(r#"{"type":"One","order":{FIELDS}}"#);
        check::<Internal>(r#"{"item":{FIELDS},"type":"One"}"#);
        check::<Adjacent>(r#"{"content":{FIELDS},"type":"One"}"#);
        check::<Vec<Untagged>>(r#"[{"any":1},{"order":{FIELDS}}]"#);
        check::<Flattened>("{FIELDS}");
        assert!(decode_all::<Internal>(r#"{"type":"Unit","fee":30}"#).is_err());
    }

    #[test]
    fn the_order_of_a_set_does_not_change_the_result() {
        #[derive(PartialEq, Eq, Hash, Serialize, Deserialize)]
        #[serde(tag = "type")]
        enum Right {
            Read { path: u8 },
            Admin { level: u8 },
        }
        let json = r#"[{"type":"Read","path":1},{"type":"Admin","level":1,"path":1}]"#;
        assert!((0..50).all(|_| decode_all::<HashSet<Right>>(json).is_err()));
    }

    #[test]
    fn a_former_field_of_any_type_is_known() {
        #[derive(Serialize, Deserialize)]
        #[serde(tag = "type")]
        enum Command {
            Put {
                #[serde(default, skip_serializing, rename = "meta")]
                _meta: Value,
            },
        }
        decode_all::<Command>(r#"{"type":"Put","meta":1}"#).unwrap();
    }

    #[test]
    fn the_fields_that_a_type_writes_or_keeps_are_known() {
        #[derive(Serialize, Deserialize)]
        #[serde(tag = "type")]
        struct Tagged {
            rest: Value,
        }
        decode_all::<Tagged>(r#"{"rest": {"fee": 30}, "type": "Tagged"}"#).unwrap();
        assert!(decode_all::<u8>("1 2").is_err(), "the whole text must be one command");
    }
}
