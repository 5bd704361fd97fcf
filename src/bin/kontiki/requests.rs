//! Sends commands and queries.

use std::time::{Duration, Instant};

use kontiki::{Config, NodeAddress, Remote, Reply, Request, RequestError};
use serde_json::Value;

use crate::input::parse_request;
use crate::json_text::{compact, has_wide_integer};
use crate::output::{self, Failure, Outcome, print};
use crate::target::Target;

/// Time for a single request, if little remains of `--timeout` or the program is about to fail.
pub const SHORT_REQUEST_TIME: Duration = Duration::from_secs(1);

/// A client with the options of this run.
pub struct CliClient {
    pub remote: Remote,
    has_file: bool,
    timeout: Option<Duration>,
    opened_at: Instant,
}

impl CliClient {
    pub fn open(target: &Target, timeout: Option<Duration>) -> Result<CliClient, Failure> {
        // These are the limits of `request_timeout_ms`.
        let millis = timeout.map(|timeout| timeout.as_millis().clamp(1, 3_600_000) as u64);
        let timeout = millis.map(Duration::from_millis);
        let config = timeout.into_iter().try_fold(target.load()?, Config::request_timeout)?;
        let has_file = matches!(target, Target::File(_));
        Ok(CliClient {
            remote: Remote::connect(config)?,
            has_file,
            timeout,
            opened_at: Instant::now(),
        })
    }

    /// Returns the address of a node in the config file.
    pub fn address(&self, name: &str) -> Option<NodeAddress> {
        self.remote.config().address(name).filter(|_| self.has_file).cloned()
    }

    /// Returns what remains of `--timeout` for a further request. The request gets a short time in any
    /// case, because a command that times out has an unknown outcome.
    pub fn time_left(&self) -> Option<Duration> {
        let timeout = self.timeout?;
        Some(timeout.saturating_sub(self.opened_at.elapsed()).max(timeout.min(SHORT_REQUEST_TIME)))
    }

    pub fn send(&self, request: Request) -> Result<Reply, RequestError> {
        self.remote.client_request(request)?.wait()
    }

    pub fn commit(&self, json: &str, id: Option<String>) -> Outcome {
        let request = Request::command(&parse_request(json)?);
        self.print_outcome(id.into_iter().fold(request, Request::id))
    }

    /// Prints the reply to a command, and fails if it is an error.
    pub fn print_outcome(&self, request: Request) -> Outcome {
        let reply = self.send(request)?;
        print_reply(&reply)?;
        if reply.parse().is_ok_and(|reply| is_error(&reply)) {
            let text = format!("entry {} is committed, and its reply is an error", reply.index);
            return Err(Failure::ProblemFound(text));
        }
        Ok(())
    }

    pub fn query(&self, json: &str, is_local: bool) -> Outcome {
        let query = parse_request(json)?;
        let request = if is_local { Request::local(&query) } else { Request::query(&query) };
        print_reply(&self.send(request)?)
    }

    pub fn compare(&self) -> Outcome {
        let reply = self.send(Request::compare_states())?;
        let names = |key: &str| {
            let names = reply.value[key].as_array().into_iter().flatten();
            Vec::from_iter(names.filter_map(Value::as_str)).join(", ")
        };
        for key in
            ["equal", "different", "unchecked"].into_iter().filter(|it| !names(it).is_empty())
        {
            print(format!("{key}: {}", names(key)))?;
        }
        if !names("different").is_empty() {
            return Err(Failure::ProblemFound(format!(
                "the states differ at entry {}",
                reply.index
            )));
        }
        if names("equal").is_empty() {
            let reason = "nothing was compared: most voters are late, have no state machine, or \
                          cannot hash their state. `kontiki status` shows which; try again if they \
                          are late";
            return Err(Failure::NothingChanged(reason.into()));
        }
        if !names("unchecked").is_empty() {
            let reason = "not all members were compared: the unchecked ones are down or late, have \
                          no state machine, or have a reason that `kontiki status` shows";
            return Err(Failure::NothingChanged(reason.into()));
        }
        Ok(())
    }
}

/// Prints the value of the reply as JSON. A reply with an integer of more than 64 bits arrives
/// as the bytes of its JSON. All other bytes are printed as a text in base64.
fn print_reply(reply: &Reply) -> Outcome {
    if !reply.value_kept {
        output::warn(format!("entry {} is committed, but its reply is gone", reply.index));
    }
    match (reply.bytes(), serde_json::from_slice(reply.bytes())) {
        ([], _) => print(&reply.value),
        (_, Ok(json)) if has_wide_integer(json) => print(compact(json)),
        (bytes, _) => print(Value::from(data_encoding::BASE64.encode(bytes))),
    }
}

/// Returns whether a reply is the `Err` of a `Result`, the error that a node stores instead of a
/// reply, or the exception of a Python class.
fn is_error(reply: &Value) -> bool {
    let has_one_key = reply.as_object().is_some_and(|object| object.len() == 1);
    has_one_key && (reply.get("Err").is_some() || reply["error"].is_string())
        || reply[3]["__kontiki_text__"].is_string()
}

/// Each command of the program waits for its requests, and reports their failure. Otherwise the client
/// would wait for them again, and log a second warning.
impl Drop for CliClient {
    fn drop(&mut self) {
        let _ = self.remote.close(Duration::ZERO);
    }
}
