//! The protocol of Redis (RESP2): parses commands and encodes replies. Some clients require RESP3,
//! which differs only in some replies.
//!
//! The package `redis-protocol` parses and encodes the elements. This module verifies that a
//! command is a flat list of strings, because the package also accepts nested lists and could
//! exhaust the stack.

use std::io::Read;

use kontiki::BoxError;
use redis_protocol::resp2::decode::{decode, decode_range};
use redis_protocol::resp2::encode;
use redis_protocol::resp2::types::{OwnedFrame as Frame, RangeFrame, Resp2Frame};

/// A command with its arguments. These may contain any bytes.
pub type Words = Vec<Vec<u8>>;

/// Maximum number of commands from a pipeline in one request.
const MAX_PIPELINE_LEN: usize = 1024;
/// Maximum number of bytes in one request. A longer command is sent alone.
const MAX_PIPELINE_BYTES: usize = 128 << 10;
/// Maximum length of a command. If more bytes than this contain no complete command, the connection
/// is closed.
pub const MAX_COMMAND_BYTES: usize = 1 << 20;
/// Maximum number of words in a command. In a list, each word needs at least six bytes.
const MAX_WORDS: usize = MAX_COMMAND_BYTES / 6;

/// The next complete commands, to be executed together.
#[derive(Default)]
pub struct Pipeline {
    pub commands: Vec<Words>,
    /// Length of these commands in the input.
    pub used: usize,
    /// The last reply before the connection is closed, because of `QUIT` or a protocol error after
    /// these commands.
    pub last_reply: Option<Frame>,
}

impl Pipeline {
    pub fn parse(input: &[u8]) -> Pipeline {
        let (mut pipeline, mut has_multi) = (Pipeline::default(), false);
        while pipeline.commands.len() < MAX_PIPELINE_LEN {
            let rest = &input[pipeline.used..];
            let (words, length) = match command(rest) {
                Ok(Some(found)) => found,
                Ok(None) if rest.len() <= MAX_COMMAND_BYTES => break,
                wrong => {
                    let too_long = match rest.first() {
                        Some(b'*') => "invalid bulk length",
                        _ => "too big inline request",
                    };
                    let problem = wrong.err().unwrap_or(too_long.to_string());
                    pipeline.last_reply =
                        Some(Frame::Error(format!("ERR Protocol error: {problem}")));
                    break;
                }
            };
            if pipeline.used > 0 && pipeline.used + length > MAX_PIPELINE_BYTES {
                break;
            }
            pipeline.used += length;
            if has_name(&words, "QUIT") {
                pipeline.last_reply = Some(Frame::SimpleString(b"OK".to_vec()));
                break;
            }
            has_multi |= has_name(&words, "MULTI");
            // A transaction that started earlier can fill the whole request.
            let is_last = !has_multi && has_name(&words, "EXEC");
            if !words.is_empty() {
                pipeline.commands.push(words); // empty lines are ignored
            }
            if is_last {
                break;
            }
        }
        pipeline
    }
}

fn has_name(words: &Words, name: &str) -> bool {
    words.first().is_some_and(|first| first.eq_ignore_ascii_case(name.as_bytes()))
}

/// Returns the first command and its length. Returns `None` if the command is incomplete.
fn command(input: &[u8]) -> Result<Option<(Words, usize)>, String> {
    let Some(end) = input.iter().position(|byte| *byte == b'\n') else {
        return Ok(None);
    };
    let (line, mut at) = (input[..end].trim_ascii(), end + 1);
    let Some(count) = line.strip_prefix(b"*") else {
        let words = parse_inline(line).ok_or("unbalanced quotes in request")?;
        // A web page can send HTTP requests to this port, with commands in the body.
        if has_name(&words, "POST") || has_name(&words, "Host:") {
            return Err("HTTP is not supported".to_string());
        }
        if words.len() > MAX_WORDS {
            return Err("too big inline request".to_string());
        }
        return Ok(Some((words, at)));
    };
    let count = str::from_utf8(count).ok().and_then(|count| count.parse::<i64>().ok());
    let count = usize::try_from(count.ok_or("invalid multibulk length")?).unwrap_or(0);
    if count > MAX_WORDS {
        return Err("invalid multibulk length".to_string());
    }
    let mut words = Words::new();
    for _ in 0..count {
        match input.get(at) {
            Some(b'$') => {}
            Some(other) => return Err(format!("expected '$', got '{}'", other.escape_ascii())),
            None => return Ok(None),
        }
        match decode_range(&input[at..]) {
            Ok(Some((RangeFrame::BulkString((from, to)), length))) => {
                words.push(input[at + from..at + to].to_vec());
                at += length;
            }
            Ok(None) => return Ok(None),
            _ => return Err("invalid bulk length".to_string()),
        }
    }
    Ok(Some((words, at)))
}

/// Splits an inline command into words, which can be quoted. Returns `None` for unbalanced quotes.
fn parse_inline(line: &[u8]) -> Option<Words> {
    let (mut words, mut rest) = (Words::new(), line.trim_ascii_start());
    while !rest.is_empty() {
        let (word, after) = parse_quoted_word(rest)?;
        words.push(word);
        rest = after.trim_ascii_start();
    }
    Some(words)
}

/// Returns the first word and the rest of the line. Only a quoted word can be empty. Returns `None`
/// for unbalanced quotes.
fn parse_quoted_word(mut rest: &[u8]) -> Option<(Vec<u8>, &[u8])> {
    let (mut word, mut quote) = (Vec::new(), None);
    loop {
        let (byte, length) = match (quote, rest) {
            (None, []) => return Some((word, rest)),
            (None, [space, ..]) if space.is_ascii_whitespace() => return Some((word, rest)),
            (None, [mark @ (b'"' | b'\''), after @ ..]) => {
                (quote, rest) = (Some(*mark), after);
                continue;
            }
            (Some(mark), [byte, after @ ..]) if *byte == mark => {
                let ends = after.first().is_none_or(u8::is_ascii_whitespace);
                return ends.then_some((word, after));
            }
            (Some(_), []) => return None,
            (Some(b'"'), [b'\\', escaped, after @ ..]) => match (escaped, after) {
                (b'x', [high, low, ..]) if high.is_ascii_hexdigit() && low.is_ascii_hexdigit() => {
                    let digit = |digit: u8| char::from(digit).to_digit(16);
                    ((digit(*high)? * 16 + digit(*low)?) as u8, 4)
                }
                (b'n', _) => (b'\n', 2),
                (b'r', _) => (b'\r', 2),
                (b't', _) => (b'\t', 2),
                (b'b', _) => (8, 2),
                (b'a', _) => (7, 2),
                _ => (*escaped, 2),
            },
            (Some(b'\''), [b'\\', b'\'', ..]) => (b'\'', 2),
            (_, [byte, ..]) => (*byte, 1),
        };
        word.push(byte);
        rest = &rest[length..];
    }
}

/// Encodes a reply.
pub fn encode(frame: &Frame) -> Vec<u8> {
    let mut answer = vec![0; frame.encode_len(false)];
    let length = encode::encode(&mut answer, frame, false).expect("the calculated length");
    // `encode_len` counts digits with `f64`, and returns one byte too many for some long integers.
    answer.truncate(length);
    answer
}

/// Encodes a command in the format in which clients send it.
pub fn encode_command(words: &Words) -> Vec<u8> {
    encode(&Frame::Array(words.iter().cloned().map(Frame::BulkString).collect()))
}

/// Decodes a sequence of commands.
pub fn decode_commands(mut bytes: &[u8]) -> Result<Vec<Words>, String> {
    let mut commands = Vec::new();
    while !bytes.is_empty() {
        let (words, length) = command(bytes)?.ok_or("incomplete command")?;
        commands.push(words);
        bytes = &bytes[length..];
    }
    Ok(commands)
}

/// Reads a sequence of commands, and passes each one to `execute`.
pub fn read_commands(
    input: &mut dyn Read,
    mut execute: impl FnMut(Words) -> Result<(), BoxError>,
) -> Result<(), BoxError> {
    let (mut unparsed, mut part) = (Vec::new(), vec![0; 64 << 10]);
    loop {
        let length = input.read(&mut part)?;
        if length == 0 {
            return if unparsed.is_empty() { Ok(()) } else { Err("incomplete command".into()) };
        }
        unparsed.extend(&part[..length]);
        let mut used = 0;
        while let Some((words, length)) = command(&unparsed[used..])? {
            execute(words)?;
            used += length;
        }
        unparsed.drain(..used);
    }
}

/// Decodes a sequence of replies.
pub fn decode_replies(mut bytes: &[u8]) -> Result<Vec<Frame>, String> {
    let mut replies = Vec::new();
    while !bytes.is_empty() {
        let decoded = decode(bytes).map_err(|error| error.to_string())?;
        let (reply, length) = decoded.ok_or("incomplete reply")?;
        replies.push(reply);
        bytes = &bytes[length..];
    }
    Ok(replies)
}

/// Encodes a reply as RESP3, where a missing value is `_`. If `map` is set, a list of names and
/// values becomes a map.
pub fn to_resp3(answer: Frame, map: bool) -> Vec<u8> {
    let part = |frame: &Frame| match frame {
        Frame::Null => b"_\r\n".to_vec(),
        frame => encode(frame),
    };
    let Frame::Array(parts) = answer else { return part(&answer) };
    let (sign, length) = if map { ('%', parts.len() / 2) } else { ('*', parts.len()) };
    let mut converted = format!("{sign}{length}\r\n").into_bytes();
    parts.iter().for_each(|frame| converted.extend(part(frame)));
    converted
}
