//! Finds the descendants of this process. This needs Linux with `/proc`. Elsewhere, none are found.

use std::collections::HashMap;
use std::{fs, process};

use rustix::io::Errno;
use rustix::process::{Pid, WaitId, WaitIdOptions, WaitOptions, WaitStatus, getpid, wait, waitid};

use super::role;

/// All process ids of Linux are lower.
const PID_MAX_LIMIT: i32 = 1 << 22;

/// A process. Its group and its session are 0 if they began outside of this namespace, which
/// `getpgid` and `getsid` of rustix cannot return.
#[derive(Clone, Copy)]
pub struct Process {
    pub id: Pid,
    /// Whether it is the holder of a `kontiki lock`.
    pub is_holder: bool,
    pub parent: i32,
    pub group: i32,
    pub session: i32,
}

impl Process {
    pub fn read(id: Pid) -> Option<Process> {
        // The line is `ID (NAME) STATE PARENT GROUP SESSION ...`. The name can contain any bytes.
        let line = fs::read(format!("/proc/{id}/stat")).ok()?;
        let line = String::from_utf8_lossy(&line);
        let (start, fields) = line.rsplit_once(") ")?;
        let is_holder = start.split_once('(')?.1 == role::NAME;
        let mut fields = fields.split(' ').skip(1);
        let mut next = || fields.next()?.parse().ok();
        Some(Process { id, is_holder, parent: next()?, group: next()?, session: next()? })
    }
}

/// Makes this process the parent of each descendant whose own parent ends.
pub fn adopt_orphans() {
    #[cfg(target_os = "linux")]
    let _ = rustix::process::set_child_subreaper(Some(getpid()));
}

/// Removes a child that has ended from the system's table, and returns it. Does not block.
pub fn reap() -> Option<(Pid, WaitStatus)> {
    wait(WaitOptions::NOHANG).ok().flatten()
}

/// Returns the descendants, parents first. The `excluded` ones and theirs are left out.
///
/// A process can be missed while it starts. With `hidepid`, `/proc` also hides each process that this
/// one may not trace, and thus its descendants. Only `has_child` proves that none exists.
pub fn descendants(excluded: &[Pid]) -> Vec<Process> {
    // The `/proc` of another namespace has other process ids.
    let is_own = fs::read_link("/proc/self").is_ok_and(|it| *it == *process::id().to_string());
    if !cfg!(target_os = "linux") || !is_own || !has_child() {
        return Vec::new();
    }
    let mut children = HashMap::<i32, Vec<Process>>::new();
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    let ids = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
    for process in ids.filter(|id| !excluded.contains(id)).filter_map(Process::read) {
        children.entry(process.parent).or_default().push(process);
    }
    let mut found = children.remove(&getpid().as_raw_pid()).unwrap_or_default();
    let mut next = 0;
    while let Some(parent) = found.get(next) {
        found.extend(children.remove(&parent.id.as_raw_pid()).unwrap_or_default());
        next += 1;
    }
    found
}

/// Returns whether a child is not reaped yet. After `adopt_orphans`, this holds while any descendant exists.
pub fn has_child() -> bool {
    is_child(WaitId::All)
}

/// Finds a child without `/proc`. It tries the ids in the order in which Linux assigns them, so it
/// usually needs few system calls.
pub fn find_child() -> Option<Pid> {
    if !cfg!(target_os = "linux") || !has_child() {
        return None;
    }
    let own = getpid().as_raw_pid();
    let mut ids = (own..PID_MAX_LIMIT).chain(1..own).filter_map(Pid::from_raw);
    ids.find(|id| is_child(WaitId::Pid(*id)))
}

fn is_child(id: WaitId<'_>) -> bool {
    let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
    !waitid(id, options).is_err_and(|error| error == Errno::CHILD)
}
