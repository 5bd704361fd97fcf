//! Short programs that end without waiting for their commands.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::{process, thread};

use kontiki::shared::{Shared, SharedClient};
use kontiki::{Config, RaftNode, Remote};

use crate::common::{TIMEOUT, address, memory_config};

/// Installs a logger, and returns a remote client of this node.
fn connect(node: SocketAddr) -> SharedClient {
    env_logger::Builder::new().filter_level(log::LevelFilter::Warn).init();
    SharedClient::remote(&Remote::connect(Config::new([("node0", node)]).unwrap()).unwrap())
}

pub fn push(node: SocketAddr) {
    let shared = connect(node);
    (0..10).for_each(|job| drop(shared.queue::<u8>("jobs").push(&job)));
}

pub fn lock(node: SocketAddr) {
    let shared = connect(node);
    let _guard = shared.lease(10 * TIMEOUT).lock("lock").acquire().wait().unwrap();
}

/// Nothing drops the client.
pub fn push_and_exit(node: SocketAddr) {
    let shared = connect(node);
    (0..10).for_each(|job| drop(shared.queue::<u8>("jobs").push(&job)));
    process::exit(0);
}

/// Like `tracing_subscriber::fmt`, it formats its lines in a variable of the thread.
struct BufferingLogger;

impl log::Log for BufferingLogger {
    fn enabled(&self, _: &log::Metadata<'_>) -> bool {
        true
    }

    fn log(&self, record: &log::Record<'_>) {
        thread_local!(static LINE: RefCell<String> = const { RefCell::new(String::new()) });
        LINE.set(format!("logger: {}", record.args()));
        LINE.with_borrow(|line| eprintln!("{line}"));
    }

    fn flush(&self) {}
}

/// Nothing drops the client, and the exit destroys the buffer of the logger.
pub fn push_and_exit_with_buffering_logger(node: SocketAddr) {
    log::set_logger(&BufferingLogger).unwrap();
    log::set_max_level(log::LevelFilter::Error);
    log::error!("started");
    let remote = Remote::connect(Config::new([("node0", node)]).unwrap()).unwrap();
    (0..10).for_each(|job| drop(SharedClient::remote(&remote).queue::<u8>("jobs").push(&job)));
    process::exit(0);
}

/// The member has no logger and no majority, and a thread keeps its node.
pub fn push_as_member(other: SocketAddr) {
    let config = memory_config([("node0", other), ("node1", address())]).unwrap();
    let node = RaftNode::new(config.state_machine(|_| Shared::default()), "node1").unwrap();
    node.start().unwrap();
    (0..10).for_each(|job| drop(SharedClient::new(&node).queue::<u8>("jobs").push(&job)));
    thread::spawn(move || {
        let _node = node;
        loop {
            thread::park();
        }
    });
}
