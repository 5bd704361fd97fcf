//! Runs the fuzz targets with random inputs, and tests cases that random inputs hardly reach.

use std::time::{Duration, Instant};

use crate::sim::fuzz::{cluster, config, decoder, engine, message_gen, message_of, reassembler};
use crate::tests::size::by_size;
use crate::transport::channel::{KIND_FRAGMENT, KIND_FRAGMENT_ACK};
use crate::transport::frame::{FrameWriter, Header};
use crate::types::encoding::DecodeError;
use crate::types::ids::{BootId, ClusterId, NodeId, NodeInstance};
use crate::types::membership::versions::PROTOCOL_VERSION;
use crate::types::rng::Rng;

/// Maximum duration of each test. Slower machines test fewer inputs.
const MAX_DURATION: Duration = Duration::from_secs(10);

fn below(rng: &mut Rng, limit: usize) -> usize {
    (rng.next() % limit as u64) as usize
}

/// Returns up to `max_length` random bytes. Half of the inputs contain more small numbers.
fn random(rng: &mut Rng, max_length: usize) -> Vec<u8> {
    let length = below(rng, max_length + 1);
    let shifts = if rng.next().is_multiple_of(2) { 1 } else { 7 };
    (0..length).map(|_| (rng.next() >> 56) as u8 >> below(rng, shifts)).collect()
}

/// Changes, removes, duplicates or inserts some bytes.
fn mutate(rng: &mut Rng, bytes: &mut Vec<u8>) {
    for _ in 0..1 + below(rng, 4) {
        let position = below(rng, bytes.len() + 1);
        match below(rng, 8) {
            0 => bytes.truncate(position.max(bytes.len() / 2)),
            1 => bytes.insert(position, rng.next() as u8),
            2 if position < bytes.len() => drop(bytes.remove(position)),
            3 => {
                let end = bytes.len().min(position + 8);
                bytes.extend_from_within(position..end);
            }
            // The largest varint.
            4 if position < bytes.len() => {
                drop(bytes.splice(position..=position, [[0xff; 9].as_slice(), &[1]].concat()));
            }
            _ if position < bytes.len() => bytes[position] ^= 1 << below(rng, 8),
            _ => bytes.push([0, 0x7f, 0x80, 0xff][below(rng, 4)]),
        }
    }
}

/// Runs a target with `count` inputs, or fewer in a small test. If it fails, the panic message
/// contains the input.
fn run_target(count: u64, target: fn(&[u8]), input: impl Fn(&mut Rng) -> Vec<u8>) {
    let started = Instant::now();
    let count = by_size(count / 10, count);
    for seed in 0..count {
        let bytes = input(&mut Rng::new(seed));
        let outcome = std::panic::catch_unwind(|| target(&bytes));
        assert!(outcome.is_ok(), "seed {seed}: {bytes:?}");
        if started.elapsed() > MAX_DURATION {
            break;
        }
    }
}

/// Returns a part of any kind that is valid or almost valid.
fn part_of(rng: &mut Rng) -> Vec<u8> {
    match below(rng, 9) {
        // Only small numbers, so that bytes of one field are often valid in another.
        0 | 1 => {
            let kind = 1 + below(rng, 15) as u8;
            let small = (0..below(rng, 30)).map(|_| below(rng, 8) as u8);
            return [kind].into_iter().chain(small).collect();
        }
        // A name of about the maximum length.
        2 => {
            let length = 60 + below(rng, 10);
            let mut hello = vec![1; 18];
            hello.push(length as u8);
            hello.resize(19 + length, b'n');
            return hello;
        }
        // An entry that contains its term, although the term may have to be omitted.
        3 => return vec![7, 7, 1, 1, 1, 1, 1, 4, 6 + below(rng, 2) as u8],
        4 => {
            let kind = [KIND_FRAGMENT, KIND_FRAGMENT_ACK][below(rng, 2)];
            let mut part = vec![kind, 1, 0xac, 0x02, 0xac, 0x02, 0];
            if kind == KIND_FRAGMENT {
                part.splice(2..2, [0, 1]);
                part.resize(9 + 300, 0x5a);
            } else {
                part.truncate(1 + 3 + below(rng, 4));
            }
            return part;
        }
        _ => {}
    }
    message_gen::encoded(&message_of(&random(rng, 120)))
}

/// Pitfall invalid-datagram: bytes from the network are rejected, or they are the only valid
/// encoding of a message.
#[test]
fn decoders_accept_only_one_encoding() {
    run_target(12_000, decoder, |rng| match rng.next() % 6 {
        0 => random(rng, 200),
        1 | 2 => {
            let mut part = part_of(rng);
            mutate(rng, &mut part);
            part
        }
        3 => part_of(rng),
        // Several parts with their lengths, as the content of a datagram or as a whole datagram.
        choice => {
            let mut body = Vec::new();
            for _ in 0..1 + below(rng, 3) {
                let part = part_of(rng);
                if part.len() < 128 {
                    body.push(part.len() as u8);
                    body.extend(part);
                }
            }
            if choice == 4 {
                body = decoder::with_header(&body);
            }
            if rng.next().is_multiple_of(2) {
                mutate(rng, &mut body);
            }
            body
        }
    });
}

/// Pitfall wrong-reassembly: lost, repeated and reordered fragments do not change the messages, and
/// forged ones do not fill the memory.
#[test]
fn the_channel_delivers_its_messages_in_order_and_within_its_limits() {
    run_target(1_500, reassembler, |rng| random(rng, 400));
}

#[test]
fn config_file_is_valid_or_the_error_names_the_key() {
    run_target(8_000, config, |rng| {
        let mut text = file(rng).into_bytes();
        if rng.next().is_multiple_of(3) {
            mutate(rng, &mut text);
        }
        text
    });
}

/// Pitfalls invalid-datagram and reflection-attack: datagrams from strangers do not change a node,
/// and its answers are hardly longer than these datagrams.
#[test]
fn foreign_datagrams_do_not_change_a_node() {
    run_target(300, engine, |rng| random(rng, 300));
}

/// Many senders that know the key but are not members must not displace the information that
/// protects the members against replays.
#[test]
fn strangers_do_not_displace_the_replay_protection_of_members() {
    let mut cluster = cluster::FuzzCluster::bootstrapped(5, true);
    let to_first = cluster.network.recording.iter().filter(|(to, _)| *to == 0);
    let recorded: Vec<Vec<u8>> = to_first.map(|(_, datagram)| datagram.clone()).collect();
    cluster.run_bounded(crate::sim::harness::SECOND);
    for number in 0..200 {
        let from = NodeInstance { node_id: NodeId(1_000 + number), boot_id: BootId(1) };
        let header = Header {
            version: PROTOCOL_VERSION,
            cluster: ClusterId(0),
            from,
            to: cluster.instance(0),
        };
        let mut sealer = cluster.sealer(from);
        let mut writer = FrameWriter::new();
        writer.begin(&header, 200, sealer.integrity());
        assert!(writer.push(&[0xff]));
        writer.complete(|buffer, start| sealer.seal(buffer, start));
        let datagram = writer.replace_buffer(Vec::new());
        cluster.inject(0, &datagram);
    }
    let replayed =
        |cluster: &cluster::FuzzCluster| cluster.nodes[0].counts().refused(DecodeError::Replayed);
    let before = replayed(&cluster);
    recorded.iter().for_each(|datagram| _ = cluster.inject(0, datagram));
    assert_eq!(replayed(&cluster) - before, recorded.len() as u64);
}

fn one_of<'a>(rng: &mut Rng, words: &[&'a str]) -> &'a str {
    words[below(rng, words.len())]
}

/// Returns a config file whose values are valid or almost valid.
fn file(rng: &mut Rng) -> String {
    let mut fields = Vec::new();
    let with_invalid_values = rng.next().is_multiple_of(2);
    let limits =
        ["0", "1", "2", "10", "30", "64", "150", "300", "60000", "60001", "16777217", "-1"];
    for key in ["heartbeat_ms", "request_timeout_ms", "snapshot_every", "max_value_bytes"] {
        if rng.next().is_multiple_of(4) {
            fields.push(format!("{key:?}:{}", one_of(rng, &limits)));
        }
    }
    if rng.next().is_multiple_of(3) {
        let (from, to) = (one_of(rng, &limits), one_of(rng, &limits));
        fields.push(format!("\"election_timeout_ms\":[{from},{to}]"));
    }
    if rng.next().is_multiple_of(4) {
        let words = ["\"all\"", "\"majority\"", "null", "\"none\""];
        fields.push(format!("\"bootstrap\":{}", one_of(rng, &words)));
    }
    if rng.next().is_multiple_of(3) {
        let paths = ["false", "\"data\"", "\"/d/./e\"", "\"../ä\"", "\"\"", "\"a\\u0000\"", "[]"];
        fields.push(format!(
            "\"data_dir\":{}",
            paths[below(rng, if with_invalid_values { 7 } else { 4 })]
        ));
    }
    if with_invalid_values && rng.next().is_multiple_of(4) {
        let long = "\"äöü\"".repeat(20).replace("\"\"", "");
        let words =
            ["\"data_dir\":1", "\"hartbeat_ms\":1", "\"nodes\":{}", &format!("{long}:{long}")];
        fields.push(one_of(rng, &words).to_string());
    }
    let max_nodes = [3, 12][below(rng, 2)];
    let nodes: Vec<String> =
        (0..below(rng, max_nodes)).map(|number| node(rng, number, with_invalid_values)).collect();
    match rng.next() % 3 {
        0 if fields.is_empty() => format!("{{{}}}", nodes.join(",")),
        _ => {
            fields.push(format!("\"nodes\":{{{}}}", nodes.join(",")));
            format!("{{{}}}", fields.join(","))
        }
    }
}

fn node(rng: &mut Rng, number: usize, with_invalid_values: bool) -> String {
    let with_invalid_values = with_invalid_values && rng.next().is_multiple_of(8);
    let long = "ä".repeat(31 + below(rng, 4));
    let names = [
        "nodes", "port", "", "\\u0000", "a\\nb", "n0", "N0", "\\u00e4", "a/b", "a\\\\b", "..",
        &long,
    ];
    let name =
        if with_invalid_values { one_of(rng, &names).to_string() } else { format!("n{number}") };
    let ips = [
        "\"::1\"",
        "\"0.0.0.0\"",
        "\"::ffff:10.0.0.1\"",
        "\"224.0.0.1\"",
        "\"255.255.255.255\"",
        "\"fe80::1%1\"",
        "\"localhost\"",
        "\"127.0.0.1:5\"",
        "7",
        "\"::\"",
        "\"10.0.0.1\"",
    ];
    let ip = if with_invalid_values { one_of(rng, &ips) } else { "\"127.0.0.1\"" };
    let ports = ["0", "\"0\"", "1", "65535", "65536", "\"7\"", "\"+7\"", "1.5", "null", "-1"];
    let port = if with_invalid_values {
        one_of(rng, &ports).to_string()
    } else {
        (7000 + number % 10).to_string()
    };
    let roles = ["\"voter\"", "\"learner\"", "\"leader\"", "1"];
    let role = match rng.next() % 4 {
        0 => format!(
            ",\"role\":{}",
            if with_invalid_values { one_of(rng, &roles) } else { "\"learner\"" }
        ),
        _ => String::new(),
    };
    format!("\"{name}\":{{\"ip\":{ip},\"port\":{port}{role}}}")
}

/// A forged message in the name of a member asks node0 to add node3 at an address that is in no
/// config file. node0 then sends a `Hello` to this address. The fuzzer had reported this as a
/// response to a stranger.
#[test]
fn new_node_is_contacted_at_the_address_from_a_member() {
    engine(&[0xff, 0xff, 0xf8, 0xf8, 0xf8, 0xf8, 0xf8, 0xff, 0x0a, 0xff, 0x0a, 0xff]);
}
