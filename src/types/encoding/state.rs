//! Saves a state that implements the traits of serde, and verifies that it can be restored.
//!
//! A state is JSON if JSON can represent it. Otherwise it is the byte `0xC1`, followed by
//! MessagePack with the names of fields and variants. MessagePack allows any keys in maps, NaN and
//! deeper nesting. Builds without feature level 2 cannot read it.

use std::cell::Cell;

use serde_core::Serialize;
use serde_core::de::DeserializeOwned;
use serde_json::Value;

use super::json;
use super::shape::{NON_FINITE, Ordered, Shape, inspect};

/// The same type as the public `BoxError`.
type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The first byte of a state in MessagePack. JSON never contains this byte.
const MESSAGE_PACK_MARK: u8 = 0xc1;

thread_local! {
    /// The state machines of users can wrap each other, so no argument could pass this to `save`.
    static IS_ONLY_JSON: Cell<bool> = const { Cell::new(false) };
}

/// Calls a function in which `save` uses only the formats of this feature level.
pub(crate) fn at_feature_level<R>(level: u32, function: impl FnOnce() -> R) -> R {
    // After a panic, the node fails, and this thread saves nothing more.
    let previous = IS_ONLY_JSON.replace(level < 2);
    let result = function();
    IS_ONLY_JSON.set(previous);
    result
}

/// A saved state that was not read back yet. Reading takes longer than writing, and does not need
/// the original.
pub(crate) struct Unverified {
    bytes: Vec<u8>,
    shape: Shape,
    check: fn(&[u8], Shape) -> Result<(), BoxError>,
}

impl Unverified {
    /// Returns the bytes if they restore the same state.
    pub(crate) fn verify(self) -> Result<Vec<u8>, BoxError> {
        match (self.check)(&self.bytes, self.shape) {
            Ok(()) => Ok(self.bytes),
            Err(error) => Err(format!("the state cannot be read back: {error}").into()),
        }
    }
}

pub(crate) fn save<T>(state: &T) -> Result<Unverified, BoxError>
where
    T: Serialize + DeserializeOwned,
{
    let write = || {
        // This comes first, because it limits the recursion of the other serializers.
        let shape = inspect(state, Ordered::Tuples)?;
        let bytes = match IS_ONLY_JSON.get() {
            true => serde_json::to_vec(state)
                .map_err(|error| format!("{error}; feature level 2 allows any keys in maps"))?,
            false if shape.has_non_finite => to_message_pack(state)?,
            false => json::to_vec(state).or_else(|_| to_message_pack(state))?,
        };
        let check = |bytes: &[u8], shape: Shape| Ok(shape.check_copy(&load::<T>(bytes)?)?);
        Ok(Unverified { bytes, shape, check })
    };
    write().map_err(|error: BoxError| format!("the state cannot be saved: {error}").into())
}

pub(crate) fn load<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, BoxError> {
    let [MESSAGE_PACK_MARK, rest @ ..] = bytes else {
        return Ok(serde_json::from_slice(bytes)?);
    };
    Ok(T::deserialize(&mut rmp_serde::Deserializer::from_read_ref(rest).with_human_readable())?)
}

/// Returns the state as JSON, for a client without types.
pub(crate) fn to_value<T: Serialize>(state: &T) -> Result<Value, BoxError> {
    if inspect(state, Ordered::Tuples)?.has_non_finite {
        return Err(NON_FINITE.into());
    }
    Ok(serde_json::from_slice(&serde_json::to_vec(state)?)?)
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

    fn saved<T: Serialize + DeserializeOwned>(state: &T, level: u32) -> Result<Vec<u8>, String> {
        at_feature_level(level, || save(state))
            .and_then(Unverified::verify)
            .map_err(|error| error.to_string())
    }

    #[track_caller]
    fn needs_message_pack<T: Serialize + DeserializeOwned + PartialEq + Debug>(state: T) {
        assert_eq!(load::<T>(&saved(&state, 2).unwrap()).unwrap(), state);
        assert!(saved(&state, 1).is_err());
    }

    #[test]
    fn a_state_is_json_if_json_can_represent_it() {
        let state = (BTreeMap::from([(1, Some(0.1_f32))]), u128::MAX);
        assert_eq!(saved(&state, 2).unwrap(), serde_json::to_vec(&state).unwrap());
        assert!(saved(&HashSet::<u32>::from_iter(0..100), 2).is_ok());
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

    #[test]
    fn the_format_of_message_pack_does_not_change() {
        #[derive(Serialize, Deserialize)]
        struct Grid {
            at: BTreeMap<(u8, u8), bool>,
        }
        let bytes = saved(&Grid { at: [((1, 2), true)].into() }, 2).unwrap();
        assert_eq!(bytes, b"\xc1\x81\xa2at\x81\x92\x01\x02\xc3");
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
        assert!(error(saved(&Some(None::<u8>), 2)).contains("become `None`"));
        assert!(error(saved(&Number::Integer(1), 2)).contains("another value"));
        let chain = (0..300).fold(Chain(None), |inner, _| Chain(Some(Box::new(inner))));
        assert!(error(saved(&chain, 2)).contains("more than 512 levels"));
    }
}
