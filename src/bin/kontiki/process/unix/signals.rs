//! Catches signals.

use std::{fs, io};

use rustix::process::{Pid, Signal};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithOrigin;

/// These signals are passed on to the command and all its descendants.
pub const TO_ALL: [Signal; 4] = [Signal::HUP, Signal::INT, Signal::QUIT, Signal::TERM];
/// These signals have a meaning only for the command, and would end its children.
pub const TO_COMMAND: [Signal; 3] = [Signal::USR1, Signal::USR2, Signal::ALARM];
/// With this signal, the front reports one in `TO_ALL` that the command has received already, because
/// it was sent to their whole group, such as Ctrl-C.
pub const GROUP_REPORT: Signal = Signal::URG;

/// A signal that this process has received.
pub struct Caught {
    pub signal: Signal,
    /// Whether a key such as Ctrl-C has sent it to the whole process group.
    pub is_from_keyboard: bool,
    /// The process that has sent it, if this process can see it.
    pub sender: Option<Pid>,
}

pub struct Signals(SignalsInfo<WithOrigin>);

impl Signals {
    /// Catches the signals that are passed on, and the `extra` ones. Ignored signals stay ignored,
    /// as `nohup` expects.
    pub fn catch(extra: &[Signal]) -> io::Result<Signals> {
        let ignored = ignored_signals().unwrap_or(0);
        let numbers = TO_ALL.iter().chain(&TO_COMMAND).chain(extra).map(|it| it.as_raw());
        SignalsInfo::new(numbers.filter(|number| ignored & (1 << (number - 1)) == 0)).map(Signals)
    }

    /// Returns the next signal, without blocking.
    pub fn take(&mut self) -> Option<Caught> {
        let origin = self.0.pending().next()?;
        let signal = Signal::from_named_raw(origin.signal)?;
        let is_from_keyboard =
            origin.process.is_none() && [Signal::INT, Signal::QUIT].contains(&signal);
        let sender = origin.process.and_then(|it| Pid::from_raw(it.pid.max(0)));
        Some(Caught { signal, is_from_keyboard, sender })
    }
}

/// Returns the code with which a shell reports the death from a signal.
pub fn exit_code_after(signal: i32) -> u8 {
    u8::try_from(128 + signal).unwrap_or(u8::MAX)
}

/// Returns the mask of the ignored signals. Only Linux reports it without unsafe code.
fn ignored_signals() -> Option<u128> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"))?;
    u128::from_str_radix(mask.trim(), 16).ok()
}
