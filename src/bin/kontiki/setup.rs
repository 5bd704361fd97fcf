//! Writes and checks config files and secrets.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use data_encoding::HEXLOWER;
use kontiki::{Config, NodeAddress, Remote};
use serde_json::{Map, json};

use crate::output::{Outcome, print, print_table};
use crate::target::DEFAULT_CONFIG;

const LOCAL_NODES: [&str; 3] =
    ["node0=127.0.0.1:5565", "node1=127.0.0.1:5566", "node2=127.0.0.1:5567"];

pub fn keygen(path: &Path) -> Outcome {
    create_secret(path)?;
    print(format!("wrote a new secret to {}. Copy it to each node", path.display()))
}

fn create_secret(path: &Path) -> Result<(), String> {
    let mut secret = [0; 32];
    getrandom::fill(&mut secret).map_err(|error| format!("cannot generate a secret: {error}"))?;
    create(path, &HEXLOWER.encode(&secret), 0o600)?;
    let list = path.with_file_name(".gitignore");
    let failed = |error| format!("cannot add the secret to {}: {error}", list.display());
    append_to(&list, path).inspect_err(|_| drop(fs::remove_file(path))).map_err(failed)
}

/// Adds the name of a file to the `.gitignore` of its directory.
fn append_to(list: &Path, file: &Path) -> io::Result<()> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let escape = |c: char| if "\\*?[ ".contains(c) { format!("\\{c}") } else { c.to_string() };
    // The last line may have no end.
    let start = if list.exists() { "\n" } else { "" };
    let mut list = OpenOptions::new().append(true).create(true).open(list)?;
    writeln!(list, "{start}/{}", String::from_iter(name.chars().map(escape)))
}

/// Writes a new file with one text. On Unix, it has this mode from the start.
fn create(path: &Path, text: &str, mode: u32) -> Result<(), String> {
    let mut options = OpenOptions::new();
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, mode);
    #[cfg(not(unix))]
    let _ = mode;
    let failed = |error| format!("cannot create {}: {error}", path.display());
    let mut file = options.write(true).create_new(true).open(path).map_err(failed)?;
    let written = writeln!(file, "{text}").and_then(|()| file.sync_all());
    written.inspect_err(|_| drop(fs::remove_file(path))).map_err(failed)
}

pub fn init(path: &Path, nodes: &[String], data_dir: &str) -> Outcome {
    let defaults = LOCAL_NODES.map(String::from);
    let mut entries = Map::new();
    for node in if nodes.is_empty() { &defaults[..] } else { nodes } {
        let invalid = || format!("{node:?} is invalid; write NAME=HOST:PORT");
        let (name, address) = node.split_once('=').ok_or_else(invalid)?;
        let entry = match NodeAddress::from(address) {
            NodeAddress::Ip(address) if address.port() > 0 => {
                json!({"ip": address.ip(), "port": address.port()})
            }
            NodeAddress::Host(host, port @ 1..) => json!({"host": host, "port": port}),
            _ => return Err(invalid().into()),
        };
        if entries.insert(name.to_string(), entry).is_some() {
            return Err(format!("{name} is listed twice").into());
        }
    }
    let secret = path.with_extension("key");
    let secret_file = secret.file_name().and_then(|name| name.to_str());
    // A directory refuses another name, so two clusters never share their logs.
    let number = getrandom::u32().map_err(|error| format!("cannot generate a name: {error}"))?;
    let keys = json!({
        "cluster": format!("cluster-{number:08x}"),
        "nodes": entries,
        "data_dir": data_dir,
        "secret_file": secret_file,
    });
    let config = Config::try_from(&keys)?;
    let base = path.parent().unwrap_or(Path::new("")).join(data_dir);
    // Such a log has no name yet, and would accept the new one.
    let is_unnamed = |dir: &PathBuf| dir.join("node").exists() && !dir.join("cluster").exists();
    if let Some(dir) = config.names().map(|name| base.join(name)).find(is_unnamed) {
        return Err(format!("{} already has a log; pass another --data-dir", dir.display()).into());
    }
    create(path, &format!("{keys:#}"), 0o644)?;
    create_secret(&secret).inspect_err(|_| drop(fs::remove_file(path)))?;
    print(format!("wrote the config to {}, and a secret to {}", path.display(), secret.display()))?;
    next_steps(&config, path, &secret).into_iter().try_for_each(print)
}

/// Returns the lines that lead to a running cluster. Commands are indented.
fn next_steps(config: &Config, path: &Path, secret: &Path) -> Vec<String> {
    let program = |file: &Path| match file == Path::new(DEFAULT_CONFIG) {
        true => "kontiki".to_string(),
        false => format!("kontiki --config {}", quote_path(file)),
    };
    let check = format!("    {0} wait ready && {0} status", program(path));
    if config.is_on_one_host() {
        let start = format!("    {} serve", program(path));
        return vec!["Start the cluster:".into(), start, "In another terminal:".into(), check];
    }
    let mut lines = vec![
        "Copy both files to each other HOST. The secret must keep its mode:".to_string(),
        format!("    scp -p {} {} HOST:", quote_path(path), quote_path(secret)),
        "Open the UDP ports, and start each node in the directory with these files. Without a program of your own:".to_string(),
    ];
    let copied = program(Path::new(path.file_name().unwrap_or_default()));
    lines.extend(config.names().filter_map(|name| {
        let separator = if name.starts_with('-') { "-- " } else { "" };
        Some(format!(
            "    {copied} serve {separator}{}   # at {}",
            quote(name),
            config.address(name)?
        ))
    }));
    if config.awaits_bootstrap_request() {
        lines.push("When all of them run, create the cluster once, and check it:".to_string());
        lines.push(format!("    {} bootstrap", program(path)));
    } else {
        lines.push("When all of them run, check the cluster here:".to_string());
    }
    lines.push(check);
    lines
}

fn quote(text: &str) -> String {
    shlex::try_quote(text).map_or_else(|_| text.to_string(), String::from)
}

/// A path must not look like a flag, or like a host of `scp`.
fn quote_path(path: &Path) -> String {
    let text = path.to_string_lossy();
    let is_ambiguous = path.is_relative() && (text.starts_with('-') || text.contains(':'));
    quote(&format!("{}{text}", if is_ambiguous { "./" } else { "" }))
}

pub fn check(path: &Path) -> Outcome {
    let config = Config::load(path)?;
    config.check_nodes()?;
    // This reads the secret, and sends nothing.
    Remote::connect(&config)?;
    let row = |name: &str| {
        let address = config.address(name).map(NodeAddress::to_string);
        let log = config.node_dir(name).map_or("in memory".into(), |it| it.display().to_string());
        [name.to_string(), address.unwrap_or_default(), log]
    };
    print_table(["NODE", "ADDRESS", "LOG"], config.names().map(row))?;
    print(format!("{} is valid", path.display()))
}
