//! Generates a secret for a cluster: `cargo run --example keygen -- cluster.key`.
//!
//! Writes 32 random bytes as hexadecimal digits to a new file that only its owner can read. Copy
//! the file to every node and set `"secret_file": "cluster.key"` in the config. An existing file is
//! not overwritten.

use std::error::Error;
use std::fs::OpenOptions;
use std::io::Write;
use std::process::ExitCode;

use data_encoding::HEXLOWER;

const USAGE: &str = "Usage: keygen FILE    (for example: keygen cluster.key)";

fn main() -> ExitCode {
    let path = match arguments() {
        Ok(Some(path)) => path,
        Ok(None) => {
            println!("{USAGE}");
            return ExitCode::SUCCESS;
        }
        Err(error) => {
            eprintln!("keygen: {error}\n\n{USAGE}");
            return ExitCode::FAILURE;
        }
    };
    match write_secret(&path) {
        Ok(()) => {
            println!("wrote a new secret to {path}. Copy it to every node of the cluster.");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("keygen: {path}: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the path of the file, or `None` for `--help`.
fn arguments() -> Result<Option<String>, lexopt::Error> {
    use lexopt::prelude::*;
    let mut parser = lexopt::Parser::from_env();
    let mut path = None;
    while let Some(argument) = parser.next()? {
        match argument {
            Short('h') | Long("help") => return Ok(None),
            Value(value) if path.is_none() => path = Some(value.string()?),
            other => return Err(other.unexpected()),
        }
    }
    Ok(Some(path.ok_or("missing argument FILE")?))
}

fn write_secret(path: &str) -> Result<(), Box<dyn Error>> {
    let mut secret = [0; 32];
    getrandom::fill(&mut secret)?;
    let mut options = OpenOptions::new();
    options.write(true).create_new(true);
    // Set the permissions when the file is created, not afterwards.
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(path)?;
    writeln!(file, "{}", HEXLOWER.encode(&secret))?;
    file.sync_all()?;
    Ok(())
}
