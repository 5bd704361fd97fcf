//! A leader is fast on a long path, although it loses some datagrams at random.

use super::*;

/// Returns a cluster with uplinks of 400 Mbit/s, round trips of 40 ms, and a loss rate of 1 %.
fn on_long_paths(size: usize) -> Load {
    let mut load = Load::on_slow_links(size, 400, 40);
    load.wait(SECOND);
    load.set_routes(40, 1);
    load
}

/// Found by the benchmark: after the first loss, the window grew by only 4 % per round trip.
#[test]
fn the_rate_grows_quickly_although_a_loss_has_ended_slow_start() {
    let mut load = on_long_paths(2);
    load.run(1);
    let usage = load.run(1);
    assert!(usage.percent >= 25, "{usage:?}");
}

/// Found by the benchmark: the paths took turns to yield, and lost most of their windows each time.
#[test]
#[cfg_attr(debug_assertions, ignore = "takes long in a debug build")]
fn the_rate_does_not_collapse_when_a_follower_falls_behind() {
    let mut load = on_long_paths(3);
    load.run(2);
    let percents = [(); 8].map(|()| load.run(2).percent);
    assert!(percents.iter().all(|percent| *percent >= 50), "{percents:?}");
}
