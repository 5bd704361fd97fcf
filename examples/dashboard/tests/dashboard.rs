//! Tests `examples/dashboard`: in a headless browser, what the page shows and what its controls do,
//! and the web server without a browser. The tests with a browser are skipped if Chromium is not
//! installed.

#[path = "../../../tests/common/browser.rs"]
mod browser;
#[path = "../../../tests/common/program.rs"]
#[allow(dead_code)]
mod program;
#[path = "../../../tests/common/skipped.rs"]
mod skipped;
#[path = "../../../tests/common/temp_dir.rs"]
#[allow(dead_code)] // each test file uses only a part of these modules
mod temp_dir;

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use socket2::{Domain, Socket, Type};

use crate::browser::{Browser, TIMEOUT};
use crate::program::example;

/// The process of the dashboard. It is killed on drop, also after a panic.
struct Dashboard {
    child: Child,
    url: String,
}

impl Dashboard {
    fn start(slow: u32) -> Dashboard {
        Dashboard::with(["--slow", &slow.to_string()])
    }

    fn with(arguments: [&str; 2]) -> Dashboard {
        let mut child = Command::new(example("dashboard"))
            .args(["--port", "0"])
            .args(arguments)
            .env_remove("RUST_LOG")
            .stdout(Stdio::piped())
            .spawn()
            .expect("the dashboard starts");
        let mut line = String::new();
        let output = child.stdout.take().expect("a pipe");
        BufReader::new(output).read_line(&mut line).expect("the address of the page");
        let url = line.split_whitespace().last().unwrap_or_default().to_string();
        assert!(url.starts_with("http://127.0.0.1:"), "{line}");
        Dashboard { child, url }
    }

    fn host(&self) -> &str {
        self.url.trim_start_matches("http://")
    }

    /// Sends a request and returns the first line of the response, and the rest.
    fn ask(&self, request: &str) -> (String, String) {
        let mut stream = TcpStream::connect(self.host()).expect("the dashboard listens");
        stream.write_all(request.as_bytes()).expect("the dashboard listens");
        let mut answer = String::new();
        stream.read_to_string(&mut answer).expect("a response");
        let (first, rest) = answer.split_once("\r\n").expect("a line");
        (first.to_string(), rest.to_string())
    }

    fn send_command(&self, host: &str, origin: &str, command: &Value) -> String {
        let body = command.to_string();
        let length = body.len();
        let request = format!(
            "POST /command HTTP/1.1\r\nHost: {host}\r\n{origin}Content-Length: {length}\r\n\r\n{body}"
        );
        self.ask(&request).0
    }
}

impl Drop for Dashboard {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs one test with a browser at a time. Without a graphics card, an animated page needs a whole
/// CPU core.
static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

fn alone() -> MutexGuard<'static, ()> {
    ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Starts the browser, or reports that the test is skipped.
fn browser() -> Option<Browser> {
    let browser = Browser::start();
    if browser.is_none() {
        skipped::skipped("Chromium is not installed");
    }
    browser
}

/// Slows the cluster down, so that a browser on the same CPU cores does not cause an election.
const SLOW: u32 = 4;

/// Opens the dashboard in a viewport of this size and waits until it shows a leader. Returns `None`
/// if there is no browser.
fn page(width: u32, height: u32) -> Option<(MutexGuard<'static, ()>, Browser, Dashboard)> {
    let alone = alone();
    let mut browser = browser()?;
    let dashboard = Dashboard::start(SLOW);
    browser.open(&dashboard.url, width, height);
    browser.until("a leader", LEADER);
    Some((alone, browser, dashboard))
}

const LEADER: &str = "document.querySelector('.row.leader b')?.textContent";

/// Returns a script that checks whether this value is the last committed one in exactly this number
/// of logs.
fn committed(value: u32, logs: usize) -> String {
    format!(
        "[...document.querySelectorAll('.row')].filter(row => \
         [...row.querySelectorAll('.cell.committed:not(.own)')].at(-1)?.lastChild.textContent \
         === '{value}').length === {logs}"
    )
}

/// The page shows the leader, a new leader after the first one is stopped, and the liveness change.
/// A committed entry appears in all logs, also in that of the restarted node. Links can be cut with
/// the keyboard. The page reports no errors.
#[test]
fn page_shows_events_and_executes_commands() {
    let Some((_alone, mut browser, _dashboard)) = page(1200, 900) else { return };
    let first = browser.until("a leader", LEADER);
    browser.until(
        "the leader in the heading",
        &format!(
            "document.querySelector('#summary').textContent.startsWith({first} + ' is the leader')"
        ),
    );

    browser.run("document.querySelector('.row.leader .power').click()");
    let second = browser.until(
        "another leader",
        &format!("[document.querySelector('.row.leader b')?.textContent].find(n => n !== {first})"),
    );
    assert_ne!(first, second);
    let is_shown =
        |text: &str| format!("document.querySelector('#events').textContent.includes({text})");
    browser.until("the liveness change", &is_shown(&format!("{first} + ' is down since'")));
    browser.until("its mark in the ring", "document.querySelector('.node.stopped.down') !== null");

    browser.run("document.querySelector('#whom').value = [...document.querySelectorAll('.row')].findIndex(row => row.classList.contains('follower'))");
    browser.run("document.querySelector('#send').click()");
    browser.until("the entry in four logs", &committed(1, 4));
    browser.run("document.querySelector('.row.stopped .power').click()");
    browser.until("the entry in five logs", &committed(1, 5));

    browser.run("document.querySelector('#cut13').focus()");
    browser.press_enter();
    browser.until(
        "the cut link",
        "document.querySelector('#link13.cut') && \
         document.querySelector('#cut13').getAttribute('aria-pressed') === 'true'",
    );
    browser.run("document.querySelector('#heal').click()");
    browser.until("the restored link", "document.querySelector('.link.cut') === null");

    // The dashboard decodes the datagrams itself, so this checks that it knows the current format.
    for kind in ["vote", "entries", "heartbeat", "request", "other"] {
        let count = format!("document.querySelector('#count-{kind}').textContent !== '0'");
        browser.until(&format!("datagrams of the kind {kind}"), &count);
    }
    assert_eq!(browser.problems(), [""; 0]);
}

/// A node that restarts without its log is shown as a learner, and receives all entries again.
#[test]
fn node_without_its_log_is_shown_as_a_learner() {
    let Some((_alone, mut browser, _dashboard)) = page(1200, 900) else { return };
    browser.run("document.querySelector('#send10').click()");
    browser.until("ten entries", &committed(10, 5));
    browser.run("document.querySelector('.row.follower .forget').click()");
    browser.until(
        "its membership",
        "document.querySelector('#events').textContent.includes('learners: node')",
    );
    browser.until("all entries again", &committed(10, 5));
    assert_eq!(browser.problems(), [""; 0]);
}

/// If all nodes lose their logs, they bootstrap a new cluster, which uses the same indexes again.
#[test]
fn new_cluster_is_shown_without_the_old_entries() {
    let Some((_alone, mut browser, dashboard)) = page(1200, 900) else { return };
    browser.run("document.querySelector('#send10').click()");
    browser.until("ten entries", &committed(10, 5));
    let send = |command: Value| {
        let origin = format!("Origin: {}\r\n", dashboard.url);
        assert_eq!(dashboard.send_command(dashboard.host(), &origin, &command), "HTTP/1.1 200 OK");
    };
    for action in ["isolate", "restart_without_log"] {
        (0..5).for_each(|node| send(json!({"do": action, "node": node})));
    }
    browser.until("empty logs", "frame.nodes.every(node => node.last === 0)");
    browser.run("document.querySelector('#events').replaceChildren()");
    send(json!({"do": "heal"}));
    let all_up = "frame?.nodes.every(node => node.up.every(up => up))";
    browser.until("the new cluster", all_up);
    let values = "logs.flatMap(log => [...log.values()]).filter(e => e.what === 'value').length";
    assert_eq!(browser.run(values), json!(0));
    browser.until(
        "the liveness changes of the new cluster",
        "document.querySelector('#events').textContent.match(/ is up since/g)?.length >= 5",
    );
    browser.open(&dashboard.url, 1200, 900);
    browser.until("the new page", &format!("typeof logs === 'object' && {all_up}"));
    assert_eq!(browser.run(values), json!(0));
}

/// On a phone, the page does not scroll horizontally, every control has a name, and every button is
/// large enough for a finger.
#[test]
fn page_fits_a_phone() {
    let Some((_alone, mut browser, _dashboard)) = page(360, 740) else { return };
    // With reduced motion, the page highlights links instead of moving dots. Let it draw some
    // frames.
    let still = json!([{"name": "prefers-reduced-motion", "value": "reduce"}]);
    browser.call("Emulation.setEmulatedMedia", json!({ "features": still }));
    let heartbeats =
        "Number(document.querySelector('#count-heartbeat').textContent.replace(',', ''))";
    let before = browser.run(heartbeats);
    browser.until("more heartbeats", &format!("{heartbeats} > {before} + 50"));
    let width = browser.run("document.documentElement.scrollWidth");
    assert_eq!(width, json!(360));
    let nameless = browser.run(
        "[...document.querySelectorAll('button, select, input')].filter(control => \
         !(control.ariaLabel || control.textContent || control.labels?.length)).length",
    );
    assert_eq!(nameless, json!(0));
    let small = browser.run(
        "[...document.querySelectorAll('button')].map(b => b.getBoundingClientRect())\
         .filter(box => box.width < 24 || box.height < 24).length",
    );
    assert_eq!(small, json!(0));
    assert_eq!(browser.problems(), [""; 0]);
}

/// The Tab key visits all controls in the order of the page, and the focused control has an
/// outline. The focus survives when the page reconnects and is redrawn.
#[test]
fn page_can_be_used_with_the_keyboard() {
    let Some((_alone, mut browser, _dashboard)) = page(1200, 900) else { return };
    browser.run("window.all = [...document.querySelectorAll('button, select, input, [tabindex]')]");
    let count = browser.run("all.length").as_u64().expect("a number");
    assert!(count > 30, "{count}");
    for position in 0..count {
        browser.press_tab();
        let is_at = browser.run("all.indexOf(document.activeElement)");
        assert_eq!(is_at, json!(position), "{}", browser.run("document.activeElement.outerHTML"));
        let outline = browser.run("getComputedStyle(document.activeElement).outline");
        assert!(outline.to_string().contains("solid 2px"), "{outline}");
    }
    browser.run("take({hello, entries: [], events: []})");
    assert_eq!(browser.run("all.indexOf(document.activeElement)"), json!(count - 1));
    assert_eq!(browser.problems(), [""; 0]);
}

/// A page that reads its event stream too slowly is disconnected when it is more than a hundred
/// frames behind, so the buffered data is limited.
#[test]
fn slow_page_is_disconnected() {
    let dashboard = Dashboard::start(1);
    let mut page = Socket::new(Domain::IPV4, Type::STREAM, None).expect("a new socket");
    page.set_recv_buffer_size(4096).expect("a new socket");
    page.set_read_timeout(Some(TIMEOUT)).expect("a new socket");
    let address: SocketAddr = dashboard.host().parse().expect("an address");
    page.connect(&address.into()).expect("the dashboard listens");
    let request = format!("GET /stream HTTP/1.1\r\nHost: {}\r\n\r\n", dashboard.host());
    page.write_all(request.as_bytes()).expect("the dashboard listens");
    let mut is_connected = |pause_ms: u64, seconds: u64| {
        let began = Instant::now();
        while began.elapsed() < Duration::from_secs(seconds) {
            thread::sleep(Duration::from_millis(pause_ms));
            if page.read(&mut [0; 512]).expect("data or the end of the stream") == 0 {
                return false;
            }
        }
        true
    };
    // First read slowly, but often enough that the connection counts as alive. Then read the rest.
    // On a machine under load there are fewer frames, so it may take longer.
    let mut longer = [8, 16, 32].into_iter();
    assert!(
        longer.any(|seconds| !is_connected(100, seconds) || !is_connected(0, 2)),
        "the slow page was never disconnected"
    );
}

/// Pages of other sites in the same browser can also send requests to the dashboard. These are
/// rejected, even if the site hides its origin or its host name resolves to this address. Invalid
/// commands are rejected, too, and the page loads nothing from other sites.
#[test]
fn requests_from_other_sites_are_rejected() {
    let dashboard = Dashboard::start(1);
    let host = dashboard.host();
    let command = json!({"do": "set_loss", "percent": 0});
    let own = format!("Origin: http://{host}\r\n");
    assert_eq!(dashboard.send_command(host, &own, &command), "HTTP/1.1 200 OK");
    for (host, origin) in [
        (host, ""),
        (host, "Origin: null\r\n"),
        (host, "Origin: http://example.org\r\n"),
        ("example.org", "Origin: http://example.org\r\n"),
        ("example.org", own.as_str()),
    ] {
        let answer = dashboard.send_command(host, origin, &command);
        assert_eq!(answer, "HTTP/1.1 403 Forbidden", "{host} {origin}");
    }
    for (command, answer) in [
        (json!({"do": "stop", "node": 5}), "HTTP/1.1 409 Conflict"),
        (json!({"do": "nothing"}), "HTTP/1.1 409 Conflict"),
        (json!("x".repeat(2000)), "HTTP/1.1 400 Bad Request"),
    ] {
        assert_eq!(dashboard.send_command(host, &own, &command), answer, "{command}");
    }
    let (answer, _) = dashboard.ask("GET / HTTP/1.1\r\nHost: example.org\r\n\r\n");
    assert_eq!(answer, "HTTP/1.1 403 Forbidden");
    let (answer, page) = dashboard.ask(&format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n"));
    assert_eq!(answer, "HTTP/1.1 200 OK");
    assert!(page.contains("Content-Security-Policy"));
    // The page loads no other files.
    for outside in ["https://", "src=", "@import", "url("] {
        assert!(!page.contains(outside), "the page refers to an external resource: {outside}");
    }
}

/// Not a test. Creates screenshots, for example for the README, in the folder that `PICTURES`
/// names: `PICTURES=/tmp/pictures cargo test --features browser --test dashboard -- --ignored`.
#[test]
#[ignore = "creates screenshots"]
fn pictures() {
    let folder = std::env::var("PICTURES").expect("PICTURES must be set to a folder");
    let mut browser = browser().expect("a browser");
    let dashboard = Dashboard::start(20);
    browser.call("Emulation.setScrollbarsHidden", json!({"hidden": true}));
    browser.open(&dashboard.url, 1180, 860);
    browser.until("a leader", LEADER);
    browser.run("document.querySelector('#send10').click()");
    browser.until("ten entries", &committed(10, 5));
    browser.run("document.querySelector('.row.leader .power').click()");
    browser.until("the liveness change", "document.querySelector('.node.stopped.down') !== null");
    // Cut the link between two followers and send a request to one of them.
    browser.run(
        "const followers = [...document.querySelectorAll('.row')].map((row, node) => \
         row.classList.contains('follower') ? node : -1).filter(node => node >= 0);\
         document.querySelector(`#cut${followers[0]}${followers[1]}`).click();\
         document.querySelector('#whom').value = followers[0];\
         document.querySelector('#send').click()",
    );
    for (name, scheme, width, height) in [
        ("light", "light", 1180, 1085),
        ("dark", "dark", 1180, 1085),
        ("phone-light", "light", 360, 1600),
        ("phone-dark", "dark", 360, 1600),
    ] {
        let feature = json!([{"name": "prefers-color-scheme", "value": scheme}]);
        browser.call("Emulation.setEmulatedMedia", json!({ "features": feature }));
        browser.resize(width, height);
        browser.run("document.querySelector('#send').click()");
        // At this moment, the followers have received the entry, but it is not committed yet.
        browser.until("an uncommitted entry", "document.querySelector('.row.follower .cell.open')");
        let picture = browser.call("Page.captureScreenshot", json!({"format": "png"}));
        let bytes = base64(picture["data"].as_str().expect("a picture"));
        fs::write(format!("{folder}/{name}.png"), bytes).expect("a writable folder");
    }
}

/// Decodes Base64.
fn base64(text: &str) -> Vec<u8> {
    let value = |letter: u8| match letter {
        b'A'..=b'Z' => Some(letter - b'A'),
        b'a'..=b'z' => Some(letter - b'a' + 26),
        b'0'..=b'9' => Some(letter - b'0' + 52),
        b'+' => Some(62),
        b'/' => Some(63),
        _ => None,
    };
    let (mut bytes, mut held, mut bits) = (Vec::new(), 0_u32, 0);
    for value in text.bytes().filter_map(value) {
        (held, bits) = (held << 6 | u32::from(value), bits + 6);
        if bits >= 8 {
            bits -= 8;
            bytes.push((held >> bits) as u8);
        }
    }
    bytes
}

#[test]
fn an_attached_page_shows_a_running_cluster_and_cannot_change_it() {
    let _alone = alone();
    let Some(mut browser) = browser() else { return };
    let names = ["<b>a", "b", "c"];
    let config = kontiki::Config::local(names).expect("free ports");
    let config = config.with(json!({"secret": false})).expect("a valid key");
    let nodes = names.map(|name| kontiki::RaftNode::new(&config, name).expect("a node"));
    nodes.iter().for_each(|node| node.start().expect("the node starts"));
    let entry = |name| (name, config.address(name).expect("an address").to_string());
    let folder = temp_dir::TempDir::new();
    let file = folder.path().join("cluster.json");
    let keys = json!({ "nodes": Value::from_iter(names.map(entry)), "secret": false });
    fs::write(&file, keys.to_string()).expect("a writable folder");

    let dashboard = Dashboard::with(["--attach", file.to_str().expect("UTF-8")]);
    browser.open(&dashboard.url, 360, 700);
    browser.until("three ready nodes", "document.querySelectorAll('section.ready').length == 3");
    assert_eq!(browser.run("document.querySelector('h2').textContent"), "<b>a");
    assert_eq!(browser.run("document.documentElement.scrollWidth <= innerWidth"), true);
    let follower =
        |node: &kontiki::RaftNode| node.check_committed_entry().role != kontiki::Role::Leader;
    let stopped = nodes.iter().rposition(follower).expect("a follower");
    let card = format!("document.querySelectorAll('section')[{stopped}].innerText");
    browser.until("a round trip", &format!("{card}.includes('round trip')"));
    nodes[stopped].stop();
    browser.until(
        "the stopped node",
        &format!("{card}.includes('{} does not answer')", names[stopped]),
    );
    assert_eq!(browser.run(&format!("{card}.includes('round trip')")), false);
    browser.until("no spare voter", "document.body.innerText.includes('survives: 0')");
    assert_eq!(browser.problems(), [""; 0]);
    let origin = format!("Origin: {}\r\n", dashboard.url);
    let answer = dashboard.send_command(dashboard.host(), &origin, &json!({"do": "heal"}));
    assert!(answer.contains("404"), "{answer}");
}
