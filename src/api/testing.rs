//! Functions that only tests and fuzzers use.

#[cfg(test)]
use std::sync::Arc;

use serde_json::{Map, Value};

#[cfg(test)]
use crate::types::encoding::output::Output;

use super::config::Config;
#[cfg(test)]
use super::{
    client::RawReply,
    status::{Role, Status, StatusDetails},
};

#[cfg(all(test, feature = "tracing"))]
pub(crate) use self::traced::logged_by;

/// Compares replies as clients see them, so `Output::Text` can equal `Output::Json`.
#[cfg(test)]
impl PartialEq for RawReply {
    fn eq(&self, other: &RawReply) -> bool {
        let is_error = |reply: &RawReply| matches!(reply.output, Some(Output::Error(_)));
        is_error(self) == is_error(other) && self.clone().decode() == other.clone().decode()
    }
}

impl Config {
    /// Returns the keys from which the settings were created.
    pub(crate) fn keys(&self) -> &Map<String, Value> {
        &self.inner.keys
    }
}

#[cfg(test)]
impl Status {
    /// Returns the status of a node that waits for other nodes before it bootstraps.
    pub(crate) fn uninitialized(node: &str, waiting_for: &[&str]) -> Status {
        Status {
            node: node.into(),
            role: Role::Uninitialized,
            node_id: 1,
            waiting_for: waiting_for.iter().map(|name| name.to_string()).collect(),
            details: StatusDetails { recorder: Some(Arc::default()), ..StatusDetails::default() },
            ..Status::empty()
        }
    }
}

#[cfg(all(test, feature = "tracing"))]
mod traced {
    use std::collections::BTreeMap;
    use std::fmt;
    use std::sync::{Arc, Mutex};

    use tracing::field::{Field, Visit};
    use tracing::span::{Attributes, Id, Record};
    use tracing::{Event, Metadata, Subscriber};

    /// Records the fields of all events at level `info` and above.
    #[derive(Clone, Default)]
    struct Recorder(Arc<Mutex<Vec<BTreeMap<String, String>>>>);

    struct Visitor(BTreeMap<String, String>);

    impl Visit for Visitor {
        fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
            self.0.insert(field.name().to_string(), format!("{value:?}"));
        }
    }

    impl Subscriber for Recorder {
        fn enabled(&self, metadata: &Metadata<'_>) -> bool {
            *metadata.level() <= tracing::Level::INFO
        }
        fn event(&self, event: &Event<'_>) {
            let mut visitor = Visitor(BTreeMap::new());
            event.record(&mut visitor);
            let level = event.metadata().level().to_string();
            visitor.0.insert("level".to_string(), level);
            self.0.lock().expect("no panic").push(visitor.0);
        }
        fn new_span(&self, _: &Attributes<'_>) -> Id {
            Id::from_u64(1)
        }
        fn record(&self, _: &Id, _: &Record<'_>) {}
        fn record_follows_from(&self, _: &Id, _: &Id) {}
        fn enter(&self, _: &Id) {}
        fn exit(&self, _: &Id) {}
    }

    /// Returns the fields of the events that `body` logs in this thread.
    pub(crate) fn logged_by(body: impl FnOnce()) -> Vec<BTreeMap<String, String>> {
        let recorder = Recorder::default();
        tracing::subscriber::with_default(recorder.clone(), body);
        recorder.0.lock().expect("no panic").clone()
    }
}
