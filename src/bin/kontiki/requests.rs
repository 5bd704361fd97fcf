//! Sends commands and queries.

use std::time::Duration;

use kontiki::{Config, Error, Remote, Reply, Request, RequestError};
use serde_json::Value;

use crate::input::parse;
use crate::output::{self, Failure, Outcome, print};

/// A client with the options of this run.
pub struct Session {
    pub config: Config,
    pub remote: Remote,
}

impl Session {
    pub fn open(config: Config, timeout: Option<Duration>) -> Result<Session, Error> {
        // These are the limits of `request_timeout_ms`.
        let millis = timeout.map(|timeout| timeout.as_millis().clamp(1, 3_600_000) as u64);
        let config = millis
            .map(Duration::from_millis)
            .into_iter()
            .try_fold(config, Config::request_timeout)?;
        Ok(Session { remote: Remote::connect(&config)?, config })
    }

    pub fn send(&self, request: Request) -> Result<Reply, RequestError> {
        self.remote.client_request(request)?.wait()
    }

    pub fn commit(&self, json: &str, id: Option<String>) -> Outcome {
        let request = Request::command(&parse(json)?);
        self.print_reply(id.into_iter().fold(request, Request::id))
    }

    pub fn query(&self, json: &str, is_local: bool) -> Outcome {
        let query = parse(json)?;
        self.print_reply(if is_local { Request::local(&query) } else { Request::query(&query) })
    }

    /// Prints the value of the reply as JSON. Bytes are printed as a text in base64.
    pub fn print_reply(&self, request: Request) -> Outcome {
        let reply = self.send(request)?;
        if !reply.value_kept {
            output::warn(format!("entry {} is committed, but its reply is gone", reply.index));
        }
        match reply.bytes() {
            [] => print(reply.value),
            bytes => print(Value::from(data_encoding::BASE64.encode(bytes))),
        }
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
        match names("different").is_empty() {
            true => Ok(()),
            false => {
                Err(Failure::ProblemFound(format!("the states differ at entry {}", reply.index)))
            }
        }
    }
}
