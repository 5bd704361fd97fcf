//! Stores the keys of an export in a map.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use clap::Args;
use kontiki::shared::{Error, MAX_NAME_BYTES, MAX_VALUE_BYTES, Map, Operation};
use kontiki::{BoxError, RequestError};
use serde_json::value::RawValue;

use crate::exports::{self, Content, Item, Source};
use crate::input::{decoded, text_value, value_of};
use crate::output::{Failure, Outcome, print, warn};
use crate::requests::CliClient;
use crate::structures::open;

pub const HELP: &str = "\
Formats:
  kontiki  kontiki get MAP, without the held keys. Keys keep their times to live
  consul   consul kv export, or /v1/kv/?recurse of the HTTP API, without the keys that have a
           session. Flags are dropped
  etcd     etcdctl get --prefix '' -w json, without the keys that have a lease
Without --from, each key needs the fields that show its format: flags for Consul, mod_revision or
the list kvs for etcd, and for Kontiki a version and no field that get does not print.

A file with invalid JSON or an unclear format stores nothing. Standard input and pipes are stored
while they are read. Existing keys are replaced, and others stay. So you can repeat an import that
has stopped, which exits with 3.";

/// Maximum number of pending writes, and their total size in bytes.
const WINDOW: (usize, usize) = (512, 2 << 20);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
/// A message keeps this many characters at each end of a long text.
const SHOWN_CHARACTERS: usize = 120;

#[derive(Args)]
pub struct Options {
    map: String,
    /// The export, or - for standard input
    #[arg(default_value = "-")]
    file: PathBuf,
    /// The format of the export [default: the one that the fields of each key show]
    #[arg(long, value_name = "FORMAT")]
    from: Option<Source>,
    /// Store the values of Consul and etcd as the JSON that they contain, instead of as texts
    #[arg(long)]
    json_values: bool,
}

struct Import {
    map: Map<Box<RawValue>>,
    has_json_values: bool,
    /// The key and the size of each write.
    pending: VecDeque<(String, usize, Operation<u64>)>,
    pending_bytes: usize,
    has_sent: bool,
    stored: u64,
    refused: u64,
    reported_at: Instant,
}

pub fn run(options: &Options, connect: impl Fn() -> Result<CliClient, Failure>) -> Outcome {
    let path = options.file.display();
    let cannot_import = |error: String| format!("cannot import {path}: {}", shortened(&error));
    let input: Box<dyn Read> = match options.file.as_os_str() == "-" {
        true => Box::new(io::stdin()),
        false => Box::new(open_checked(options).map_err(|it| cannot_import(it.to_string()))?),
    };
    // The timeout starts after the check of the file.
    let session = connect()?;
    let mut import = Import {
        map: open(&session)?.map(&options.map),
        has_json_values: options.json_values,
        pending: VecDeque::new(),
        pending_bytes: 0,
        has_sent: false,
        stored: 0,
        refused: 0,
        reported_at: Instant::now(),
    };
    let read = exports::read(decoded(input), options.from, &mut |item| import.add(item));
    let finished = import.wait_until((0, 0));
    let Import { has_sent, stored, refused, .. } = import;
    match read.map_err(|error| error.to_string()).and_then(|it| finished.map(|()| it)) {
        Err(error) if !has_sent => Err(cannot_import(error).into()),
        Err(error) => {
            Err(Failure::Unknown(format!("stopped after {stored} keys: {}", shortened(&error))))
        }
        Ok(false) => Err(Failure::ProblemFound("the input is empty".to_string())),
        Ok(true) if refused > 0 => {
            Err(Failure::ProblemFound(format!("imported {stored} of {} keys", stored + refused)))
        }
        Ok(true) => print(format!("imported {stored} keys")),
    }
}

/// Reads a regular file once without storing it, so that a refused export changes nothing.
fn open_checked(options: &Options) -> Result<File, BoxError> {
    let mut file = File::open(&options.file)?;
    if file.metadata()?.is_file() {
        let start = file.stream_position()?;
        exports::read(decoded(&file), options.from, &mut |_| Ok(()))?;
        file.seek(SeekFrom::Start(start))?;
    }
    Ok(file)
}

/// Drops the middle of a long text. The end of an error has its position in the file.
fn shortened(text: &str) -> String {
    let mut starts = text.char_indices().map(|(at, _)| at);
    match (starts.nth(SHOWN_CHARACTERS), starts.nth_back(SHOWN_CHARACTERS)) {
        (Some(head), Some(tail)) => format!("{}...{}", &text[..head], &text[tail..]),
        _ => text.to_string(),
    }
}

impl Import {
    fn add(&mut self, Item { key, value, ttl_seconds }: Item) -> Result<(), String> {
        let write = value.and_then(|value| {
            let value = match value {
                Content::Json(json) => value_of(json.get())?,
                Content::Text(text) if self.has_json_values => value_of(&text)?,
                Content::Text(text) => text_value(&text),
            };
            for (what, bytes, limit) in
                [("key", key.len(), MAX_NAME_BYTES), ("value", value.get().len(), MAX_VALUE_BYTES)]
            {
                if bytes > limit {
                    return Err(format!("the {what} has {bytes} bytes, and the limit is {limit}"));
                }
            }
            let ttl = ttl_seconds.map(Duration::try_from_secs_f64).transpose();
            let ttl = ttl.map_err(|_| "its ttl is not a number of seconds")?;
            let map = ttl.map_or(self.map.clone(), |ttl| self.map.expiring(ttl));
            Ok((value.get().len(), map.put(&key, &value)))
        });
        match write {
            Ok((bytes, put)) => {
                self.has_sent = true;
                self.pending_bytes += bytes;
                self.pending.push_back((key, bytes, put));
            }
            Err(reason) => self.refuse(&key, &reason),
        }
        self.wait_until(WINDOW)
    }

    fn refuse(&mut self, key: &str, reason: &str) {
        self.refused += 1;
        warn(format!("cannot store {:?}: {}", shortened(key), shortened(reason)));
    }

    /// Waits for the oldest writes, until the others are within these limits. Fails in an outage, and if the
    /// state is full.
    fn wait_until(&mut self, (count, bytes): (usize, usize)) -> Result<(), String> {
        while (self.pending.len() > count || self.pending_bytes > bytes)
            && let Some((key, size, put)) = self.pending.pop_front()
        {
            self.pending_bytes -= size;
            match put.wait() {
                Ok(_) => self.stored += 1,
                Err(error @ Error::Request(RequestError::TooLarge { .. })) => {
                    self.refuse(&key, &error.to_string());
                }
                Err(error) => {
                    // An unread result would be reported once more.
                    self.pending.drain(..).for_each(|(.., put)| _ = put.wait());
                    return Err(format!("cannot store {key:?}: {error}"));
                }
            }
            if self.reported_at.elapsed() >= PROGRESS_INTERVAL {
                self.reported_at = Instant::now();
                warn(format!("imported {} keys so far", self.stored));
            }
        }
        Ok(())
    }
}
