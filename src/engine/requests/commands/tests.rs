//! When commands are sent again. `engine/tests` contains the tests with whole clusters.

use super::*;
use crate::ids::{BootId, NodeId};

/// Long messages overlap if fragments are lost, so some message may always be arriving.
#[test]
fn a_delayed_check_repeats_only_the_commands_that_were_late_when_it_became_due() {
    let own = NodeInstance { node_id: NodeId(1), boot_id: BootId(1) };
    let mut commands = Commands::new(own, 9_000, 100);
    for retry_at in [Time(900), Time(1_050)] {
        let deadline = Deadline { at: Time(9_000), timeout_us: 9_000 };
        let delivery = Delivery { state: RequestState::Sent { retry_at }, attempts: 1 };
        let body = CommandBody::Encoded(Bytes::new());
        commands.push(PendingRequest::new((), deadline, CommandProgress { body, delivery }));
    }
    commands.retry_timer.start(100, Time(900));
    assert!(!commands.requeue_late(
        ProposalQueue::EMPTY,
        IncomingEntries::receiving_since(950),
        Time(1_000)
    ));
    assert!(commands.requeue_late(
        ProposalQueue::EMPTY,
        IncomingEntries::receiving_since(1_010),
        Time(1_200)
    ));
    let states = commands.commands.iter().flatten().map(|it| it.content.delivery.state);
    let expected = [RequestState::Queued, RequestState::Sent { retry_at: Time(1_050) }];
    assert_eq!(states.collect::<Vec<_>>(), expected);
}
