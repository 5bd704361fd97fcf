//! Small disks that can be full or hang. They are file systems in their own mount namespaces, which
//! requires root on Linux. They are unmounted when a test ends, even if it is killed.

use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

/// A small disk that is visible only to processes in its namespace. It is removed on drop.
pub struct SmallDisk {
    shell: Child,
    /// Path of the disk in its namespace.
    pub at: String,
}

impl SmallDisk {
    /// Mounts a disk in memory at this folder. Returns the reason if this is not possible.
    pub fn new(at: &Path, megabytes: usize) -> Result<SmallDisk, String> {
        SmallDisk::mount(at, &format!("mount -t tmpfs -o size={megabytes}m tmpfs \"$0\""))
    }

    /// Mounts a disk that can be suspended: a file system in a file next to the folder.
    pub fn suspendable(at: &Path, megabytes: usize) -> Result<SmallDisk, String> {
        let make = format!("truncate -s {megabytes}M \"$0.img\" && mkfs.ext4 -q \"$0.img\"");
        SmallDisk::mount(at, &format!("{make} && mount -o loop \"$0.img\" \"$0\""))
    }

    fn mount(at: &Path, mount: &str) -> Result<SmallDisk, String> {
        fs::create_dir_all(at).expect("a new folder");
        let at = at.to_str().expect("a UTF-8 path").to_string();
        // The input of this script also ends if the test process is killed. In this case, a
        // suspended disk must be resumed.
        let script = format!("{mount} && echo mounted && cat; fsfreeze -u \"$0\" 2> /dev/null");
        let mut shell = Command::new("unshare")
            .args(["--mount", "sh", "-c", &script, &at])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| format!("cannot run unshare: {error}"))?;
        let mut line = String::new();
        let read = BufReader::new(shell.stdout.take().expect("a pipe")).read_line(&mut line);
        if read.is_ok() && line == "mounted\n" {
            return Ok(SmallDisk { shell, at });
        }
        let ended = shell.wait_with_output().expect("the exit status");
        Err(format!("cannot mount a disk: {}", String::from_utf8_lossy(&ended.stderr).trim()))
    }

    /// Returns a command that runs this program in the namespace of the disk.
    pub fn enter(&self, program: impl AsRef<OsStr>) -> Command {
        let mut command = Command::new("nsenter");
        command.args(["--mount", "--target", &self.shell.id().to_string()]).arg(program);
        command
    }

    /// Returns the path of the disk for processes outside of its namespace.
    pub fn outside_path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/{}/root{}", self.shell.id(), self.at))
    }

    /// Changes the size of the disk.
    pub fn resize(&self, megabytes: usize) {
        let size = format!("remount,size={megabytes}m");
        self.run("mount", &["-o", &size, &self.at]);
    }

    /// Shrinks the disk, so that it has only this much free space.
    pub fn leave_free(&self, kilobytes: usize) {
        let used = "$(df -k --output=used \"$0\" | tail -n 1)";
        let script = format!("mount -o remount,size=$(({used} + {kilobytes}))k \"$0\"");
        self.run("sh", &["-c", &script, &self.at]);
    }

    /// Blocks all writes to the disk until the returned value is dropped.
    pub fn hang(&self) -> SuspendedDisk<'_> {
        self.run("fsfreeze", &["-f", &self.at]);
        SuspendedDisk(self)
    }

    pub fn run(&self, program: &str, arguments: &[&str]) {
        let done = self.enter(program).args(arguments).output().expect("nsenter is installed");
        let errors = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success(), "{program} {arguments:?}: {errors}");
    }
}

/// Blocks the writes to a disk. It must be dropped before waiting for a process that writes there,
/// because such a process cannot be killed.
pub struct SuspendedDisk<'a>(&'a SmallDisk);

impl Drop for SuspendedDisk<'_> {
    fn drop(&mut self) {
        self.0.run("fsfreeze", &["-u", &self.0.at]);
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        drop(self.shell.stdin.take());
        let _ = self.shell.wait();
    }
}
