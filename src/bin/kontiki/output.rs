//! Prints results and failures. Text from a cluster or a file cannot control the terminal.

use std::fmt::Display;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;
use std::time::SystemTime;

use clap::Args;
use kontiki::{Error, RequestError, shared};
use log::{Level, LevelFilter};
use serde_json::Value;

/// The width of the output in characters, unless it goes to a terminal.
const DEFAULT_WIDTH: usize = 80;

pub type Outcome = Result<(), Failure>;

/// Why a command has not succeeded. Each variant has its own exit code.
pub enum Failure {
    NothingChanged(String),
    InvalidArguments(String),
    Unknown(String),
    ProblemFound(String),
    /// An exit code of `kontiki lock` or of its command.
    Exit(u8, Option<String>),
}

impl Failure {
    pub fn report(self) -> ExitCode {
        let (code, text) = self.into_parts();
        text.into_iter().for_each(warn);
        ExitCode::from(code)
    }

    /// Replaces the exit code, unless the failure is an `Exit`.
    pub fn or_code(self, code: u8) -> Failure {
        match self {
            Failure::Exit(..) => self,
            _ => Failure::Exit(code, self.into_parts().1),
        }
    }

    fn into_parts(self) -> (u8, Option<String>) {
        match self {
            Failure::NothingChanged(text) => (1, Some(text)),
            Failure::InvalidArguments(text) => (2, Some(text)),
            Failure::Unknown(text) => (3, Some(text)),
            Failure::ProblemFound(text) => (4, Some(text)),
            Failure::Exit(code, text) => (code, text),
        }
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Failure {
        Failure::NothingChanged(text)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Failure {
        Failure::NothingChanged(format!("{error:#}"))
    }
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Failure {
        match error {
            RequestError::Unknown => Failure::Unknown(error.to_string()),
            RequestError::NoReply { .. } => Failure::ProblemFound(error.to_string()),
            _ => Failure::NothingChanged(error.to_string()),
        }
    }
}

impl From<shared::Error> for Failure {
    fn from(error: shared::Error) -> Failure {
        match error {
            shared::Error::Request(error) => error.into(),
            _ => Failure::NothingChanged(error.to_string()),
        }
    }
}

/// The flag that selects JSON.
#[derive(Args, Clone, Copy)]
pub struct Format {
    /// Print lines of JSON
    #[arg(id = "is_json", long = "json")]
    pub is_json: bool,
}

impl Format {
    /// Prints one line in this format.
    pub fn print(self, text: impl Display, json: Value) -> Outcome {
        if self.is_json { print(json) } else { print(text) }
    }
}

/// Escapes control characters, and those that change the direction of the text. JSON stays valid.
pub fn clean(text: impl Display) -> String {
    let is_unsafe = |character| matches!(character, '\0'..' ' | '\x7f'..'\u{a0}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let (text, mut cleaned, mut start) = (text.to_string(), String::new(), 0);
    // Unlike `all`, this loop uses vector instructions.
    if text.bytes().fold(true, |is_plain, byte| is_plain & matches!(byte, b' '..=b'~')) {
        return text;
    }
    for (at, character) in text.char_indices().filter(|(_, it)| is_unsafe(*it)) {
        cleaned.extend([&text[start..at], &format!("\\u{:04x}", u32::from(character))]);
        start = at + character.len_utf8();
    }
    if start == 0 { text } else { cleaned + &text[start..] }
}

/// Prints one line.
pub fn print(line: impl Display) -> Outcome {
    write((clean(line) + "\n").as_bytes())
}

/// Prints one line to standard error.
pub fn warn(line: impl Display) {
    let _ = writeln!(io::stderr(), "kontiki: {}", clean(line));
}

/// Prints the warnings of the library to standard error, like those of the program. They also appear
/// if `RUST_LOG` names only the modules of other programs.
pub fn print_log_lines() {
    let mut logger = env_logger::Builder::new();
    logger.format(|out, record| writeln!(out, "kontiki: {}", clean(record.args())));
    logger.filter_level(LevelFilter::Warn).parse_default_env().init();
}

/// Like `print_log_lines`, for a node: also its elections and members, and each line with its time.
pub fn print_node_log() {
    let mut logger = env_logger::Builder::new();
    logger.format(|out, record| out.write_all(log_line(record.level(), record.args()).as_bytes()));
    logger.filter_level(LevelFilter::Info).parse_default_env().init();
}

/// Adds a line of the program to the log of `print_node_log`.
pub fn log(text: impl Display) {
    if Level::Info <= log::max_level() {
        let _ = io::stderr().write_all(log_line(Level::Info, text).as_bytes());
    }
}

fn log_line(level: Level, text: impl Display) -> String {
    // The formatter panics for times before 1970.
    let now = SystemTime::now().max(SystemTime::UNIX_EPOCH);
    format!("{} {level:5} {}\n", humantime::format_rfc3339_millis(now), clean(text))
}

/// Writes to standard output. A closed pipe is no failure: `kontiki inspect DIR | head`.
pub fn write(bytes: &[u8]) -> Outcome {
    match try_write(bytes) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            Err(Failure::Unknown(format!("cannot print the result: {error}")))
        }
        _ => Ok(()),
    }
}

pub fn try_write(bytes: &[u8]) -> io::Result<()> {
    let mut out = io::stdout().lock();
    out.write_all(bytes).and_then(|()| out.flush())
}

/// Returns rows with aligned columns, one per line.
pub fn table(rows: &[Vec<String>]) -> String {
    let rows = Vec::from_iter(rows.iter().map(|row| Vec::from_iter(row.iter().map(clean))));
    let width = |column| {
        let cells = rows.iter().filter_map(|row: &Vec<String>| row.get(column));
        cells.map(|cell: &String| cell.chars().count()).max().unwrap_or(0)
    };
    let widths = Vec::from_iter((0..rows.iter().map(Vec::len).max().unwrap_or(0)).map(width));
    let line = |row: &Vec<String>| {
        let cells = row.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}"));
        Vec::from_iter(cells).join("  ").trim_end().to_string() + "\n"
    };
    rows.iter().map(line).collect()
}

/// Prints a table with this header.
pub fn print_table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> Outcome {
    let rows = [header.map(String::from)].into_iter().chain(rows);
    write(table(&Vec::from_iter(rows.map(Vec::from))).as_bytes())
}

/// Returns the number of characters that fit into a line of standard output.
pub fn width() -> usize {
    let size = console::Term::stdout().size_checked();
    size.map_or(DEFAULT_WIDTH, |(_, columns)| columns.into())
}

/// Breaks a text at spaces, and indents all lines after the first. A longer word gets its own line.
pub fn wrap(text: &str, width: usize) -> String {
    let (mut wrapped, mut length) = (String::new(), 0);
    for word in clean(text).split(' ') {
        let size = word.chars().count();
        let separator;
        (separator, length) = match length {
            0 => ("", size),
            _ if length + 1 + size > width => ("\n  ", 2 + size),
            _ => (" ", length + 1 + size),
        };
        wrapped.extend([separator, word]);
    }
    wrapped + "\n"
}
