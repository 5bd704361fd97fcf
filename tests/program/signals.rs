//! `kontiki lock` with signals and job control, on a pseudo-terminal and without one.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, ExitStatus, Stdio};
use std::time::Instant;

use kontiki::shared::SharedClient;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use crate::assert_contains;
use crate::common::{ms, until, until_some};
use crate::shared::{Running, Site};

/// Writes its process id to the file `$1`. Runs until the test creates `end` or the tests end.
const WORK: &str = "echo $$ > $1; while [ -e work -a -e $TESTS -a ! -e end ]; do sleep 0.02; done";
/// A command with descendants that ignore SIGTERM. One has lost its parent and left the session.
const FAMILY: &str = "(trap '' TERM; setsid sh work orphan & sh work child & wait) &
    (trap '' TERM; setsid sh work daemon &); . ./work";
const FAMILY_NAMES: [&str; 4] = ["command", "child", "orphan", "daemon"];
/// Adds a line to the file `$1.log` for each SIGTERM and SIGUSR2. Unlike a command in the foreground,
/// `wait` does not delay a trap, so two signals do not merge.
const COUNT: &str = "for name in TERM USR2; do trap \"echo $name >> $1.log\" $name; done
    echo $$ > $1; while [ -e work -a -e $TESTS -a ! -e end ]; do sleep 0.02 & wait $!; done";
/// In seconds. It is for tests that wait for its end, and still lasts on a busy machine.
const LEASE: u64 = 6;
const CTRL_C: &str = "\x03";
const CTRL_Z: &str = "\x1a";

/// Returns a site with the scripts `work`, `count` and `script`.
fn site_with(script: &str) -> Site {
    let site = Site::new();
    for (name, text) in [("work", WORK), ("count", COUNT), ("script", script)] {
        fs::write(site.folder.path().join(name), text).expect("a new file");
    }
    site
}

/// Returns a command that ignores no signal, even if the tests run in the background.
fn with_default_signals(site: &Site) -> Command {
    let mut command = Command::new("env");
    command.arg("--default-signal").current_dir(site.folder.path()).stdin(Stdio::null());
    command.env("KONTIKI", env!("CARGO_BIN_EXE_kontiki"));
    command.env("TESTS", format!("/proc/{}", std::process::id()));
    crate::remove_variables(&mut command);
    command
}

/// Runs `script` under the lock, in a session without a terminal.
fn spawn(site: &Site, lease: u64) -> Running {
    spawn_with(site, &format!("--lease {lease}"))
}

fn spawn_with(site: &Site, flags: &str) -> Running {
    let mut command = with_default_signals(site);
    let line = format!("exec \"$KONTIKI\" lock job {flags} -- sh script command");
    Running(command.args(["setsid", "sh", "-c", &line]).spawn().expect("the program starts"))
}

/// An interactive shell on a pseudo-terminal, which is closed on drop.
struct Terminal(Running);

impl Terminal {
    fn open(site: &Site) -> Terminal {
        let screen = File::create(site.folder.path().join("screen")).expect("a new file");
        let mut command = with_default_signals(site);
        command.args(["script", "-qfc", "exec bash --norc --noediting +o history -i", "/dev/null"]);
        command.env("SHELL", "/bin/sh").stdin(Stdio::piped()).stdout(screen);
        Terminal(Running(command.spawn().expect("the program `script` starts")))
    }

    /// Runs `script` under the lock, in the foreground. The process id is in the file `kontiki`.
    fn run(site: &Site, before: &str, lease: u64, after: &str) -> Terminal {
        let mut terminal = Terminal::open(site);
        terminal.press(&format!(
            "{before} sh -c 'echo $$ > kontiki; \
             exec \"$KONTIKI\" lock job --lease {lease} -- sh script command' {after}\n"
        ));
        terminal
    }

    fn press(&mut self, keys: &str) {
        let keyboard = self.0.0.stdin.as_mut().expect("a pipe");
        keyboard.write_all(keys.as_bytes()).expect("an open terminal");
    }

    /// Enters a line, and returns its exit code.
    #[track_caller]
    fn exit_code_of(&mut self, site: &Site, line: &str) -> String {
        let _ = fs::remove_file(site.folder.path().join("code"));
        self.press(&format!("{line}\necho $? > code\n"));
        site.wait_lines("code", 1).trim().to_string()
    }
}

/// Runs `script` under the lock, and calls `check` with the process id of `kontiki`. It does so
/// without a terminal, and then with one.
fn with_and_without_terminal(script: &str, lease: u64, check: impl Fn(&Site, Pid)) {
    let check = |site: &Site, kontiki| {
        check(site, kontiki);
        site.end_command();
        until("the end of kontiki", || has_ended(kontiki));
    };
    let site = site_with(script);
    let program = spawn(&site, lease);
    check(&site, Pid::from_child(&program.0));
    println!("on a terminal:");
    let site = site_with(script);
    let _terminal = Terminal::run(&site, "", lease, "");
    check(&site, pid_in(&site, "kontiki"));
}

#[track_caller]
fn pid_in(site: &Site, file: &str) -> Pid {
    site.wait_lines(file, 1).trim().parse().ok().and_then(Pid::from_raw).expect("a process id")
}

/// Returns a field of `/proc/PID/stat`. The first one after the name has the number 0.
fn stat(process: Pid, field: usize) -> Option<String> {
    let text = fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
    text.rsplit_once(") ")?.1.split(' ').nth(field).map(str::to_string)
}

fn has_ended(process: Pid) -> bool {
    stat(process, 0).is_none_or(|state| state == "Z")
}

fn is_stopped(process: Pid) -> bool {
    stat(process, 0).is_some_and(|state| state == "T")
}

/// Returns the parent of the command, which holds the lock.
fn holder(site: &Site) -> Pid {
    let parent = stat(pid_in(site, "command"), 1).and_then(|it| it.parse().ok());
    parent.and_then(Pid::from_raw).expect("a running command")
}

#[track_caller]
fn send(process: Pid, signal: Signal) {
    kill_process(process, signal).expect("a running process");
}

#[track_caller]
fn status(program: &mut Running) -> ExitStatus {
    until_some("the end of the program", || program.0.try_wait().expect("a child"))
}

fn is_free(site: &Site) -> bool {
    let lock = SharedClient::new(&site.node).lock("job");
    let guard = lock.try_acquire().wait().expect("a working cluster");
    guard.map(|guard| guard.release().wait()).is_some()
}

/// Requires that another owner does not get the lock within this number of seconds.
#[track_caller]
fn assert_taken(site: &Site, seconds: u64) {
    let since = Instant::now();
    until("the end of the attempts", || {
        assert!(!is_free(site), "another owner has received the lock");
        since.elapsed().as_secs() >= seconds
    });
}

#[track_caller]
fn assert_free(site: &Site) {
    until("the release", || is_free(site));
}

/// Takes the lock, and requires that these processes have ended by then.
#[track_caller]
fn assert_ended_before_next_owner(site: &Site, processes: &[Pid]) {
    let lock = SharedClient::new(&site.node).lock("job");
    let _guard = until_some("the lock", || lock.try_acquire().wait().expect("a working cluster"));
    let running = Vec::from_iter(processes.iter().filter(|it| !has_ended(**it)));
    assert!(running.is_empty(), "{running:?} of {processes:?} run beside the next owner");
}

fn family(site: &Site) -> [Pid; 4] {
    FAMILY_NAMES.map(|name| pid_in(site, name))
}

#[test]
fn the_death_of_kontiki_ends_all_processes_before_the_next_owner_starts() {
    let deaths: [fn(&Site, Pid); 4] = [
        |_, kontiki| send(kontiki, Signal::KILL),
        |_, kontiki| send(kontiki, Signal::VTALARM),
        |_, kontiki| kill_process_group(kontiki, Signal::KILL).expect("a group"),
        |site, _| send(holder(site), Signal::KILL),
    ];
    for death in deaths {
        with_and_without_terminal(FAMILY, LEASE, |site, kontiki| {
            let family = family(site);
            death(site, kontiki);
            assert_ended_before_next_owner(site, &family);
        });
    }
}

#[test]
fn the_command_dies_with_both_processes_of_kontiki() {
    with_and_without_terminal(WORK, LEASE, |site, kontiki| {
        let (command, holder) = (pid_in(site, "command"), holder(site));
        send(kontiki, Signal::STOP);
        send(holder, Signal::KILL);
        send(kontiki, Signal::KILL);
        assert_ended_before_next_owner(site, &[command]);
    });
}

#[test]
fn a_lost_lock_ends_all_processes_even_if_kontiki_is_stopped() {
    with_and_without_terminal(FAMILY, LEASE, |site, kontiki| {
        let family = family(site);
        send(kontiki, Signal::STOP);
        site.node.stop();
        until("the end of all processes", || family.into_iter().all(has_ended));
        send(kontiki, Signal::CONT);
    });
}

#[test]
fn the_command_keeps_the_lock_while_a_process_of_kontiki_is_stopped() {
    with_and_without_terminal(WORK, LEASE, |site, kontiki| {
        let holder = holder(site);
        for signal in [Signal::PIPE, Signal::TSTP, Signal::TTOU, Signal::STOP] {
            send(kontiki, signal);
        }
        kill_process_group(kontiki, Signal::STOP).expect("a group");
        assert_taken(site, LEASE + 1);
        kill_process_group(kontiki, Signal::CONT).expect("a group");
        // A holder that stayed stopped would never report the end.
        for signal in [Signal::TSTP, Signal::TTOU, Signal::STOP] {
            send(holder, signal);
        }
        site.end_command();
        assert_free(site);
    });
}

#[test]
fn ctrl_z_stops_the_command_which_keeps_the_lock() {
    let site = site_with("sh work child; exit 7");
    let mut terminal = Terminal::run(&site, "", LEASE, "< /dev/null");
    let job = ["kontiki", "child"].map(|name| pid_in(&site, name));
    terminal.press(CTRL_Z);
    until("the stop of the job", || job.into_iter().all(is_suspended));
    assert_taken(&site, LEASE + 1);
    site.end_command();
    assert_eq!(terminal.exit_code_of(&site, "fg"), "7");
    assert_free(&site);
}

/// Also accepts a shell that waits in `vfork` for its stopped child.
fn is_suspended(process: Pid) -> bool {
    stat(process, 0).is_some_and(|state| state == "T" || state == "D")
}

#[test]
fn a_stopped_command_that_loses_the_lock_does_not_continue_after_fg() {
    let site = site_with(FAMILY);
    let mut terminal = Terminal::run(&site, "stty tostop;", LEASE, "");
    let (family, kontiki) = (family(&site), pid_in(&site, "kontiki"));
    terminal.press(CTRL_Z);
    until("the stop of the job", || is_stopped(kontiki));
    site.node.stop();
    until("the end of all processes", || family.into_iter().all(has_ended));
    assert_eq!(terminal.exit_code_of(&site, "fg"), "123");
}

/// For the two processes, this is the same as a suspend of the machine.
#[test]
fn a_command_gets_no_time_to_clean_up_after_the_end_of_the_lease() {
    let site = site_with("trap 'echo > terminated' TERM; . ./work");
    let mut program = spawn(&site, LEASE);
    let (kontiki, holder) = (Pid::from_child(&program.0), holder(&site));
    send(kontiki, Signal::STOP);
    until("the stop of kontiki", || is_stopped(kontiki));
    send(holder, Signal::STOP);
    assert_free(&site);
    send(kontiki, Signal::CONT);
    assert_eq!(program.exit_code(), Some(123));
    assert!(!site.folder.path().join("terminated").exists());
}

#[test]
fn the_lock_is_kept_until_the_children_have_cleaned_up() {
    for prefix in ["", "setsid"] {
        let child = "trap \"sh work cleaning; exit\" TERM; . ./work";
        let script = format!("{prefix} sh -c '{child}' sh child; exit");
        with_and_without_terminal(&script, 600, |site, kontiki| {
            pid_in(site, "child");
            send(kontiki, Signal::TERM);
            let cleaning = pid_in(site, "cleaning");
            assert_taken(site, 1);
            site.end_command();
            assert_ended_before_next_owner(site, &[cleaning]);
        });
    }
}

#[test]
fn the_lock_is_kept_until_the_background_processes_have_ended() {
    for prefix in ["", "setsid"] {
        let site = site_with(&format!("{prefix} sh work child & exit 7"));
        let mut program = spawn(&site, 600);
        let child = pid_in(&site, "child");
        assert_taken(&site, 2);
        site.end_command();
        assert_ended_before_next_owner(&site, &[child]);
        assert_eq!(program.exit_code(), Some(7));
    }
}

#[test]
fn a_lost_lock_ends_the_background_processes_of_a_finished_command() {
    let site = site_with("setsid sh work daemon &");
    let mut program = spawn(&site, LEASE);
    let daemon = pid_in(&site, "daemon");
    site.node.stop();
    assert_eq!(program.exit_code(), Some(123));
    assert!(has_ended(daemon));
}

#[test]
fn a_command_that_ends_by_itself_can_leave_a_server_behind() {
    let site = site_with("setsid sh work daemon & sh work child & exit 7");
    let mut program = spawn_with(&site, "--lease 600 --leave-background");
    let servers = ["daemon", "child"].map(|name| pid_in(&site, name));
    assert_eq!(program.exit_code(), Some(7));
    assert_free(&site);
    assert!(!servers.into_iter().any(has_ended));
}

#[test]
fn a_script_that_exits_in_its_trap_keeps_the_lock_for_its_child() {
    let script = "trap 'exit 0' TERM; (trap '' TERM; sh work child) & wait";
    with_and_without_terminal(script, 600, |site, kontiki| {
        let child = pid_in(site, "child");
        kill_process_group(kontiki, Signal::TERM).expect("a running program");
        assert_taken(site, 2);
        send(child, Signal::KILL);
        assert_ended_before_next_owner(site, &[child]);
    });
}

#[test]
fn each_signal_reaches_the_command_once() {
    let script = "for name in HUP INT QUIT TERM USR1 USR2 ALRM; do
        trap \"echo $name >> log\" $name; done; ulimit -c 0; . ./work";
    let signals = [
        (Signal::HUP, "HUP"),
        (Signal::INT, "INT"),
        (Signal::QUIT, "QUIT"),
        (Signal::TERM, "TERM"),
        (Signal::USR1, "USR1"),
        (Signal::ALARM, "ALRM"),
    ];
    with_and_without_terminal(script, 600, |site, kontiki| {
        pid_in(site, "command");
        let mut expected = Vec::new();
        for (signal, name) in signals {
            for kill in [kill_process, kill_process_group] {
                kill(kontiki, signal).expect("a running program");
                expected.push(name);
                site.wait_lines("log", expected.len());
                // A duplicate would arrive before this signal.
                send(kontiki, Signal::USR2);
                expected.push("USR2");
                let log = site.wait_lines("log", expected.len());
                assert_eq!(Vec::from_iter(log.lines()), expected);
            }
        }
        assert_taken(site, 0);
    });
}

#[test]
fn a_command_in_a_pipeline_can_read_the_terminal() {
    let script = "read piped; read typed < /dev/tty; echo $piped $typed > read
        echo $$ > command; read more < /dev/tty";
    let ends: [fn(&mut Terminal, Pid); 2] =
        [|terminal, _| terminal.press(CTRL_C), |_, kontiki| send(kontiki, Signal::TERM)];
    for end in ends {
        let site = site_with(script);
        let mut terminal = Terminal::run(&site, "echo x |", 600, "");
        let kontiki = pid_in(&site, "kontiki");
        terminal.press("secret\n");
        assert_eq!(site.wait_lines("read", 1), "x secret\n");
        let command = pid_in(&site, "command");
        end(&mut terminal, kontiki);
        assert_ended_before_next_owner(&site, &[command]);
    }
}

#[test]
fn sigterm_ends_a_stopped_command() {
    with_and_without_terminal("echo $$ > command; kill -STOP $$", 600, |site, kontiki| {
        let command = pid_in(site, "command");
        until("the stop of the command", || is_stopped(command));
        send(kontiki, Signal::TERM);
        assert_ended_before_next_owner(site, &[command]);
    });
}

#[test]
fn ctrl_c_ends_a_loop_of_the_shell() {
    let each = "for n in 1 2; do \"$KONTIKI\" lock job --lease 600 -- sh work run$n; done";
    for line in [format!("{each}\n"), format!("bash -c '{each}'\n")] {
        let site = site_with("");
        let mut terminal = Terminal::open(&site);
        terminal.press(&line);
        pid_in(&site, "run1");
        terminal.press(CTRL_C);
        assert_eq!(terminal.exit_code_of(&site, ""), "130");
        assert!(!site.folder.path().join("run2").exists());
        assert_free(&site);
    }
}

#[test]
fn a_second_ctrl_c_ends_the_background_processes_of_a_script() {
    let site = site_with("sh work child & wait");
    let mut terminal = Terminal::run(&site, "", 600, "");
    let child = pid_in(&site, "child");
    terminal.press(CTRL_C);
    until("the notice", || site.wait_lines("screen", 1).contains("the command has ended"));
    assert_taken(&site, 0);
    terminal.press(CTRL_C);
    assert_ended_before_next_owner(&site, &[child]);
}

#[test]
fn closing_the_terminal_ends_a_running_or_stopped_command() {
    for is_running in [true, false] {
        let site = site_with("sh work child; exit");
        let mut terminal = Terminal::run(&site, "", 600, "");
        let (child, kontiki) = (pid_in(&site, "child"), pid_in(&site, "kontiki"));
        if !is_running {
            terminal.press(CTRL_Z);
            until("the stop of the job", || is_stopped(kontiki));
        }
        drop(terminal);
        assert_ended_before_next_owner(&site, &[child]);
    }
}

#[test]
fn a_waiter_dies_from_a_signal_and_leaves_the_queue() {
    let site = site_with(WORK);
    let lock = SharedClient::new(&site.node).lease(ms(600_000)).lock("job");
    let last_command = || site.node.check_committed_entry().entry.map(|entry| entry.index);
    for signal in [Signal::INT, Signal::TERM, Signal::HUP, Signal::USR1, Signal::KILL] {
        let guard = lock.acquire().wait().expect("a free lock");
        let before = last_command();
        let mut waiter = spawn(&site, 600);
        until("the claim", || last_command() > before);
        let claim = last_command();
        send(Pid::from_child(&waiter.0), signal);
        assert_eq!(status(&mut waiter).signal(), Some(signal.as_raw()));
        if signal == Signal::KILL {
            until("the release", || last_command() > claim);
        }
        guard.release().wait().expect("a held lock");
        assert!(is_free(&site), "the waiter is still queued after {signal:?}");
    }
    assert!(!site.folder.path().join("command").exists());
}

#[test]
fn the_command_inherits_ignored_signals_and_open_files_and_can_take_another_lock() {
    let site = site_with("kill -HUP $$; \"$KONTIKI\" lock inner -- env >&5; exit 7");
    let line = "exec env --ignore-signal=HUP,CHLD \"$KONTIKI\" lock job -- sh script 5> variables";
    let program = with_default_signals(&site).args(["sh", "-c", line]).spawn();
    assert_eq!(Running(program.expect("the program starts")).exit_code(), Some(7));
    let variables = site.wait_lines("variables", 1);
    assert_contains(&variables, "KONTIKI_LOCK_TOKEN=");
    assert_eq!(variables.matches("KONTIKI_LOCK_").count(), 1);
}

#[test]
fn a_signal_to_the_group_reaches_a_descendant_in_another_group() {
    with_and_without_terminal("timeout 600 sh work child; exit", 600, |site, kontiki| {
        let child = pid_in(site, "child");
        kill_process_group(kontiki, Signal::TERM).expect("a running program");
        assert_ended_before_next_owner(site, &[child]);
    });
}

#[test]
fn a_script_that_traps_its_own_signal_keeps_the_lock_for_its_child() {
    let site = site_with("trap 'exit 143' TERM; sh work child & . ./work");
    let _program = spawn(&site, 600);
    let child = pid_in(&site, "child");
    send(pid_in(&site, "command"), Signal::TERM);
    assert_taken(&site, 2);
    send(child, Signal::KILL);
    assert_ended_before_next_owner(&site, &[child]);
}

/// Returns the process and its descendants, parents first.
fn tree_of(root: Pid) -> Vec<Pid> {
    let entries = fs::read_dir("/proc").expect("a list of processes").flatten();
    let ids = entries.filter_map(|it| Pid::from_raw(it.file_name().to_str()?.parse().ok()?));
    let children = ids.filter(|id| stat(*id, 1) == Some(root.to_string()));
    [root].into_iter().chain(children.flat_map(tree_of)).collect()
}

/// Requires that `count command` has received SIGTERM once in each of the rounds so far.
#[track_caller]
fn assert_terminated_once(site: &Site, kontiki: Pid, rounds: usize) {
    site.wait_lines("command.log", 2 * rounds - 1);
    // A duplicate would arrive before this signal.
    send(kontiki, Signal::USR2);
    assert_eq!(site.wait_lines("command.log", 2 * rounds), "TERM\nUSR2\n".repeat(rounds));
}

#[test]
fn a_signal_to_each_process_reaches_the_command_once() {
    with_and_without_terminal(COUNT, 600, |site, kontiki| {
        pid_in(site, "command");
        // As systemd does. A `sleep` may have ended by now.
        for process in tree_of(kontiki) {
            let _ = kill_process(process, Signal::TERM);
        }
        assert_terminated_once(site, kontiki, 1);
        send(kontiki, Signal::TERM);
        assert_terminated_once(site, kontiki, 2);
    });
}

#[test]
fn a_signal_to_the_holder_or_to_both_processes_reaches_the_command_once() {
    with_and_without_terminal(COUNT, 600, |site, kontiki| {
        let holder = holder(site);
        send(holder, Signal::TERM);
        assert_terminated_once(site, kontiki, 1);
        // As `pkill -f 'lock job'` does.
        send(kontiki, Signal::TERM);
        send(holder, Signal::TERM);
        assert_terminated_once(site, kontiki, 2);
    });
}

#[test]
fn a_signal_reaches_the_command_of_nested_locks_once() {
    let script =
        |prefix| format!("exec \"$KONTIKI\" lock inner --lease 600 -- {prefix} sh count $1");
    let check = |site: &Site, kontiki| {
        pid_in(site, "command");
        send(kontiki, Signal::TERM);
        assert_terminated_once(site, kontiki, 1);
        kill_process_group(kontiki, Signal::TERM).expect("a running program");
        assert_terminated_once(site, kontiki, 2);
    };
    with_and_without_terminal(&script(""), 600, check);
    // On a terminal, both programs receive a signal to the group, and this command does not.
    let site = site_with(&script("setsid"));
    let _terminal = Terminal::run(&site, "", 600, "");
    let kontiki = pid_in(&site, "kontiki");
    check(&site, kontiki);
    site.end_command();
    until("the end of kontiki", || has_ended(kontiki));
}

#[test]
fn at_most_ends_all_processes_before_the_next_owner_starts() {
    let site = site_with(&FAMILY.replace("./work", "./count"));
    let mut program = spawn_with(&site, "--lease 600 --at-most 2");
    assert_ended_before_next_owner(&site, &family(&site));
    assert_eq!(program.exit_code(), Some(122));
    assert_eq!(site.wait_lines("command.log", 1), "TERM\n");
}

#[test]
fn at_most_ends_a_background_process_and_at_least_keeps_the_lock() {
    let site = site_with("setsid sh work daemon &");
    let mut program = spawn_with(&site, "--lease 600 --at-most 2 --at-least 6");
    let daemon = pid_in(&site, "daemon");
    until("the end of the daemon", || has_ended(daemon));
    assert_taken(&site, 1);
    assert_eq!(program.exit_code(), Some(122));
    assert_free(&site);
}

#[test]
fn at_most_counts_only_the_time_of_the_command() {
    let site = site_with("exit 7");
    let lock = SharedClient::new(&site.node).lease(ms(600_000)).lock("job");
    let guard = lock.acquire().wait().expect("a free lock");
    let mut program = spawn_with(&site, "--lease 600 --at-most 2 --at-least 3");
    assert_taken(&site, 3);
    guard.release().wait().expect("a held lock");
    assert_eq!(program.exit_code(), Some(7));
    site.run("lock job --at-most 0 -- true", 125);
}

#[test]
fn the_command_can_ignore_sigpipe_as_the_help_describes() {
    let site = site_with("kill -PIPE $$; exit 7");
    site.run("lock job -- sh script", 141);
    site.run("lock job -- env --ignore-signal=PIPE sh script", 7);
}

/// Runs `script` under the lock, in namespaces whose `/proc` hides the processes of `./hidden`. This
/// is a shell that nobody can read. The exit code is 99 if the process `daemon` outlives `kontiki`.
fn spawn_with_hidepid(site: &Site) -> Running {
    let line = format!(
        "mount -t proc -o hidepid=2,gid=65534 proc /proc && install -m 111 /bin/sh hidden || exit
        TESTS=/ setpriv --bounding-set=-all \"$KONTIKI\" lock job --lease {LEASE} -- sh script
        code=$?; kill -0 $(cat daemon) 2> /dev/null && exit 99; exit $code"
    );
    let mut command = with_default_signals(site);
    command.args(["unshare", "--mount", "--pid", "--kill-child", "sh", "-c", &line]);
    Running(command.spawn().expect("the program starts"))
}

#[test]
#[ignore = "host test: root"]
fn the_lock_is_kept_for_a_process_that_proc_hides() {
    let site = site_with("setsid ./hidden work daemon & until [ -s daemon ]; do :; done; exit 7");
    let mut program = spawn_with_hidepid(&site);
    site.wait_lines("daemon", 1);
    assert_taken(&site, 2);
    site.end_command();
    assert_eq!(program.exit_code(), Some(7));
}

#[test]
#[ignore = "host test: root"]
fn a_lost_lock_ends_a_process_that_proc_hides() {
    let start = "setsid ./hidden work daemon & until [ -s daemon ]; do :; done";
    for end in ["sh work command", "echo > command; kill -KILL $PPID"] {
        let site = site_with(&format!("{start}; {end}"));
        let mut program = spawn_with_hidepid(&site);
        site.wait_lines("command", 1);
        site.node.stop();
        assert_eq!(program.exit_code(), Some(123));
    }
}
