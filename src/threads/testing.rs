//! Captures log messages for tests.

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
