use proptest::prelude::*;

use super::*;
use crate::types::rng::Rng;

const MS: u64 = 1_000;
const SECOND: u64 = 1_000_000;

fn path(from: &str, to: &str, limits: DatagramLimits) -> Path {
    let address = |text: &str| text.parse().expect("an address");
    Path::new(address(from), address(to), limits)
}

/// Simulates a path between two hosts, and a peer that answers the probes that arrive.
struct SimulatedPath {
    path: Path,
    /// Maximum length of datagrams that arrive.
    carries: usize,
    /// Maximum length of datagrams that the system sends.
    sends: usize,
    lost_percent: u64,
    is_cut: bool,
    round_trip_us: u64,
    rng: Rng,
    now: Time,
    /// Answers in transit: time of arrival and number.
    answers: Vec<(Time, u64)>,
    /// Number of datagrams that contained only a probe.
    probes: u64,
}

impl SimulatedPath {
    fn new(path: Path, carries: usize) -> SimulatedPath {
        SimulatedPath {
            path,
            carries,
            sends: usize::MAX,
            lost_percent: 0,
            is_cut: false,
            round_trip_us: 2 * MS,
            rng: Rng::new(1),
            now: Time(SECOND),
            answers: Vec::new(),
            probes: 0,
        }
    }

    fn remote(carries: usize) -> SimulatedPath {
        SimulatedPath::new(path("10.0.0.1:1", "10.0.0.2:1", DatagramLimits::WHOLE), carries)
    }

    fn loopback(carries: usize) -> SimulatedPath {
        SimulatedPath::new(path("127.0.0.1:1", "127.0.0.1:2", DatagramLimits::WHOLE), carries)
    }

    fn is_lost(&mut self) -> bool {
        self.rng.between(0, 99) < self.lost_percent
    }

    fn send(&mut self, bytes: usize, number: Option<u64>) {
        if bytes > self.sends {
            return self.path.on_rejected(bytes, self.now);
        }
        let arrives = bytes <= self.carries && !self.is_cut && !self.is_lost() && !self.is_lost();
        if let Some(number) = number.filter(|_| arrives) {
            self.answers.push((self.now.plus(self.round_trip_us), number));
        }
    }

    /// Advances the time by 1 ms and sends a datagram of this length, or of the current maximum
    /// length if that is less.
    fn step(&mut self, bytes: usize) {
        self.now = self.now.plus(MS);
        let now = self.now;
        let (due, later) = self.answers.drain(..).partition(|(at, _)| *at <= now);
        self.answers = later;
        let due: Vec<(Time, u64)> = due;
        due.into_iter().for_each(|(_, number)| self.path.on_answer(number, now));
        let bytes = bytes.min(self.path.bytes());
        let mark = self.path.mark(frame_limit(bytes), now);
        self.send(bytes, mark);
        if let Some(Probe { number, bytes }) = self.path.poll(now) {
            self.probes += 2;
            self.send(bytes, Some(number));
            self.send(60, Some(number + 1));
        }
    }

    /// Sends a datagram of this length every millisecond for `time_us` microseconds.
    fn run(&mut self, time_us: u64, bytes: usize) {
        let end = self.now.plus(time_us);
        while self.now < end {
            self.step(bytes);
        }
    }
}

#[test]
fn only_loopback_starts_with_long_datagrams() {
    let first = |from, to| path(from, to, DatagramLimits::WHOLE).bytes();
    assert_eq!(first("127.0.0.1:1", "127.8.0.1:2"), LOOPBACK_DATAGRAM);
    assert_eq!(first("[::1]:1", "[::1]:2"), LOOPBACK_DATAGRAM);
    assert_eq!(first("[::ffff:127.0.0.1]:1", "127.0.0.1:2"), LOOPBACK_DATAGRAM);
    assert_eq!(first("127.0.0.1:1", "10.0.0.1:2"), BASE_BYTES);
    assert_eq!(first("0.0.0.0:1", "127.0.0.1:2"), BASE_BYTES);
}

#[test]
fn each_path_reaches_the_largest_size_that_it_supports() {
    for (carries, found) in
        [(512, 512), (1_199, 512), (1_252, 1_200), (1_400, 1_400), (1_472, 1_452), (8_972, 8_900)]
    {
        for mut world in [SimulatedPath::remote(carries), SimulatedPath::loopback(carries)] {
            world.run(5 * SECOND, 60_000);
            assert_eq!(world.path.bytes(), found, "{carries} bytes arrive");
        }
    }
}

#[test]
fn the_configured_limit_is_never_exceeded() {
    for (limit, found) in [(512, 512), (1_000, 1_000), (1_300, 1_300), (20_000, 20_000)] {
        for (from, to) in [("10.0.0.1:1", "10.0.0.2:1"), ("127.0.0.1:1", "127.0.0.1:2")] {
            let path = path(from, to, DatagramLimits::all(limit));
            assert!(path.bytes() <= limit);
            let mut world = SimulatedPath::new(path, usize::MAX);
            world.run(SECOND, 60_000);
            assert_eq!(world.path.bytes(), found);
        }
    }
}

/// Found by the simulator: the path supported none of the usual sizes. It took a second to find
/// this out, because the sizes were tested one after the other.
#[test]
fn one_failed_test_is_enough_for_any_path() {
    let mut world = SimulatedPath::loopback(1_000);
    let started_at = world.now;
    while world.path.bytes() > 1_000 {
        world.step(60_000);
    }
    let took_us = world.now.since(started_at);
    assert!(took_us < 700 * MS, "{took_us} us");
    world.run(5 * SECOND, 60_000);
    assert_eq!(world.path.bytes(), LEAST_BYTES);
    world.carries = usize::MAX;
    world.run(10 * SECOND, 60_000);
    assert_eq!(world.path.bytes(), LOOPBACK_DATAGRAM, "the size never increases again");
}

/// Found by the simulator: each attempt waited 200 ms after the round trips had varied, although
/// the short probes were answered within milliseconds.
#[test]
fn a_varying_round_trip_does_not_delay_the_reduction() {
    let mut world = SimulatedPath::remote(8_972);
    for step in 0..5_000 {
        world.round_trip_us = if step / 500 % 2 == 0 { 2 * MS } else { 180 * MS };
        world.step(8_900);
    }
    assert_eq!(world.path.bytes(), 8_900);
    world.round_trip_us = 2 * MS;
    world.carries = 1_252;
    let started_at = world.now;
    while world.path.bytes() > 1_252 {
        world.step(8_900);
    }
    let took_us = world.now.since(started_at);
    assert!(took_us < 900 * MS, "{took_us} us");
}

/// Found by a review: each test ended before its first answer arrived, so nothing was measured.
#[test]
fn the_size_is_reduced_on_a_new_route_with_a_much_longer_round_trip() {
    let mut world = SimulatedPath::remote(1_472);
    world.run(SECOND, 8_900);
    (world.carries, world.round_trip_us) = (1_300, 600 * MS);
    world.run(20 * SECOND, 8_900);
    assert_eq!(world.path.bytes(), BASE_BYTES);
}

/// The computer is suspended while an answer is in transit. Longer timeouts would delay the detection
/// of lost datagrams.
#[test]
fn a_suspension_does_not_change_the_round_trip_time() {
    for polls_first in [false, true] {
        let mut path = path("10.0.0.1:1", "10.0.0.2:1", DatagramLimits::WHOLE);
        let number = path.mark(frame_limit(1_200), Time(SECOND)).expect("a mark");
        let resumed_at = Time(5 * SECOND);
        if polls_first {
            path.poll(resumed_at);
        }
        path.on_answer(number, resumed_at);
        assert_eq!(path.round_trip_us(), 0, "{polls_first}");
    }
}

/// The path stops carrying long datagrams, and most datagrams still arrive, because they are
/// shorter. Their answers must not count for the long ones.
#[test]
fn shorter_datagrams_do_not_hide_the_loss_of_longer_ones() {
    let mut world = SimulatedPath::remote(1_472);
    world.run(3 * SECOND, 1_452);
    world.carries = 1_252;
    let started_at = world.now;
    while world.path.bytes() > 1_252 {
        (0..20).for_each(|_| world.step(800));
        world.step(1_452);
    }
    let took_us = world.now.since(started_at);
    assert!(took_us < 1_500 * MS, "{took_us} us");
}

/// Pitfall: long-datagrams-dropped.
#[test]
fn the_size_is_reduced_within_two_seconds_when_long_datagrams_are_dropped() {
    let mut world = SimulatedPath::remote(8_972);
    world.run(3 * SECOND, 8_900);
    assert_eq!(world.path.bytes(), 8_900);
    assert_eq!(world.path.take_reduced(world.now), None);
    world.carries = 1_252;
    world.run(2 * SECOND, 8_900);
    assert_eq!(world.path.bytes(), BASE_BYTES);
    world.run(SECOND, 8_900);
    assert_eq!(world.path.take_reduced(world.now), Some(8_900));
    // The path supports long datagrams again.
    world.carries = 8_972;
    world.run(10 * SECOND, 8_900);
    assert_eq!(world.path.bytes(), 8_900);
}

/// Pitfall: long-datagrams-dropped.
#[test]
fn the_size_is_reduced_immediately_when_the_system_rejects_a_datagram() {
    let mut world = SimulatedPath::loopback(usize::MAX);
    world.sends = 9_216;
    world.step(20_000);
    assert!(world.path.bytes() <= 9_216, "{} bytes", world.path.bytes());
    world.run(SECOND, 20_000);
    assert_eq!(world.path.bytes(), 8_900);
    assert_eq!(world.path.take_reduced(world.now), None, "longer datagrams never arrived");
}

#[test]
fn an_unreachable_peer_does_not_change_the_size() {
    let mut world = SimulatedPath::remote(1_472);
    world.run(3 * SECOND, 1_452);
    world.is_cut = true;
    world.run(60 * SECOND, 1_452);
    assert_eq!(world.path.bytes(), 1_452);
}

/// Random loss of 10% of all datagrams must almost never reduce the size.
#[test]
fn random_losses_do_not_change_the_size() {
    let mut short_us = 0;
    for seed in 0..20 {
        let mut world = SimulatedPath::remote(1_472);
        world.rng = Rng::new(seed);
        world.lost_percent = 10;
        world.run(5 * SECOND, 1_452);
        for _ in 0..60_000 {
            world.step(1_452);
            short_us += if world.path.bytes() < 1_452 { MS } else { 0 };
        }
    }
    assert!(short_us < 60 * SECOND, "reduced for {short_us} us of 20 minutes");
}

/// No probes are sent without long datagrams, and few while a larger size keeps failing.
#[test]
fn probes_are_rare() {
    let mut world = SimulatedPath::remote(1_472);
    world.run(60 * SECOND, 400);
    assert_eq!(world.probes, 0);
    world.run(900 * SECOND, 1_452);
    assert!(world.probes < 200, "{} probes in a quarter of an hour", world.probes);
}

#[test]
fn datagrams_that_arrive_on_all_paths_have_no_mark() {
    let mut path = SimulatedPath::remote(0).path;
    assert_eq!(path.mark(frame_limit(LEAST_BYTES), Time(0)), None);
    assert!(path.mark(frame_limit(LEAST_BYTES + 1), Time(0)).is_some());
}

/// The network may duplicate and delay answers.
#[test]
fn an_answer_from_an_earlier_test_does_not_confirm_a_larger_size() {
    let mut path = SimulatedPath::remote(0).path;
    let mark = path.mark(frame_limit(BASE_BYTES), Time(0)).expect("a mark");
    path.on_answer(mark, Time(MS));
    let probe = path.poll(Time(MS)).expect("the search starts");
    path.on_answer(mark, Time(2 * MS));
    assert_eq!(path.bytes(), BASE_BYTES);
    path.on_answer(probe.number, Time(2 * MS));
    assert_eq!(path.bytes(), 1_400);
}

/// The system rejects each probe at once, so each search needs one pair of probes.
#[test]
fn the_pause_between_failed_searches_doubles_up_to_ten_minutes() {
    let mut path = SimulatedPath::remote(0).path;
    let mut searched_at = Vec::new();
    for second in 0..2_500 {
        let now = Time(second * SECOND);
        if let Some(mark) = path.mark(frame_limit(BASE_BYTES), now) {
            path.on_answer(mark, now);
        }
        if let Some(probe) = path.poll(now) {
            path.on_rejected(probe.bytes, now);
            searched_at.push(second);
        }
    }
    let pauses = Vec::from_iter(searched_at.windows(2).map(|pair| pair[1] - pair[0]));
    assert_eq!(pauses, [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 600, 600]);
}

/// The search for 8,900 bytes has failed for a minute, so the next one is far away.
#[test]
fn a_reduction_restarts_the_search_and_causes_one_warning() {
    let mut world = SimulatedPath::remote(1_472);
    world.run(80 * SECOND, 8_900);
    world.carries = 1_000;
    let mut warnings = Vec::new();
    for _ in 0..5_000 {
        world.step(8_900);
        warnings.extend(world.path.take_reduced(world.now));
    }
    assert_eq!((world.path.bytes(), warnings), (LEAST_BYTES, vec![1_452]));
    world.carries = 1_472;
    world.run(5 * SECOND, 8_900);
    assert_eq!(world.path.bytes(), 1_452);
}

#[test]
fn probes_have_the_requested_length_and_one_encoding() {
    let mut part = Vec::new();
    put_probe(300, 50, &mut part);
    assert_eq!((part.len(), decode_probe(&part)), (50, Ok(300)));
    part[20] = 1;
    assert_eq!(decode_probe(&part), Err(DecodeError::Malformed));
    part.clear();
    put_probe(300, 0, &mut part);
    assert_eq!((part.len(), decode_probe(&part)), (3, Ok(300)));
    part.clear();
    let answer = ProbeAnswer { number: 300, buffer_kib: 416 };
    put_answer(answer, &mut part);
    assert_eq!(decode_answer(&part), Ok(answer));
    part.push(0);
    assert_eq!(decode_answer(&part), Err(DecodeError::Trailing));
}

proptest! {
    /// The size stays within its limits for any answers and any rejected datagrams.
    #[test]
    fn arbitrary_answers_keep_the_size_within_its_limits(
        numbers in proptest::collection::vec((0..40u64, 0..70_000usize, 0..300u64), 0..200),
    ) {
        let mut path = path("10.0.0.1:1", "10.0.0.2:1", DatagramLimits::WHOLE);
        let mut now = Time(0);
        for (number, bytes, later) in numbers {
            now = now.plus(later * MS);
            path.mark(frame_limit(path.bytes()), now);
            path.poll(now);
            path.on_answer(number, now);
            if bytes % 7 == 0 {
                path.on_rejected(bytes, now);
            }
            prop_assert!((LEAST_BYTES..=8_900).contains(&path.bytes()));
        }
        path.on_answer(u64::MAX, now);
    }
}

/// A test takes at most 950 ms until the round trip is measured. The guide states this limit.
#[test]
fn the_size_adapts_if_round_trips_take_up_to_900_ms() {
    for (carries, found) in [(1_000, 512), (1_472, 1_452)] {
        let mut world = SimulatedPath::remote(carries);
        world.round_trip_us = 900 * MS;
        world.run(60 * SECOND, 60_000);
        assert_eq!(world.path.bytes(), found, "{carries} bytes arrive");
    }
}

/// Found by a review. When the peer resumes, it answers the probes in its socket.
#[test]
fn a_suspended_peer_does_not_change_the_round_trip_time() {
    for suspended_ms in [400, 1_000, 3_000] {
        let mut world = SimulatedPath::remote(8_972);
        world.run(2 * SECOND, 8_900);
        let resumes_at = world.now.plus(suspended_ms * MS);
        while world.now < resumes_at {
            world.round_trip_us = resumes_at.since(world.now) + 2 * MS;
            world.step(8_900);
        }
        world.round_trip_us = 2 * MS;
        world.run(20 * MS, 8_900);
        let round_trip_us = world.path.round_trip_us();
        assert!(round_trip_us < 50 * MS, "{round_trip_us} us after {suspended_ms} ms");
    }
}
