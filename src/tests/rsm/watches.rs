//! The answers to watches.

use std::collections::BTreeSet;

use crate::api::reply::RequestResult;
use crate::api::request::StateQuery;
use crate::api::state_machine::ReadResult;
use crate::api::state_machine::sealed::Internal;
use crate::api::watch::Topic;

use super::*;

/// After its first command, it answers each watch with the same long text.
#[derive(Default)]
struct Document {
    version: u8,
    has_bytes: bool,
    /// Number of answers that it has created.
    answers: Arc<AtomicU64>,
}

fn text(version: u8) -> String {
    version.to_string().repeat(10_000)
}

impl StateMachine for Document {
    fn apply(&mut self, _: &Entry) -> Value {
        self.version += 1;
        Value::Null
    }

    fn read(&self, _: &Value, _: bool, _: Internal) -> ReadResult {
        if self.version == 0 {
            return Ok(Err(Topic::new(())));
        }
        self.answers.fetch_add(1, Ordering::Relaxed);
        let value = json!(text(self.version));
        let bytes = self.has_bytes.then(|| Output::Bytes(value.to_string().into()));
        Ok(Ok(bytes.unwrap_or(Output::Json(value))))
    }

    fn take_changes(&mut self) -> Vec<Topic> {
        vec![Topic::new(())]
    }

    fn query(&self, _: &Value) -> Value {
        Value::Null
    }

    fn snapshot(&self) -> Result<Vec<u8>, BoxError> {
        Ok(Vec::new())
    }

    fn restore(&mut self, _: &[u8]) -> Result<(), BoxError> {
        Ok(())
    }
}

fn output(result: &RequestResult) -> &Output {
    result.as_ref().ok().and_then(|reply| reply.output.as_ref()).expect("an answer")
}

fn address(output: &Output) -> *const u8 {
    match output {
        Output::Text(text) => text.as_bytes().as_ptr(),
        Output::Bytes(bytes) => bytes.as_ptr(),
        other => std::ptr::from_ref(other).cast(),
    }
}

#[test]
fn equal_answers_to_watches_share_one_buffer() {
    for has_bytes in [true, false] {
        let machine = Document { has_bytes, ..Document::default() };
        let (answers, instance) = (machine.answers.clone(), NodeInstance::ANYONE);
        let mut rsm = ReplicatedState::new("a", instance, Some(Box::new(machine)), Vec::new());
        let write = |rsm: &mut ReplicatedState, seq| {
            step(rsm, 1, &TestEntry::Command { session: 1, seq, floor: seq, id: None, json: 0 })
        };
        let watch = |query: u64| StateQuery::Watch(query.to_string().as_bytes().into());
        let watches = Vec::from_iter((0..100).map(|number| (number, watch(number % 2))));
        step(
            &mut rsm,
            1,
            &TestEntry::Open(NodeInstance { node_id: NodeId(1), boot_id: BootId(1) }),
        );
        assert!(watches.iter().all(|(number, query)| rsm.answer(*number, query).is_none()));

        write(&mut rsm, 1);
        let mut results = Vec::new();
        rsm.machine.wake_watches(rsm.applied_entry(), &mut results);
        // This watch arrives after the change, and after another entry.
        step(&mut rsm, 1, &TestEntry::Internal);
        rsm.machine.wake_watches(rsm.applied_entry(), &mut results);
        results.extend(rsm.answer(100, &watch(2)).map(|result| (100, result)));
        let buffers = BTreeSet::from_iter(results.iter().map(|(_, it)| address(output(it))));
        assert_eq!((results.len(), buffers.len(), answers.load(Ordering::Relaxed)), (101, 1, 3));
        assert_eq!(output(&results[7].1).parse::<String>().unwrap(), text(1));

        write(&mut rsm, 2);
        let newer = rsm.answer(101, &watch(2)).expect("an answer");
        assert_eq!(output(&newer).parse::<String>().unwrap(), text(2));
    }
}
