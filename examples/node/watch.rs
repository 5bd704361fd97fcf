//! Implements `--watch`: prints one line per member and updates it in place.
//!
//! The first line contains the role, liveness, term, commit index and commit rate of the local
//! node. The lines of the other members contain their role, their liveness and the time of the last
//! contact. A follower that has a leader shows this time only for the leader.
//!
//! If the output is not a terminal, only changed lines are printed.

use std::io::{self, IsTerminal, Write};
use std::time::{Duration, Instant};

use kontiki::{Liveness, MemberStatus, Status};

pub struct Watch {
    /// Whether lines can be updated, because the output is a terminal.
    is_terminal: bool,
    /// The printed lines.
    printed: Vec<String>,
    /// Number of lines that the user has entered below the printed lines.
    input_lines: usize,
    /// Commit index and time of the last update, to calculate the rate.
    before: Option<(u64, Instant)>,
}

impl Watch {
    pub fn new() -> Watch {
        let is_terminal = io::stdout().is_terminal();
        Watch { is_terminal, printed: Vec::new(), input_lines: 0, before: None }
    }

    /// Records that the user entered a line, which the terminal shows below the printed lines.
    pub fn on_input_line(&mut self) {
        self.input_lines += usize::from(io::stdin().is_terminal());
    }

    /// Clears the printed lines, so that other text can be printed. The next `draw` prints new
    /// lines below this text.
    pub fn clear(&mut self) {
        let up = self.printed.len() + self.input_lines;
        if self.is_terminal && up > 0 {
            print!("\x1b[{up}A\r\x1b[J");
            // The following text may be written to standard error.
            let _ = io::stdout().flush();
        }
        if self.is_terminal {
            self.printed.clear();
        }
        self.input_lines = 0;
    }

    /// Prints the members, or updates the printed lines.
    pub fn draw(&mut self, status: &Status) {
        let now = Instant::now();
        let rate = match self.before.replace((status.commit_index, now)) {
            Some((index, at)) => {
                let new = status.commit_index.saturating_sub(index) as f64;
                (new / now.duration_since(at).as_secs_f64().max(0.001)).round() as u64
            }
            None => 0,
        };
        let lines = lines(status, rate);
        if !self.is_terminal {
            let is_new = |line: &&String| !self.printed.contains(line);
            lines.iter().filter(is_new).for_each(|line| println!("{line}"));
        } else if self.input_lines == 0 && self.printed.len() == lines.len() {
            // Save and restore the cursor, so that the current input line is not affected.
            let lines: String = lines.iter().map(|line| format!("{line}\x1b[K\r\n")).collect();
            print!("\x1b7\x1b[{}A\r{lines}\x1b8", self.printed.len());
        } else {
            self.clear();
            lines.iter().for_each(|line| println!("{line}\x1b[K"));
        }
        // Ignore errors, because the next update prints the current state again.
        let _ = io::stdout().flush();
        self.printed = lines;
    }
}

/// Returns the line of this node, those of the other members in order, and possibly a line that
/// describes a problem.
fn lines(status: &Status, rate: u64) -> Vec<String> {
    let own = |member: &&MemberStatus| member.name == status.node;
    let width = status.members.iter().map(|member| member.name.len()).max().unwrap_or(0);
    let width = width.max(status.node.len());
    let liveness = status.members.iter().find(own).map_or("unknown", up_or_down);
    let mut lines = vec![format!(
        "{:width$}  {:9}  {liveness:9}  term {}, committed {}, {rate} entries/s",
        status.node,
        status.role.to_string(),
        status.term,
        status.commit_index
    )];
    for member in status.members.iter().filter(|member| !own(member)) {
        let is_leader = status.leader.as_ref() == Some(&member.name);
        let role = match (is_leader, member.is_voter()) {
            (true, _) => "leader",
            (false, true) => "voter",
            (false, false) => "learner",
        };
        // Followers rarely communicate with each other while they have a leader.
        let expects_contact =
            is_leader || status.leader.as_ref().is_none_or(|it| *it == status.node);
        let heard = match member.heard_ago {
            _ if !expects_contact => String::new(),
            Some(ago) => format!("contact {} ago", format_ago(ago)),
            None => "no contact".to_string(),
        };
        let liveness = up_or_down(member);
        let line = format!("{:width$}  {role:9}  {liveness:9}  {heard}", member.name);
        lines.push(line.trim_end().to_string());
    }
    match status.quorum_ago {
        _ if !status.waiting_for.is_empty() => {
            lines.push(format!("waiting for {}", status.waiting_for.join(", ")));
        }
        Some(ago) if status.leader.is_none() => {
            lines.push(format!("no leader, last contact with a majority {} ago", format_ago(ago)));
        }
        None if status.leader.is_none() => lines.push("no leader".to_string()),
        _ => {}
    }
    lines
}

fn up_or_down(member: &MemberStatus) -> &'static str {
    match member.liveness {
        Some(Liveness { up: true, .. }) => "up",
        Some(Liveness { up: false, .. }) => "down",
        None => "never up",
    }
}

/// Formats a duration coarsely, so that the line of a healthy member does not change.
fn format_ago(ago: Duration) -> String {
    match ago.as_millis() {
        0..100 => "< 0.1 s".to_string(),
        ms @ 100..1000 => format!("0.{} s", ms / 100),
        ms => format!("{} s", ms / 1000),
    }
}
