//! The command `import`, and the output of `get` that it reads.

use std::fs::{self, File};
use std::io::{self, Read};
use std::process::{Command, Stdio};
use std::thread;

use kontiki::shared::SharedClient;
use serde_json::{Value, json};

use crate::shared::Site;
use crate::structures::lines;
use crate::{assert_contains, finish, remove_variables};

#[track_caller]
fn import(site: &Site, arguments: &str, export: impl AsRef<[u8]>, code: i32) -> String {
    fs::write(site.folder.path().join("export"), export).unwrap();
    site.run(&format!("import {arguments} export"), code)
}

/// Returns the keys and values of a map as an object.
fn values(site: &Site, map: &str) -> Value {
    let items = lines(site, &format!("get {map}"), 0).into_iter();
    items.map(|it| (it["key"].as_str().expect("a key").to_string(), it["value"].clone())).collect()
}

#[test]
fn exports_are_imported_and_each_other_key_is_named() {
    let site = Site::new();
    site.run("put m a [1.5] --ttl 1000", 0);
    site.run("put m b null", 0);
    let utf16 = format!("\u{feff}{}", site.run("get m", 0).replace('\n', "\r\n"));
    import(&site, "copy", Vec::from_iter(utf16.encode_utf16().flat_map(u16::to_le_bytes)), 0);
    assert_eq!(values(&site, "copy"), json!({"a": [1.5], "b": null}));
    assert!(lines(&site, "get copy", 0).iter().map(|it| it["ttl"].is_number()).eq([true, false]));

    let consul = r#"[{"key": "a/", "flags": 0, "value": null},
        {"key": "binary", "flags": 0, "value": "/w=="}, {"key": "a/b", "flags": 0, "value": "WzFd"}]"#;
    assert_contains(&import(&site, "consul", consul, 4), "\"binary\": the value is not UTF-8");
    assert_eq!(values(&site, "consul"), json!({"a/": "", "a/b": "[1]"}));
    import(&site, "parsed --json-values", consul, 4);
    assert_eq!(values(&site, "parsed"), json!({"a/b": [1]}));

    let etcd = r#"{"header": {"revision": 9}, "kvs": [{"key": "YQ==", "version": 1, "value": "eA=="},
        {"key": "Yg==", "value": "eA==", "lease": 7587}, {"key": "Yw=="}], "count": 3}"#;
    assert_contains(&import(&site, "etcd", etcd, 4), "\"b\": it has a lease");
    assert_eq!(values(&site, "etcd"), json!({"a": "x", "c": ""}));
    assert_contains(&import(&site, "none", " \n", 4), "empty");
    let reshaped = r#"{"key": "a", "flags": 0, "value": "ODA="} [{"key": "b", "value": "ODA=", "version": 1}]
        {"key": "Yw==", "mod_revision": 2, "version": 1, "value": "ODA="}"#;
    import(&site, "reshaped", reshaped, 0);
    assert_eq!(values(&site, "reshaped"), json!({"a": "80", "b": "ODA=", "c": "80"}));
    assert_contains(&import(&site, "none", "key=value", 1), "line 1 column 1");
}

#[test]
fn an_ambiguous_file_needs_its_format() {
    let site = Site::new();
    let item = r#"{"key": "YQ==", "value": "ODA="}"#;
    let unknown = r#"{"key": "YQ==", "value": "ODA=", "version": 1, "other": 1}"#;
    for export in [item, &format!("[{item}]"), unknown] {
        assert_contains(&import(&site, "m", export, 1), "--from");
    }
    let consul = r#"[{"key": "YQ==", "flags": 0, "value": "ODA="}]"#;
    assert_contains(&import(&site, "m --from etcd", consul, 1), "--from consul");
    assert_eq!(values(&site, "m"), json!({}));
    for (from, expected) in [
        ("kontiki", json!({"YQ==": "ODA="})),
        ("consul", json!({"YQ==": "80"})),
        ("etcd", json!({"a": "80"})),
    ] {
        import(&site, &format!("{from} --from {from}"), item, 0);
        assert_eq!(values(&site, from), expected);
    }
}

#[test]
fn an_export_without_values_empties_no_key() {
    let site = Site::new();
    site.run("put m a 1", 0);
    let keys_only = r#"{"header": {}, "kvs": [{"key": "YQ==", "mod_revision": 2}], "count": 1}"#;
    let whole = r#"{"header": {}, "kvs": [{"key": "YQ=="}, {"key": "Yg==", "value": "eA=="}]}"#;
    for export in [keys_only, &format!("{whole}{keys_only}"), &format!("{keys_only}{whole}")] {
        assert_contains(&import(&site, "m", export, 1), "--keys-only");
    }
    import(&site, "m --from etcd", r#"{"key": "YQ==", "value": null}"#, 1);
    import(&site, "m", r#"{"key": "a", "flags": 0}"#, 4);
    assert_eq!(values(&site, "m"), json!({"a": 1}));
    import(&site, "m", whole, 0);
    assert_eq!(values(&site, "m"), json!({"a": "", "b": "x"}));
}

#[test]
fn the_list_of_the_http_api_of_consul_is_imported() {
    let site = Site::new();
    let list = r#"[{"LockIndex": 0, "Key": "a", "Flags": 0, "Value": "eA==", "ModifyIndex": 7},
        {"Key": "b/", "Flags": 0, "Value": null, "Session": ""},
        {"LockIndex": 1, "Key": "c", "Flags": 0, "Value": "eA==", "Session": "adf4238a"}]"#;
    assert_contains(&import(&site, "m", list, 4), "\"c\": it has a session");
    assert_eq!(values(&site, "m"), json!({"a": "x", "b/": ""}));
}

#[test]
fn a_cut_file_stores_nothing_and_a_cut_stream_reports_its_keys() {
    let site = Site::new();
    import(&site, "m", r#"{"key": "a", "value": 1, "version": 1} {"key": "#, 1);
    assert_eq!(values(&site, "m"), json!({}));
    let export = File::open(site.folder.path().join("export")).unwrap();
    assert_contains(&finish(site.command("import m").stdin(export), 3), "stopped after 1 keys");
}

#[test]
fn a_held_key_is_marked_and_not_imported() {
    let site = Site::new();
    let map = SharedClient::new(&site.node).map::<u8>("m");
    site.run("put m before 1", 0);
    let _held = ["held", "written"].map(|key| map.hold(key, &1).wait().expect("a key"));
    site.run("put m written 2", 0);
    site.run("put m after 1", 0);
    for get in ["get m held", "get m written", "get m --prefix h"] {
        assert_eq!(lines(&site, get, 0)[0]["held"], true);
    }
    assert_contains(&import(&site, "copy", site.run("get m", 0), 4), "\"held\": it is held");
    assert_eq!(values(&site, "copy"), json!({"before": 1, "after": 1}));
}

#[test]
fn a_key_that_is_released_during_the_read_does_not_seem_permanent() {
    let site = Site::new();
    let map = SharedClient::new(&site.node).map::<u8>("m");
    thread::scope(|scope| {
        let reader = scope.spawn(|| {
            for get in ["get m", "get m k"].repeat(20) {
                let output = site.command(get).output().expect("the program runs");
                let line = String::from_utf8_lossy(&output.stdout);
                assert!(matches!(output.status.code(), Some(0 | 4)), "{output:?}");
                assert!(line.is_empty() || line.contains(r#""held":true"#), "{line}");
            }
        });
        while !reader.is_finished() {
            map.hold("k", &1).wait().expect("a key").release().wait().expect("a held key");
        }
    });
}

#[test]
fn a_huge_value_is_refused_with_little_memory() {
    let site = Site::new();
    let mut command = Command::new("prlimit");
    command.args(["--data=268435456", env!("CARGO_BIN_EXE_kontiki"), "import", "m"]);
    remove_variables(command.current_dir(site.folder.path()));
    let mut program = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut export = br#"{"key": "a", "value": ""#.chain(io::repeat(b'x').take(300 << 20));
    // The program closes the pipe early.
    let _ = io::copy(&mut export, &mut program.stdin.take().expect("a pipe"));
    let ended = program.wait_with_output().expect("the program runs");
    assert_eq!(ended.status.code(), Some(1), "{ended:?}");
    assert_contains(&String::from_utf8_lossy(&ended.stderr), "262144");
}

#[test]
fn long_texts_are_not_echoed() {
    let site = Site::new();
    let item = |key: &str, value: &str| format!(r#"{{"key":"{key}","value":{value},"version":1}}"#);
    let long = "ä".repeat(50_000);
    for (export, code) in [
        (item(&long, "1"), 4),
        (item("a", &format!(r#"{{"{long}":1,"{long}":1}}"#)), 4),
        (format!("\"{long}\""), 1),
        (item(&long.repeat(50), "1"), 1),
    ] {
        let length = import(&site, "m", export, code).len();
        assert!(length < 2_000, "the message has {length} bytes");
    }
}
