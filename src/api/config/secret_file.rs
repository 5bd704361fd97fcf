//! Reads the file that the key `secret_file` names, and checks its permissions. Creates the file of the
//! user, which protects clusters on loopback that name none.

use std::fs::{self, File, OpenOptions};
use std::io::{self, ErrorKind, Read, Write};
use std::path::Path;

use data_encoding::HEXLOWER;

use crate::api::error::{Error, retry_interrupted};
use crate::types::keyring::{Keyring, REMEDY};

use super::text;

/// Maximum size of a secret file. A larger file is certainly something else.
const MAX_FILE_BYTES: u64 = 4_096;

/// The name of the user's file in the home directory.
const USER_FILE: &str = ".kontiki.key";

/// Returns a new secret as text.
pub(super) fn generate() -> io::Result<String> {
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).map_err(io::Error::other)?;
    Ok(HEXLOWER.encode(&secret))
}

/// Reads the secret of this user, and creates it if there is none.
pub(super) fn load_of_user() -> Result<Keyring, Error> {
    let unusable = |problem: String| {
        Error::config(
            "secret_file",
            format!("is missing, and the user's own secret cannot replace it: {problem}"),
            "set \"secret_file\" to a file from `kontiki keygen`, or set \"secret\": false if you \
             trust all users of this host",
        )
    };
    let home = std::env::home_dir().filter(|home| home.is_absolute());
    let path = home.ok_or_else(|| unusable("there is no home directory".into()))?.join(USER_FILE);
    let create_once = || if path.try_exists()? { Ok(()) } else { create(&path) };
    retry_interrupted(create_once)
        .map_err(|error| unusable(format!("cannot create {}: {error}", path.display())))?;
    load(&path)
}

/// Creates a file with a new secret, unless another process is faster. The link makes the file appear
/// with its content, and never replaces one.
fn create(path: &Path) -> io::Result<()> {
    let temporary =
        path.with_extension(format!("{:x}", getrandom::u64().map_err(io::Error::other)?));
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.write(true).create_new(true).open(&temporary)?;
    let linked = generate()
        .and_then(|secret| writeln!(file, "{secret}"))
        .and_then(|()| file.sync_all())
        .and_then(|()| fs::hard_link(&temporary, path));
    retry_interrupted(|| fs::remove_file(&temporary))?;
    linked
        .or_else(|error| if error.kind() == ErrorKind::AlreadyExists { Ok(()) } else { Err(error) })
}

/// Reads a secret file, which contains one secret per line. Empty lines and lines that start
/// with `#` are ignored. Returns an error if too many users can access the file.
pub(super) fn load(path: &Path) -> Result<Keyring, Error> {
    let io = |source| Error::Io {
        doing: format!("read the secret in {:?}", path.display().to_string()),
        source,
    };
    let config_error = |problem: String, remedy: &str| {
        Error::config("secret_file", format!("{}: {problem}", path.display()), remedy)
    };
    // Check this before opening the path, because opening a pipe blocks until there is a
    // writer.
    if !retry_interrupted(|| fs::metadata(path)).map_err(io)?.is_file() {
        return Err(config_error("not a file".to_string(), REMEDY));
    }
    let file = File::open(path).map_err(io)?;
    // Check the open file, because the path may refer to another file by now.
    check_permissions(&retry_interrupted(|| file.metadata()).map_err(io)?)
        .map_err(|(what, how)| config_error(what, &how))?;
    let mut bytes = Vec::new();
    file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes).map_err(io)?;
    if bytes.len() as u64 > MAX_FILE_BYTES {
        return Err(config_error(format!("larger than {MAX_FILE_BYTES} bytes"), REMEDY));
    }
    let remedy = format!("{REMEDY}; the file must be {}", text::ENCODINGS);
    let text = text::decode(&bytes)
        .map_err(|problem| config_error(format!("not a text file: {problem}"), &remedy))?;
    let lines = text.lines().map(str::trim);
    let lines = lines.filter(|line| !line.is_empty() && !line.starts_with('#'));
    Keyring::parse(lines).map_err(|problem| config_error(problem, &remedy))
}

/// Returns an error if too many users can access a secret file: the problem and how to solve it.
#[cfg(unix)]
fn check_permissions(metadata: &std::fs::Metadata) -> Result<(), (String, String)> {
    use std::os::unix::fs::MetadataExt;

    check_mode(metadata.mode() & 0o7777, metadata.uid())
}

#[cfg(not(unix))]
fn check_permissions(_metadata: &std::fs::Metadata) -> Result<(), (String, String)> {
    Ok(())
}

/// Allows access only by the owner. If the file belongs to root, its group may also read it. This
/// is the rule of PostgreSQL for its keys. Kubernetes and certificate stores give a service access
/// to a secret through the group.
#[cfg(unix)]
fn check_mode(mode: u32, owner: u32) -> Result<(), (String, String)> {
    const ROOT: u32 = 0;
    let (allowed, at_most) = if owner == ROOT { (0o740, "0640") } else { (0o700, "0600") };
    if mode & 0o777 & !allowed == 0 {
        return Ok(());
    }
    let problem = format!(
        "too many users may read or write it (mode {mode:04o}; at most {at_most} for its owner)"
    );
    Err((problem, "allow only its owner to access it: chmod 600".to_string()))
}

#[cfg(all(test, unix))]
mod tests {
    use super::*;

    /// Pitfall secret-file-mode: Kubernetes mounts secrets with mode 0440, owned by root.
    #[test]
    fn only_files_of_root_may_be_readable_by_a_group() {
        const ROOT: u32 = 0;
        const USER: u32 = 1000;
        for mode in [0o600, 0o400, 0o700] {
            assert_eq!(check_mode(mode, USER), Ok(()), "{mode:o}");
            assert_eq!(check_mode(mode, ROOT), Ok(()), "{mode:o}");
        }
        for mode in [0o440, 0o640] {
            assert_eq!(check_mode(mode, ROOT), Ok(()), "{mode:o}");
            assert!(check_mode(mode, USER).is_err(), "{mode:o}");
        }
        for mode in [0o604, 0o444, 0o644, 0o620, 0o660, 0o650, 0o666, 0o601] {
            assert!(check_mode(mode, USER).is_err(), "{mode:o}");
            assert!(check_mode(mode, ROOT).is_err(), "{mode:o}");
        }
    }
}
