//! Prints the data that a node has stored on disk: `cargo run --example inspect -- data/node0`.
//!
//! Use it to find out why a node refuses to start. It does not modify anything and also works while
//! the node is running. The exit code is 0 if a node could start with this data, 1 if not, and 2 if
//! the folder cannot be read.

use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::ExitCode;

const USAGE: &str =
    "Usage: inspect FOLDER...    (folders of nodes, for example: inspect data/node0)";

fn main() -> ExitCode {
    let folders = match arguments() {
        Ok(Some(folders)) => folders,
        Ok(None) => {
            println!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            eprintln!("inspect: {error}\n\n{USAGE}");
            return ExitCode::from(2);
        }
    };
    match print_folders(&folders) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err((folder, error)) => {
            eprintln!("inspect: {}: {error}", folder.display());
            ExitCode::from(2)
        }
    }
}

/// Returns the folders, or `None` for `--help`.
fn arguments() -> Result<Option<Vec<PathBuf>>, lexopt::Error> {
    use lexopt::prelude::*;
    let mut parser = lexopt::Parser::from_env();
    let mut folders = Vec::new();
    while let Some(argument) = parser.next()? {
        match argument {
            Short('h') | Long("help") => return Ok(None),
            Value(value) => folders.push(value.into()),
            other => return Err(other.unexpected()),
        }
    }
    if folders.is_empty() {
        return Err("missing argument FOLDER".into());
    }
    Ok(Some(folders))
}

/// Prints the content of all folders. Returns whether all of them are valid. An error contains the
/// path of the folder for the error message.
fn print_folders(folders: &[PathBuf]) -> Result<bool, (&Path, io::Error)> {
    let mut out = io::BufWriter::new(IgnoreClosedPipe(io::stdout().lock()));
    let mut all_valid = true;
    for folder in folders {
        if folders.len() > 1 {
            writeln!(out, "{}:", folder.display()).map_err(|error| (folder.as_path(), error))?;
        }
        all_valid &=
            kontiki::inspect(folder, &mut out).map_err(|error| (folder.as_path(), error))?;
    }
    out.flush().map_err(|error| (folders[0].as_path(), error))?;
    Ok(all_valid)
}

/// Drops the output if the reader has closed the pipe (`inspect data/node0 | head`). The inspection
/// continues, because the exit code is still needed.
struct IgnoreClosedPipe<W>(W);

impl<W: Write> Write for IgnoreClosedPipe<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match self.0.write(bytes) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(bytes.len()),
            result => result,
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        match self.0.flush() {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            result => result,
        }
    }
}
