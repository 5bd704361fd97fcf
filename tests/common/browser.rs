//! Controls a headless browser through the DevTools protocol.
//!
//! The browser has its own profile, which is deleted on drop.

use std::collections::VecDeque;
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};
use std::{fs, thread};

use serde_json::{Value, json};
use tungstenite::{Message, WebSocket};

use super::temp_dir::TempDir;

/// Longest time to wait for anything.
pub const TIMEOUT: Duration = Duration::from_secs(40);

/// Chromium can fail during its own start, before it has opened any page.
const MAX_STARTS: u32 = 3;

/// A browser with one open page.
pub struct Browser {
    child: Child,
    socket: WebSocket<TcpStream>,
    /// Id of the last call.
    last_id: u64,
    /// The DevTools session of the page.
    session: Option<String>,
    /// Warnings and errors from the console, and uncaught exceptions of the page.
    problems: VecDeque<String>,
    _profile: TempDir,
}

impl Browser {
    /// Starts Chromium. Returns `None` if the program cannot be run, for example because it is not
    /// installed.
    pub fn start() -> Option<Browser> {
        let (child, profile, address) = launch()?;
        let (port, path) = address.split_once('\n').expect("two lines");
        let stream = TcpStream::connect(format!("127.0.0.1:{port}")).expect("Chromium listens");
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout above zero");
        let url = format!("ws://127.0.0.1:{port}{path}");
        let (socket, _) = tungstenite::client(url, stream).expect("a WebSocket handshake");
        let problems = VecDeque::new();
        let mut browser =
            Browser { child, socket, last_id: 0, session: None, problems, _profile: profile };
        let page = browser.call("Target.createTarget", json!({"url": "about:blank"}));
        let attach = json!({"targetId": page["targetId"], "flatten": true});
        let session = browser.call("Target.attachToTarget", attach);
        browser.session = session["sessionId"].as_str().map(str::to_string);
        for domain in ["Page", "Runtime", "Log"] {
            browser.call(&format!("{domain}.enable"), json!({}));
        }
        Some(browser)
    }

    /// Calls a DevTools method and returns the result.
    #[track_caller]
    pub fn call(&mut self, method: &str, params: Value) -> Value {
        self.last_id += 1;
        let mut message = json!({"id": self.last_id, "method": method, "params": params});
        if let Some(session) = &self.session {
            message["sessionId"] = json!(session);
        }
        self.socket.send(Message::text(message.to_string())).expect("an open connection");
        loop {
            let Message::Text(text) = self.socket.read().expect("a response") else { continue };
            let answer: Value = serde_json::from_str(&text).expect("valid JSON");
            if answer["id"] == json!(self.last_id) {
                assert!(answer.get("error").is_none(), "{method}: {answer}");
                return answer["result"].clone();
            }
            self.on_event(&answer);
        }
    }

    fn on_event(&mut self, event: &Value) {
        let (method, params) = (event["method"].as_str().unwrap_or_default(), &event["params"]);
        let is_problem = match method {
            "Runtime.exceptionThrown" => true,
            "Runtime.consoleAPICalled" => params["type"] == "error" || params["type"] == "warning",
            "Log.entryAdded" => params["entry"]["level"] == "error",
            _ => false,
        };
        if is_problem {
            self.problems.push_back(params.to_string());
        }
    }

    /// Opens a page in a viewport of this size.
    pub fn open(&mut self, url: &str, width: u32, height: u32) {
        self.resize(width, height);
        self.call("Page.navigate", json!({"url": url}));
    }

    /// Changes the viewport. A width below 500 pixels emulates a phone.
    pub fn resize(&mut self, width: u32, height: u32) {
        let mobile = width < 500;
        let metrics =
            json!({"width": width, "height": height, "deviceScaleFactor": 1, "mobile": mobile});
        self.call("Emulation.setDeviceMetricsOverride", metrics);
    }

    /// Evaluates a JavaScript expression in the page.
    #[track_caller]
    pub fn run(&mut self, script: &str) -> Value {
        let params = json!({"expression": script, "returnByValue": true, "awaitPromise": true});
        let answer = self.call("Runtime.evaluate", params);
        assert!(answer.get("exceptionDetails").is_none(), "{script}: {answer}");
        answer["result"]["value"].clone()
    }

    /// Polls until an expression is neither `null` nor `false` nor an empty string, and returns its
    /// value.
    #[track_caller]
    pub fn until(&mut self, what: &str, script: &str) -> Value {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let found = self.run(script);
            if !matches!(found, Value::Null | Value::Bool(false)) && found != json!("") {
                return found;
            }
            if Instant::now() > deadline {
                let text = self.run("document.body.innerText");
                panic!("timed out after {TIMEOUT:?} waiting for {what}; text of the page: {text}");
            }
            thread::sleep(Duration::from_millis(25));
        }
    }

    /// Presses and releases the Enter key.
    pub fn press_enter(&mut self) {
        self.press("Enter", 13, "\r");
    }

    /// Presses and releases the Tab key.
    pub fn press_tab(&mut self) {
        self.press("Tab", 9, "");
    }

    fn press(&mut self, key: &str, number: u32, text: &str) {
        for kind in ["keyDown", "keyUp"] {
            let event = json!({
                "type": kind,
                "key": key,
                "code": key,
                "windowsVirtualKeyCode": number,
                "text": text,
            });
            self.call("Input.dispatchKeyEvent", event);
        }
    }

    /// Returns and clears the warnings, errors and exceptions that the page has reported so far.
    pub fn problems(&mut self) -> Vec<String> {
        // All earlier events have been read when this call returns.
        self.run("0");
        self.problems.drain(..).collect()
    }
}

/// Returns a running Chromium with its profile, and two lines: its port and the path of its socket.
fn launch() -> Option<(Child, TempDir, String)> {
    for _ in 0..MAX_STARTS {
        let profile = TempDir::new();
        let log = profile.path().join("errors.txt");
        let mut child = Command::new("chromium")
            .args(["--headless=new", "--remote-debugging-port=0", "--no-first-run"])
            .args(["--disable-gpu", "--disable-dev-shm-usage", "--disable-extensions"])
            .args(["--disable-background-networking", "--disable-component-update"])
            // The sandbox does not work for root. The browser only opens pages of this program.
            .arg("--no-sandbox")
            .arg(format!("--user-data-dir={}", profile.path().display()))
            .arg("about:blank")
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(fs::File::create(&log).expect("a file in the profile"))
            .spawn()
            .ok()?;
        // Chromium writes this file when it is ready.
        let file = profile.path().join("DevToolsActivePort");
        let deadline = Instant::now() + TIMEOUT;
        while Instant::now() < deadline && matches!(child.try_wait(), Ok(None)) {
            let address = fs::read_to_string(&file).unwrap_or_default().trim_end().to_string();
            if address.contains('\n') {
                return Some((child, profile, address));
            }
            thread::sleep(Duration::from_millis(20));
        }
        let (status, errors) = (child.try_wait(), fs::read_to_string(&log).unwrap_or_default());
        println!("Chromium has not started, with the exit status {status:?}:\n{errors}");
        end(&mut child);
    }
    panic!("Chromium has not started in {MAX_STARTS} attempts");
}

fn end(child: &mut Child) {
    let _ = child.kill();
    let _ = child.wait();
}

impl Drop for Browser {
    fn drop(&mut self) {
        // `Browser.close` also ends the child processes of Chromium. After a kill, they would write
        // to the deleted profile.
        self.session = None;
        let close = json!({"id": 0, "method": "Browser.close"});
        let _ = self.socket.send(Message::text(close.to_string()));
        let deadline = Instant::now() + Duration::from_secs(5);
        while Instant::now() < deadline && !matches!(self.child.try_wait(), Ok(Some(_))) {
            thread::sleep(Duration::from_millis(10));
        }
        end(&mut self.child);
    }
}
