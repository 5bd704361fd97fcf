//! `fork` copies a node into another process, but not its threads. In that process, `start` and all
//! requests return an error.

use crate::common::child::child;

/// Programs may become daemons after they have created a node.
/// Pitfall: forked-process.
#[test]
fn calls_return_an_error_in_a_forked_process() {
    // The output ends when the forked process exits.
    let output = child("daemon").output().expect("the program runs");
    let (out, err) =
        (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(out.contains("all calls have returned"), "{out}{err}");
}
