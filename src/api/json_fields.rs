//! The JSON of single fields of a status, for `#[serde(with)]`.

/// An optional duration as a number of seconds.
pub(super) mod seconds {
    use std::time::Duration;

    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    pub fn serialize<S: Serializer>(time: &Option<Duration>, to: S) -> Result<S::Ok, S::Error> {
        time.map(|time| time.as_secs_f64()).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<Duration>, D::Error> {
        let time = Option::deserialize(from)?.map(Duration::try_from_secs_f64);
        time.transpose().map_err(de::Error::custom)
    }
}

/// The heartbeat interval as a number of seconds.
pub(super) mod heartbeat {
    use std::time::Duration;

    use serde::{Deserializer, Serializer};

    /// Limits the value of a remote node, because `Health` multiplies it.
    const MAX: Duration = Duration::from_secs(3_600);

    pub fn serialize<S: Serializer>(time: &Duration, to: S) -> Result<S::Ok, S::Error> {
        to.serialize_f64(time.as_secs_f64())
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
        Ok(super::seconds::deserialize(from)?.unwrap_or_default().min(MAX))
    }
}

/// A node id as a text, because JavaScript cannot represent it as a number.
pub(super) mod node_id {
    use serde::{Deserialize, Deserializer, Serializer, de};

    pub fn serialize<S: Serializer>(id: &u64, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(id)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<u64, D::Error> {
        String::deserialize(from)?.parse().map_err(de::Error::custom)
    }
}

/// Like `node_id`, or `null`.
pub(super) mod optional_node_id {
    use serde::{Deserialize, Deserializer, Serialize, Serializer, de};

    pub fn serialize<S: Serializer>(id: &Option<u64>, to: S) -> Result<S::Ok, S::Error> {
        id.map(|id| id.to_string()).serialize(to)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Option<u64>, D::Error> {
        let id = Option::<String>::deserialize(from)?.map(|text| text.parse());
        id.transpose().map_err(de::Error::custom)
    }
}

/// An address as a text with its port.
pub(super) mod address {
    use serde::{Deserialize, Deserializer, Serializer};

    use crate::types::membership::address::NodeAddress;

    pub fn serialize<S: Serializer>(address: &NodeAddress, to: S) -> Result<S::Ok, S::Error> {
        to.collect_str(address)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<NodeAddress, D::Error> {
        String::deserialize(from).map(NodeAddress::from)
    }
}
