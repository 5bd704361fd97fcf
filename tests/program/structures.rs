//! The commands for lists, prefixes, the owners of locks, and queues. Also `lock --try` and
//! `--at-least`.

use std::fs;
use std::time::{Duration, Instant};

use kontiki::shared::{Error, SharedClient};
use serde_json::{Value, json};

use crate::assert_contains;
use crate::common::{ms, until};
use crate::shared::{HOLD, Site};

#[track_caller]
pub fn lines(site: &Site, arguments: &str, code: i32) -> Vec<Value> {
    let output = site.command(arguments).output().expect("the program runs");
    assert_eq!(output.status.code(), Some(code), "{output:?}");
    let values = serde_json::Deserializer::from_slice(&output.stdout).into_iter();
    values.map(|value| value.expect("JSON")).collect()
}

/// Runs the program on a terminal, and enters this answer.
fn answer(site: &Site, arguments: &str, answer: &str, code: i32) -> String {
    let line = format!("echo {answer} | script -qec '\"$KONTIKI\" {arguments}' /dev/null");
    let mut shell = std::process::Command::new("sh");
    crate::remove_variables(shell.args(["-c", &line]).current_dir(site.folder.path()));
    crate::finish(shell.env("KONTIKI", env!("CARGO_BIN_EXE_kontiki")).env("SHELL", "/bin/sh"), code)
}

#[test]
fn the_list_shows_each_kind_without_control_characters() {
    let site = Site::new();
    assert_eq!(site.run("list --json", 0), "");
    let shared = SharedClient::new(&site.node).label("me\x1b[2J");
    site.run("put m k 1", 0);
    site.run("push q 1", 0);
    assert_eq!(lines(&site, "push q -2 --after 600 --json", 0)[0]["pushed"], true);
    shared.counter("c").add(-5).wait().expect("a commit");
    let _guard = shared.lock("l").acquire().wait().expect("a free lock");
    let expected = "\
        KIND     NAME  STATE\n\
        map      m     1 key\n\
        counter  c     -5\n\
        queue    q     2 waiting jobs, delayed: 1\n\
        lock     l     owned by me\\u001b[2J\n";
    assert_eq!(site.run("list", 0), expected);
    let listed = lines(&site, "list --json", 0);
    let queue = json!({
        "kind": "queue", "name": "q", "size": 2, "delayed": 1, "set_aside": 0, "lock_delay": null,
        "owner_count": 0, "waiter_count": 0, "owners": [], "waiters": [], "bytes": 261,
    });
    assert_eq!((listed.len(), &listed[2]), (4, &queue));
}

#[test]
fn a_prefix_is_read_and_watched() {
    let site = Site::new();
    for key in ["web/a", "db/a"] {
        site.run(&format!("put m {key} 1"), 0);
    }
    let read = lines(&site, "get m --prefix web/ --json", 0);
    assert_eq!((read.len(), &read[0]["key"]), (1, &json!("web/a")));
    site.run("get m web/a --prefix web/", 2);
    let _watch = site.spawn_watch("m --prefix web/ --json", "changes");
    site.wait_lines("changes", 2);
    site.run("put m db/b 1", 0);
    site.run("delete m web/a", 0);
    let changes = site.wait_lines("changes", 3);
    assert!(changes.contains("removed") && !changes.contains("db/"), "{changes}");
}

#[test]
fn a_lock_is_shown_and_broken_after_a_question() {
    let site = Site::new();
    assert_eq!(lines(&site, "owner l --json", 4)[0]["owner"], Value::Null);
    assert_contains(&site.run("break l --yes", 4), "has no owner");
    let mut holder = site.spawn_lock("l", HOLD);
    site.wait_lines("started", 1);
    let shared = SharedClient::new(&site.node).label("next");
    let waiting = shared.lock("l").publishing(&7).acquire();
    let waiting = std::thread::spawn(|| waiting.wait());
    until("the waiter", || site.run("owner l", 0).ends_with("waiter    next\n"));
    let token = lines(&site, "owner l --json", 0)[0]["owner"]["token"].as_u64().expect("a token");

    assert_contains(&site.run("break l", 1), "pass --yes");
    assert_contains(&answer(&site, "break l", "n", 1), &format!("(token {token})"));
    site.run(&format!("break l --yes --token {}", token + 1), 4);
    assert_eq!(lines(&site, "owner l --json", 0)[0]["owner"]["token"], token);
    answer(&site, "break l", "y", 0);
    assert_eq!(holder.exit_code(), Some(123));
    let _guard = waiting.join().expect("no panic").expect("the lock");
    let owner = &lines(&site, "owner l --json", 0)[0]["owner"];
    assert_eq!([&owner["member"], &owner["value"]], [&json!("a"), &json!(7)]);
}

#[test]
fn a_second_break_without_delay_ends_the_wait_and_spares_the_next_owner() {
    let site = Site::new();
    let hanging = SharedClient::new(&site.node).lease(Duration::from_secs(3_600));
    let guard = hanging.lock("l").acquire().wait().expect("a free lock");
    let broken = lines(&site, "break l --yes --json", 0);
    assert_eq!(broken, [json!({"lock": "l", "token": guard.token()})]);
    assert_contains(&site.run("owner l", 4), "for the former owner");
    let mut next = site.spawn_lock("l", "true");
    until("the next owner", || site.run("list", 0).contains("owned by"));
    assert_contains(&site.run("break l --yes --no-delay", 0), "former owner");
    assert_eq!(next.exit_code(), Some(0));
}

#[test]
fn jobs_that_were_set_aside_are_listed_retried_and_discarded() {
    let site = Site::new();
    let queue = SharedClient::new(&site.node).queue::<u8>("q").attempts(1);
    for job in ["1.5", "\"text\"", "[]", &format!("\"{}\"", "ä".repeat(200))] {
        site.run(&format!("push q {job}"), 0);
        assert!(matches!(queue.take().wait(), Err(Error::Value(_))));
    }
    until("four jobs", || lines(&site, "set-aside q --json", 0).len() == 4);
    assert!(site.run("set-aside q", 0).lines().all(|line| line.chars().count() <= 80));
    let jobs = lines(&site, "set-aside q --json", 0);
    let id = |number: usize| jobs[number]["id"].clone();
    let error = jobs[0]["error"].as_str().expect("a reason");
    assert_contains(error, "expected u8");
    assert_eq!(jobs[0], json!({"id": id(0), "attempts": 1, "value": 1.5, "error": error}));

    site.run("retry q", 2);
    let retried = lines(&site, &format!("retry q 0 {} --json", id(0)), 4);
    assert_eq!(retried, [json!({"id": id(0), "retried": true})]);
    assert_eq!(queue.waiting().wait(), Ok(1));
    assert_contains(&site.run("discard q --all", 1), "3 jobs");
    answer(&site, &format!("discard q {}", id(1)), "n", 1);
    answer(&site, &format!("discard q {}", id(1)), "y", 0);
    assert_eq!(lines(&site, "discard q --all --yes --json", 0).len(), 2);
    assert_eq!(site.run("discard q --all", 0), "");
    assert_eq!(queue.waiting().wait(), Ok(1));
}

#[test]
fn try_gives_up_without_a_message_and_leaves_no_waiter() {
    let site = Site::new();
    site.run("lock l --try -- true", 0);
    let _guard = SharedClient::new(&site.node).lock("l").acquire().wait().expect("a free lock");
    assert_eq!(site.run("lock l --try -- touch ran", 124), "");
    assert_contains(&answer(&site, "lock l --try -- touch ran", "", 124), "is taken");
    assert!(!site.folder.path().join("ran").exists());
    assert_eq!(lines(&site, "owner l --json", 0)[0]["waiter_count"], 0);
}

#[test]
fn at_least_keeps_the_lock_also_after_a_signal() {
    let site = Site::new();
    let started_at = Instant::now();
    site.run("lock l --at-least 1 -- false", 1);
    assert!(started_at.elapsed() >= ms(1_000));

    // The signal comes during the command, and then after it.
    for (script, code) in [(format!("trap 'exit 7' TERM; {HOLD}"), 7), ("echo > started".into(), 0)]
    {
        let mut holder = site.spawn_lock("l --at-least 3600", &script);
        site.wait_lines("started", 1);
        site.run("lock l --timeout 0.5 -- true", 124);
        holder.terminate();
        assert_eq!(holder.exit_code(), Some(code));
        site.run("lock l --try -- true", 124);
        assert_contains(&site.run("owner l", 0), "held for");
        site.run("break l --yes", 0);
        fs::remove_file(site.folder.path().join("started")).expect("a file");
    }

    // The command has had the lock to its end, so a later loss does not change the exit code.
    let mut holder = site.spawn_lock("l --at-least 3600", "echo > started");
    site.wait_lines("started", 1);
    site.run("lock l --timeout 0.5 -- true", 124);
    site.run("break l --yes", 0);
    assert_eq!(holder.exit_code(), Some(0));
}

#[test]
fn a_job_that_is_due_in_57_years_is_found_and_cancelled() {
    let site = Site::new();
    let id = site.run("push q 1 --after 1800000000", 0).trim().to_string();
    (2..5).for_each(|job| _ = site.run(&format!("push q {job}"), 0));
    let _job = SharedClient::new(&site.node).label("me").queue::<u8>("q").take().wait().unwrap();
    let table = site.run("jobs q --limit 1", 0);
    [&id, "due in 57years", "running at me", "--state waiting --after"]
        .into_iter()
        .for_each(|it| assert_contains(&table, it));
    let first = &lines(&site, "jobs q --state waiting --json", 0)[0];
    let rest = lines(&site, &format!("jobs q --state waiting --after {} --json", first["id"]), 0);
    assert_eq!((rest.len(), &rest[0]["value"]), (1, &json!(4)));
    [0, 4].into_iter().for_each(|code| _ = site.run(&format!("cancel q {id}"), code));
    assert_contains(&site.run("clear q", 1), "--yes");
    assert_eq!(site.run("clear q --yes", 0), "3\n");
}

#[test]
fn texts_times_prefixes_and_the_ends_of_changes() {
    let site = Site::new();
    let version = site.run("put m a/1 --text x\"y --ttl 100", 0).trim().to_string();
    assert_eq!(site.run("get m a/1 --raw", 0), "x\"y");
    site.run("renew m a/1 --ttl 5000", 0);
    site.run("renew m missing --ttl 1", 4);
    for get in ["get m", "get m a/1"] {
        let item = &lines(&site, get, 0)[0];
        assert!(
            item["ttl"].as_f64() > Some(4000.0) && item["version"].as_u64() == version.parse().ok(),
            "{item}"
        );
    }
    ["a/2", "b"].into_iter().for_each(|key| _ = site.run(&format!("put m {key} 1"), 0));
    site.run("delete m a/1 --if-version 1", 4);
    site.run("delete m --prefix=", 1);
    let _watch = site.spawn_watch("m --mark-ends", "changes");
    site.wait_lines("changes", 5);
    assert_eq!(site.run("delete m --prefix a/", 0), "2\n");
    let changes = site.wait_lines("changes", 8);
    let ends = changes.lines().enumerate().filter(|(_, line)| line.contains(r#""end":true"#));
    assert!(ends.map(|(at, _)| at).eq([4, 7]), "{changes}");
}

#[test]
fn long_input_is_refused_for_its_length() {
    let site = Site::new();
    for (bytes, reason) in [(300_000, "has 300003 bytes"), (70 << 20, "more than 4194304 bytes")] {
        let path = site.folder.path().join("value");
        fs::write(&path, format!("[{}0]", "0,".repeat(bytes / 2))).unwrap();
        let error =
            crate::finish(site.command("put m k -").stdin(fs::File::open(path).unwrap()), 1);
        assert_contains(&error, &format!("{reason}, and the limit is 262144"));
    }
}

#[test]
fn a_job_with_a_negative_delay_is_due_at_once() {
    let site = Site::new();
    ["-0.2", "-600s"].into_iter().for_each(|it| _ = site.run(&format!("push q 1 --after {it}"), 0));
    assert_eq!(lines(&site, "jobs q --state waiting --json", 0).len(), 2);
    site.run("push q 1 --after -nan", 2);
}

#[test]
fn renew_can_require_a_version() {
    let site = Site::new();
    let [former, current] = [(); 2].map(|()| site.run("put m k 1 --ttl 100", 0));
    let renew = |version: &str, code| {
        site.run(&format!("renew m k --ttl 5000 --if-version {}", version.trim()), code);
        lines(&site, "get m k", 0)[0]["ttl"].as_f64().expect("a time")
    };
    assert!(renew(&former, 4) < 200.0);
    assert!(renew(&current, 0) > 4000.0);
}
