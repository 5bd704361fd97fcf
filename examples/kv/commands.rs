//! Lists all commands, and executes those that need the replicated store. Replies and error
//! messages are the same as in Redis.
//!
//! All nodes execute the same commands, so the results must only depend on the store.

use std::collections::BTreeSet;

use redis_protocol::resp2::types::OwnedFrame as Frame;

use crate::resp::Words;
use crate::store::{Data, Storage};

/// Where a command is executed, and whether it can change the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// On the node that received it.
    Local,
    /// On the replicated store, without changing it.
    Read,
    /// On the replicated store, possibly changing it.
    Write,
}

/// Name of each command, number of words including the name (or the negated minimum), kind, and the
/// positions of the keys in the command: first, last, step.
pub const COMMANDS: [(&str, i64, Kind, [i64; 3]); 22] = [
    ("append", 3, Kind::Write, [1, 1, 1]),
    ("client", -2, Kind::Local, [0, 0, 0]),
    ("command", -1, Kind::Local, [0, 0, 0]),
    ("config", -2, Kind::Local, [0, 0, 0]),
    ("dbsize", 1, Kind::Read, [0, 0, 0]),
    ("del", -2, Kind::Write, [1, -1, 1]),
    ("discard", 1, Kind::Local, [0, 0, 0]),
    ("echo", 2, Kind::Local, [0, 0, 0]),
    ("exec", 1, Kind::Local, [0, 0, 0]),
    ("exists", -2, Kind::Read, [1, -1, 1]),
    ("get", 2, Kind::Read, [1, 1, 1]),
    ("getset", 3, Kind::Write, [1, 1, 1]),
    ("hello", -1, Kind::Local, [0, 0, 0]),
    ("incr", 2, Kind::Write, [1, 1, 1]),
    ("incrby", 3, Kind::Write, [1, 1, 1]),
    ("info", -1, Kind::Local, [0, 0, 0]),
    ("keys", 2, Kind::Read, [0, 0, 0]),
    ("mget", -2, Kind::Read, [1, -1, 1]),
    ("mset", -3, Kind::Write, [1, -1, 2]),
    ("multi", 1, Kind::Local, [0, 0, 0]),
    ("ping", -1, Kind::Local, [0, 0, 0]),
    ("set", -3, Kind::Write, [1, 1, 1]),
];

/// Maximum size of the values in all replies to one request. It must be the same on all nodes,
/// because a command has no effect if its reply is too long.
const MAX_REPLY_BYTES: usize = 64 << 20;
/// Memory that a value in a reply needs in addition to its bytes.
const REPLY_OVERHEAD_BYTES: usize = 64;
/// Maximum size of a value. Every value fits into a reply.
const MAX_VALUE_BYTES: usize = MAX_REPLY_BYTES / 2;

/// Maximum work for one request: the bytes of all values that it reads, and the steps of `KEYS`. It
/// must be the same on all nodes, too.
const MAX_WORK: u64 = 1 << 30;
/// Steps that `KEYS` needs for each key in addition to the comparison with the pattern.
const STEPS_PER_KEY: u64 = 64;

/// The reply bytes and the work that are left for the commands of one request.
///
/// All nodes execute the commands of a log entry and create the replies in memory. Without a limit,
/// one `MGET` that repeats the key of a long value would exhaust the memory of all nodes, and a
/// transaction with thousands of `KEYS` would block them for minutes.
pub struct Budget {
    reply_bytes: usize,
    work: u64,
}

impl Budget {
    pub fn new() -> Budget {
        Budget { reply_bytes: MAX_REPLY_BYTES, work: MAX_WORK }
    }

    /// Creates a reply from a value. Returns an error if the replies become too long.
    fn bulk(&mut self, value: Option<Vec<u8>>) -> Result<Frame, Frame> {
        let bytes = REPLY_OVERHEAD_BYTES + value.as_ref().map_or(0, Vec::len);
        let left = self.reply_bytes.checked_sub(bytes);
        self.reply_bytes =
            left.ok_or_else(|| error("ERR the replies to this request are too long"))?;
        Ok(bulk(value))
    }

    /// Subtracts an amount of work. Returns an error if no work is left.
    fn spend(&mut self, amount: u64) -> Result<(), Frame> {
        self.work = self.work.saturating_sub(amount);
        if self.work == 0 {
            return Err(error("ERR this request needs too much work"));
        }
        Ok(())
    }

    fn get(&mut self, storage: &dyn Data, key: &[u8]) -> Result<Option<Vec<u8>>, Frame> {
        self.spend(1)?; // before the value is copied
        let value = storage.get(key);
        self.spend(value.as_ref().map_or(0, Vec::len) as u64)?;
        Ok(value)
    }

    /// Returns whether a key exists. Its value counts as work, because a database reads it, too.
    fn contains(&mut self, storage: &dyn Data, key: &[u8]) -> Result<bool, Frame> {
        Ok(self.get(storage, key)?.is_some())
    }

    /// Creates a reply from the value of a key.
    fn get_bulk(&mut self, storage: &dyn Data, key: &[u8]) -> Result<Frame, Frame> {
        let value = self.get(storage, key)?;
        self.bulk(value)
    }

    /// Adds a key to the reply to `KEYS` if it matches.
    fn add_match(
        &mut self,
        pattern: &[u8],
        key: &[u8],
        found: &mut Vec<Frame>,
    ) -> Result<(), Frame> {
        self.spend(pattern.len() as u64 * key.len() as u64)?;
        if matches(pattern, key) {
            found.push(self.bulk(Some(key.to_vec()))?);
        }
        Ok(())
    }
}

/// Returns the kind of a command, or the error if the name or the number of arguments is invalid.
pub fn kind(words: &Words) -> Result<Kind, Frame> {
    let mut commands = COMMANDS.iter();
    let Some((_, arity, kind, _)) =
        commands.find(|(name, ..)| words[0].eq_ignore_ascii_case(name.as_bytes()))
    else {
        return Err(unknown(words));
    };
    let count = words.len() as i64;
    if *arity == count || *arity < 0 && count >= -arity {
        return Ok(*kind);
    }
    Err(wrong_number(&words[0]))
}

/// Executes a command of the kind `Read` or `Write` on the store. After an error, the store is
/// unchanged.
pub fn write(
    storage: &mut dyn Storage,
    words: &Words,
    budget: &mut Budget,
) -> Result<Frame, Frame> {
    let Some((name, arguments)) = words.split_first() else {
        return Err(error("ERR empty command"));
    };
    match (name.to_ascii_uppercase().as_slice(), arguments) {
        (b"SET", [key, value, options @ ..]) => set(storage, key, value, options, budget),
        (b"GETSET", [key, value]) => {
            let old = budget.get_bulk(storage, key)?;
            storage.set(key, value);
            Ok(old)
        }
        (b"MSET", pairs) if pairs.len() % 2 == 0 => {
            pairs.chunks(2).for_each(|pair| storage.set(&pair[0], &pair[1]));
            Ok(ok())
        }
        (b"DEL", keys) => Ok(count(keys.iter().filter(|key| storage.remove(key)).count())),
        (b"INCR", [key]) => add(storage, key, Some(1), budget),
        (b"INCRBY", [key, by]) => add(storage, key, integer(by), budget),
        (b"APPEND", [key, more]) => {
            let mut value = budget.get(storage, key)?.unwrap_or_default();
            if value.len() + more.len() > MAX_VALUE_BYTES {
                return Err(error("ERR string exceeds maximum allowed size (proto-max-bulk-len)"));
            }
            value.extend(more);
            storage.set(key, &value);
            Ok(count(value.len()))
        }
        _ => read(storage, words, budget),
    }
}

/// Executes a read-only command on the store.
pub fn read(storage: &dyn Data, words: &Words, budget: &mut Budget) -> Result<Frame, Frame> {
    let Some((name, arguments)) = words.split_first() else {
        return Err(error("ERR empty command"));
    };
    match (name.to_ascii_uppercase().as_slice(), arguments) {
        (b"GET", [key]) => budget.get_bulk(storage, key),
        (b"MGET", keys) => {
            let values = keys.iter().map(|key| budget.get_bulk(storage, key));
            values.collect::<Result<_, _>>().map(Frame::Array)
        }
        (b"EXISTS", keys) => {
            let found = keys.iter().map(|key| budget.contains(storage, key).map(usize::from));
            found.sum::<Result<_, _>>().map(count)
        }
        (b"DBSIZE", []) => Ok(count(storage.len())),
        (b"KEYS", [pattern]) => {
            // All keys are visited, even after an error.
            budget.spend(1 + STEPS_PER_KEY * storage.len() as u64)?;
            let (mut found, mut value_bytes) = (Ok(Vec::new()), 0);
            storage.for_each(&mut |key, value| {
                value_bytes += value.len() as u64;
                if let Ok(keys) = &mut found
                    && let Err(error) = budget.add_match(pattern, key, keys)
                {
                    found = Err(error);
                }
            });
            // A database has read the values, too. They limit only the following commands, so that
            // a single `KEYS` succeeds in a large store.
            budget.work = budget.work.saturating_sub(value_bytes);
            found.map(Frame::Array)
        }
        _ => Err(wrong_number(name)),
    }
}

fn set(
    storage: &mut dyn Storage,
    key: &[u8],
    value: &[u8],
    options: &[Vec<u8>],
    budget: &mut Budget,
) -> Result<Frame, Frame> {
    let options: BTreeSet<Vec<u8>> = options.iter().map(|word| word.to_ascii_uppercase()).collect();
    let has = |option: &[u8]| options.contains(option);
    let known = |option: &Vec<u8>| [&b"NX"[..], b"XX", b"GET"].contains(&option.as_slice());
    if !options.iter().all(known) || has(b"NX") && has(b"XX") {
        return Err(error("ERR syntax error"));
    }
    let refused = has(b"NX") && budget.contains(storage, key)?
        || has(b"XX") && !budget.contains(storage, key)?;
    let reply = match (has(b"GET"), refused) {
        (true, _) => budget.get_bulk(storage, key)?,
        (false, true) => Frame::Null,
        (false, false) => ok(),
    };
    if !refused {
        storage.set(key, value);
    }
    Ok(reply)
}

fn add(
    storage: &mut dyn Storage,
    key: &[u8],
    by: Option<i64>,
    budget: &mut Budget,
) -> Result<Frame, Frame> {
    let value = budget.get(storage, key)?.map_or(Some(0), |value| integer(&value));
    let (Some(value), Some(by)) = (value, by) else {
        return Err(error("ERR value is not an integer or out of range"));
    };
    let Some(sum) = value.checked_add(by) else {
        return Err(error("ERR increment or decrement would overflow"));
    };
    storage.set(key, sum.to_string().as_bytes());
    Ok(Frame::Integer(sum))
}

/// Parses a number only if it is written like Redis would write it: not `+1`, `01` or ` 1`.
fn integer(bytes: &[u8]) -> Option<i64> {
    let text = str::from_utf8(bytes).ok()?;
    text.parse().ok().filter(|number: &i64| number.to_string() == text)
}

/// Returns whether a key matches a pattern with `*`, `?`, `[abc]`, `[a-z]`, `[^a]` and `\` to
/// escape a character. After a mismatch, only the last `*` is tried at the next position, so the
/// time is at most quadratic.
fn matches(pattern: &[u8], key: &[u8]) -> bool {
    let (mut p, mut k, mut star) = (0, 0, None);
    while k < key.len() {
        if pattern.get(p) == Some(&b'*') {
            p += 1;
            star = Some((p, k));
        } else if let Some(length) = match_element(&pattern[p..], key[k]) {
            (p, k) = (p + length, k + 1);
        } else if let Some((after, from)) = star {
            (p, k) = (after, from + 1);
            star = Some((p, k));
        } else {
            return false;
        }
    }
    pattern[p..].iter().all(|byte| *byte == b'*')
}

/// If the first element of the pattern matches this byte, returns the length of the element.
fn match_element(pattern: &[u8], byte: u8) -> Option<usize> {
    match *pattern {
        [b'?', ..] => Some(1),
        [b'[', b'^', ref class @ ..] => match_set(class, byte, false).map(|length| length + 2),
        [b'[', ref class @ ..] => match_set(class, byte, true).map(|length| length + 1),
        [b'\\', literal, ..] => (literal == byte).then_some(2),
        [literal, ..] => (literal == byte).then_some(1),
        [] => None,
    }
}

/// Like `match_element`, but for the text after `[` or `[^`. `wanted` is false for the latter.
/// Without a closing bracket, the set extends to the end of the pattern.
fn match_set(class: &[u8], byte: u8, wanted: bool) -> Option<usize> {
    let (mut at, mut found) = (0, false);
    loop {
        let (hit, length) = match class[at..] {
            [] => break,
            [b']', ..] => {
                at += 1;
                break;
            }
            [b'\\', literal, ..] => (literal == byte, 2),
            [from, b'-', to, ..] => ((from.min(to)..=from.max(to)).contains(&byte), 3),
            [literal, ..] => (literal == byte, 1),
        };
        (at, found) = (at + length, found || hit);
    }
    (found == wanted).then_some(at)
}

pub fn ok() -> Frame {
    Frame::SimpleString(b"OK".to_vec())
}

pub fn bulk(value: Option<Vec<u8>>) -> Frame {
    value.map_or(Frame::Null, Frame::BulkString)
}

pub fn count(number: usize) -> Frame {
    Frame::Integer(number as i64)
}

/// Creates an error. Replaces line breaks with spaces, because an error must not contain them.
pub fn error(text: &str) -> Frame {
    Frame::Error(text.replace(['\r', '\n'], " "))
}

pub fn wrong_number(name: &[u8]) -> Frame {
    let name = String::from_utf8_lossy(name).to_lowercase();
    error(&format!("ERR wrong number of arguments for '{name}' command"))
}

/// The error for an unknown subcommand.
pub fn unknown_subcommand(words: &Words) -> Frame {
    let part = String::from_utf8_lossy(&words[1]);
    let name = String::from_utf8_lossy(&words[0]).to_uppercase();
    error(&format!("ERR unknown subcommand '{part}'. Try {name} HELP."))
}

/// The error for an unknown command. It contains the beginning of the arguments.
fn unknown(words: &Words) -> Frame {
    let part = |word: &[u8], most: usize| {
        String::from_utf8_lossy(&word[..word.len().min(most)]).into_owned()
    };
    let mut arguments = String::new();
    for word in &words[1..] {
        let Some(room) = 128_usize.checked_sub(arguments.len()).filter(|room| *room > 0) else {
            break;
        };
        arguments += &format!("'{}' ", part(word, room));
    }
    let name = part(&words[0], 128);
    error(&format!("ERR unknown command '{name}', with args beginning with: {arguments}"))
}
