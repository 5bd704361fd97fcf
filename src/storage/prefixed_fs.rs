//! Lets a directory contain a second log, whose file names have a prefix.

use std::io;

use super::fs::{FileSystem, ReadFiles};

/// The files whose names start with `prefix`, under their names without it.
#[derive(Clone)]
pub(crate) struct PrefixedFiles<F> {
    pub(super) files: F,
    pub(super) prefix: &'static str,
}

impl<F> PrefixedFiles<F> {
    /// Returns the name of a file in the directory.
    pub(super) fn full_name(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }
}

impl<F: ReadFiles> ReadFiles for PrefixedFiles<F> {
    type File = F::File;

    fn list(&self) -> io::Result<Vec<String>> {
        let names = self.files.list()?;
        let own = names.iter().filter_map(|name| name.strip_prefix(self.prefix));
        Ok(own.map(str::to_string).collect())
    }

    fn open(&self, name: &str) -> io::Result<F::File> {
        self.files.open(&self.full_name(name))
    }

    fn len(&self, file: &F::File) -> io::Result<u64> {
        self.files.len(file)
    }

    fn describe(&self, name: &str) -> String {
        match name {
            "" => self.files.describe(""),
            name => self.files.describe(&self.full_name(name)),
        }
    }
}

impl<F: FileSystem> FileSystem for PrefixedFiles<F> {
    fn create(&self, name: &str, len: u64) -> io::Result<F::File> {
        self.files.create(&self.full_name(name), len)
    }

    fn write_at(&self, file: &F::File, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.files.write_at(file, offset, bytes)
    }

    fn set_len(&self, file: &F::File, len: u64) -> io::Result<()> {
        self.files.set_len(file, len)
    }

    fn sync(&self, file: &F::File) -> io::Result<()> {
        self.files.sync(file)
    }

    fn is_in_place(&self, file: &F::File, name: &str, len: u64) -> bool {
        self.files.is_in_place(file, &self.full_name(name), len)
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        self.files.rename(&self.full_name(from), &self.full_name(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.remove(&self.full_name(name))
    }

    fn sync_dir(&self) -> io::Result<()> {
        self.files.sync_dir()
    }
}
