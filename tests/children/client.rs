//! A client that performs the operations in its input, and prints their outcomes.

use std::io;
use std::time::Duration;

use kontiki::RequestError;
use kontiki::shared::{Error, SharedClient};
use serde_json::json;

use self::operations::{Answer, KEYS, Object, Operation, Outcome, Step, counter_name, map_and_key};

#[path = "../shared/operations.rs"]
#[allow(dead_code)] // some items are only for the checker
mod operations;

fn perform(shared: &SharedClient, object: Object, operation: &Operation) -> Result<Answer, Error> {
    let map = |key| shared.map::<u64>(map_and_key(object, key).0);
    let name = |key| map_and_key(object, key).1;
    let sum = |counter| shared.counter(counter_name(object, counter));
    Ok(match *operation {
        Operation::Get { key } => {
            Answer::Item(map(key).get(&name(key)).wait()?.map(|it| (it.version, it.value)))
        }
        Operation::Put { key, value } => {
            Answer::Written(Some(map(key).put(&name(key), &value).wait()?))
        }
        Operation::CompareAndSet { key, expected, value } => {
            Answer::Written(map(key).compare_and_set(&name(key), expected, &value).wait()?)
        }
        Operation::Remove { key } => Answer::Removed(map(key).remove(&name(key)).wait()?),
        Operation::Add { counter, amount } => Answer::Sum(sum(counter).add(amount).wait()?),
        Operation::GetSum { counter } => Answer::Sum(sum(counter).get().wait()?),
        Operation::Transaction { ref conditions, ref steps } => {
            let mut transaction = shared.transaction();
            for &(key, version) in conditions {
                transaction = transaction.if_version(&map(key), &name(key), version);
            }
            for &step in steps {
                transaction = match step {
                    Step::Put { key, value } => transaction.put(&map(key), &name(key), &value),
                    Step::Remove { key } => transaction.remove(&map(key), &name(key)),
                    Step::Add { counter, amount } => transaction.add(&sum(counter), amount),
                };
            }
            match transaction.commit().wait() {
                Ok(it) => Answer::Committed { versions: it.versions, sums: it.sums },
                Err(Error::Conflict { key, .. }) => {
                    Answer::Conflict { key: (0..KEYS).find(|it| name(*it) == key).unwrap() }
                }
                Err(error) => return Err(error),
            }
        }
    })
}

/// Runs until the end of the input.
pub fn run(shared: &SharedClient) {
    let shared = shared.within(Duration::from_secs(1));
    for line in io::stdin().lines() {
        let (object, operation): (Object, _) = serde_json::from_str(&line.unwrap()).unwrap();
        let outcome = match perform(&shared, object, &operation) {
            Ok(answer) => Outcome::Answered(answer),
            Err(Error::Request(RequestError::Unknown | RequestError::NoReply { .. })) => {
                Outcome::Unknown
            }
            Err(Error::Request(_)) => Outcome::Refused,
            Err(error) => panic!("{operation:?} has failed: {error}"),
        };
        println!("outcome {}", json!(outcome));
    }
}
