//! Decodes the JSON of a command, and refuses the fields that its type does not know. Serde would drop
//! them, so an old version of a program would apply another command than the new one.
//!
//! `serde_ignored` sees each dropped field of a plain type (`plain`). In other types, serde drops them
//! from a copy of the input. So a field is a *suspect* if the decoded command does not write it again.
//! A suspect may also be an alias, or have `skip_serializing_if`. It is unknown only if the type
//! accepts both a number and a text there, and neither changes the command.

use std::collections::BTreeMap;

use serde::Serialize;
use serde::de::{DeserializeOwned, Error as _};
use serde_json::{Error, Result, Value, json};

use super::plain::is_plain;
use super::shape::{Ordered, inspect};

/// Maximum number of suspects that are tested in a command. Each test decodes the whole command.
const MAX_SUSPECTS: usize = 32;

/// Fails if the JSON is no `T`, or has a field that `T` does not know.
pub(crate) fn decode_all<T: Serialize + DeserializeOwned>(json: &str) -> Result<T> {
    if is_plain::<T>() {
        let (mut parser, mut is_complete) = (serde_json::Deserializer::from_str(json), true);
        let command = serde_ignored::deserialize(&mut parser, |_| is_complete = false)?;
        if is_complete {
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
    let mut suspects = BTreeMap::new();
    find_suspects(&input, &serde_json::from_str(&written).ok()?, &mut Vec::new(), &mut suspects);
    let digest = |command: &T| inspect(command, Ordered::Tuples).ok().map(|shape| shape.digest);
    let has_no_effect = |path: &[Step<'_>], replacement: Value| {
        let mut changed = input.clone();
        *path.iter().fold(&mut changed, |value, step| match *step {
            Step::Field(name) => &mut value[name],
            Step::Element(position) => &mut value[position],
        }) = replacement;
        serde_json::from_str(&changed.to_string()).is_ok_and(|it| digest(&it) == digest(command))
    };
    let is_unknown = |path: &[Step<'_>]| [json!(7), json!("?")].map(|it| has_no_effect(path, it));
    let (names, _) = suspects.iter().find(|(_, path)| is_unknown(path) == [true; 2])?;
    names.last().map(|name| name.to_string())
}

#[derive(Clone, Copy)]
enum Step<'a> {
    Field(&'a str),
    Element(usize),
}

/// Adds the paths of the fields that `written` lacks, by their names. So a field counts once for all
/// elements of a list.
fn find_suspects<'a>(
    input: &'a Value,
    written: &Value,
    path: &mut Vec<Step<'a>>,
    suspects: &mut BTreeMap<Vec<&'a str>, Vec<Step<'a>>>,
) {
    let fields = input.as_object().into_iter().flatten();
    let fields = fields.map(|(name, value)| (Step::Field(name), value, written.get(name)));
    let elements = input.as_array().into_iter().flatten().enumerate();
    let elements = elements.map(|(at, value)| (Step::Element(at), value, written.get(at)));
    for (step, value, written) in fields.chain(elements) {
        path.push(step);
        if let (Step::Field(_), None, 0..MAX_SUSPECTS) = (step, written, suspects.len()) {
            let names = path.iter().filter_map(|step| match step {
                Step::Field(name) => Some(*name),
                Step::Element(_) => None,
            });
            suspects.entry(names.collect()).or_insert_with(|| path.clone());
        }
        // The fields of an alias are suspects, too.
        find_suspects(value, written.unwrap_or(&Value::Null), path, suspects);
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
