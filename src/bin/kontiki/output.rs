//! Prints results and failures. Text from a cluster or a file cannot control the terminal.

use std::fmt::Display;
use std::io::{self, ErrorKind, Write};
use std::process::ExitCode;

use kontiki::{Error, RequestError, shared};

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

/// Escapes control characters, and those that change the direction of the text. JSON stays valid.
pub fn clean(text: impl Display) -> String {
    let escape = |character: char| match character {
        '\0'..' ' | '\x7f'..'\u{a0}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}' => {
            format!("\\u{:04x}", u32::from(character))
        }
        _ => character.to_string(),
    };
    text.to_string().chars().map(escape).collect()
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
    logger.filter_level(log::LevelFilter::Warn).parse_default_env().init();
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
