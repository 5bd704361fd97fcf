//! Plain TCP streams from one host to the two others, for comparison.
//!
//! A value counts as committed when both hosts have acknowledged it. So the faster stream waits for
//! the slower one. Streams that compete with a cluster are independent instead. Otherwise the faster
//! stream would not use its full share.

use std::error::Error;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::thread;

use crossbeam_channel::{Receiver, Sender, unbounded};

use crate::measure::{Client, closed_loop, hosts};
use crate::namespaces::NODES;

const BUFFER_BYTES: usize = 256 << 10;

/// The streams of the sending host.
struct Streams {
    value: Vec<u8>,
    streams: Vec<TcpStream>,
    sent: u64,
    /// Number of values that each of the other hosts has received.
    received: Vec<u64>,
    /// The position of a host, and the number of values that it has received.
    acknowledgements: Receiver<(usize, u64)>,
}

impl Streams {
    fn connect(receivers: &[usize], size: usize) -> io::Result<Streams> {
        let (sender, acknowledgements) = unbounded();
        let mut streams = Vec::new();
        for &host in receivers {
            let listener = hosts::on(host, || TcpListener::bind(hosts::address(host)))?;
            let address = listener.local_addr()?;
            let stream = hosts::on(0, || TcpStream::connect(address))?;
            stream.set_nodelay(true)?;
            let (receiving, _) = listener.accept()?;
            receiving.set_nodelay(true)?;
            thread::spawn(move || receive_values(receiving, size));
            let (stream_index, sender) = (streams.len(), sender.clone());
            let acknowledging = stream.try_clone()?;
            thread::spawn(move || read_acknowledgements(acknowledging, stream_index, &sender));
            streams.push(stream);
        }
        let received = vec![0; streams.len()];
        Ok(Streams { value: vec![b'x'; size], streams, sent: 0, received, acknowledgements })
    }

    fn have_all_received(&self, number: u64) -> bool {
        self.received.iter().all(|received| *received >= number)
    }
}

/// Ends the threads of the streams.
impl Drop for Streams {
    fn drop(&mut self) {
        for stream in &self.streams {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

impl Client for Streams {
    /// The number of a value, from 1 on.
    type Ticket = u64;

    fn send(&mut self) -> u64 {
        for stream in &mut self.streams {
            stream.write_all(&self.value).expect("the other host is connected");
        }
        self.sent += 1;
        self.sent
    }

    fn wait(&mut self, number: u64) {
        while !self.have_all_received(number) {
            let acknowledgement = self.acknowledgements.recv();
            let (stream_index, received) = acknowledgement.expect("the other hosts are connected");
            self.received[stream_index] = received;
        }
    }

    fn is_done(&mut self, number: &mut u64) -> bool {
        for (stream_index, received) in self.acknowledgements.try_iter() {
            self.received[stream_index] = received;
        }
        self.have_all_received(*number)
    }
}

/// Receives values, and acknowledges their number, until the stream ends.
fn receive_values(mut stream: TcpStream, size: usize) -> io::Result<()> {
    let (mut buffer, mut bytes, mut acknowledged) = (vec![0; BUFFER_BYTES], 0, 0);
    loop {
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            length => bytes += length,
        }
        let received = (bytes / size) as u64;
        if received > acknowledged {
            stream.write_all(&received.to_le_bytes())?;
            acknowledged = received;
        }
    }
}

fn read_acknowledgements(mut stream: TcpStream, stream_index: usize, queue: &Sender<(usize, u64)>) {
    let mut number = [0; 8];
    while stream.read_exact(&mut number).is_ok() {
        if queue.send((stream_index, u64::from_le_bytes(number))).is_err() {
            return;
        }
    }
}

/// Measures TCP streams until the input ends. If they are `independent`, each has its own client,
/// and the result is that of the fastest stream, as the fastest follower determines the commits.
pub fn run(namespaces: &str, independent: bool) -> Result<(), Box<dyn Error>> {
    hosts::use_namespaces(namespaces);
    let receivers: Vec<usize> = (1..NODES).collect();
    let streams_per_client = if independent { 1 } else { receivers.len() };
    hosts::serve(|k, size, seconds| {
        let start_client = |receivers| {
            let mut streams = Streams::connect(receivers, size).expect("connected hosts");
            thread::spawn(move || closed_loop(&mut streams, k, seconds))
        };
        let clients: Vec<_> = receivers.chunks(streams_per_client).map(start_client).collect();
        let samples = clients.into_iter().map(|client| client.join().expect("no panic"));
        samples.max_by(|a, b| a.per_second().total_cmp(&b.per_second()))
    })
}
