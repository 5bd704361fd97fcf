//! How clients wait for a reply.

/// Includes the library's own implementation, so that both behave the same.
#[path = "../../../src/threads/spin_wait.rs"]
#[allow(dead_code)] // used by the tests of the library
mod spin_wait;
#[path = "../../../src/threads/yielding.rs"]
#[allow(dead_code)] // used by the tests of the library
pub mod yielding;

use std::time::Duration;

use self::spin_wait::SpinWait;

/// The same limit as for the clients of the library.
const MAX_SPIN_TIME: Duration = Duration::from_micros(400);

/// Waits like a client of the library: polls `try_get` for a short time and then calls `park`,
/// which blocks.
pub fn poll_then_park<T>(mut try_get: impl FnMut() -> Option<T>, park: impl FnOnce() -> T) -> T {
    if let Some(answer) = try_get() {
        return answer;
    }
    let mut spin_wait = SpinWait::start(MAX_SPIN_TIME);
    while spin_wait.spin(None) {
        if let Some(answer) = try_get() {
            return answer;
        }
    }
    let answer = park();
    spin_wait.finish();
    answer
}
