//! Temporary folders, and the space that files use.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU32, Ordering};
use std::{env, fs, process, thread};

/// A unique temporary folder. It is deleted on drop. If the test failed, it is kept and its path is
/// printed.
pub struct TempDir(PathBuf);

impl TempDir {
    pub fn new() -> TempDir {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let number = NEXT.fetch_add(1, Ordering::Relaxed);
        let path = env::temp_dir().join(format!("kontiki-files-{}-{number}", process::id()));
        // An earlier process with the same id may have kept this folder after a failed test.
        let _ = fs::remove_dir_all(&path);
        fs::create_dir(&path).expect("a folder can be made");
        TempDir(path)
    }

    pub fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        if thread::panicking() {
            eprintln!("the files of this test are kept in {}", self.0.display());
        } else {
            let _ = fs::remove_dir_all(&self.0);
        }
    }
}

/// Returns the sorted names of the files in a folder, and the number of bytes allocated for them.
/// This can be less or more than the sum of their lengths.
pub fn disk_usage(folder: &Path) -> (Vec<String>, u64) {
    #[cfg(unix)]
    let allocated = |meta: fs::Metadata| std::os::unix::fs::MetadataExt::blocks(&meta) * 512;
    #[cfg(not(unix))]
    let allocated = |meta: fs::Metadata| meta.len();
    let mut names = Vec::new();
    let mut bytes = 0;
    for item in fs::read_dir(folder).expect("the folder exists").flatten() {
        // A running node may have removed the file.
        let Ok(meta) = item.metadata() else { continue };
        names.push(item.file_name().to_string_lossy().into_owned());
        bytes += allocated(meta);
    }
    names.sort();
    (names, bytes)
}
