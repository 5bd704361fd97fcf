//! Runs a member with the shared structures: `member CONFIG NAME`. It takes numbers from the queue
//! `numbers`, and stores their squares in the map `squares`, while it holds the lock `squares`.

use kontiki::shared::{Shared, SharedClient};
use kontiki::{BoxError, Config, RaftNode};

fn main() -> Result<(), BoxError> {
    let [_, path, name] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: member CONFIG NAME".into());
    };
    let node = RaftNode::new(Config::load(path)?.state_machine(|_| Shared::default()), name)?;
    node.start()?;
    let shared = SharedClient::new(&node);
    loop {
        let job = shared.queue::<u64>("numbers").take().wait()?;
        let guard = shared.lock("squares").acquire().wait()?;
        shared.map("squares").put(&job.to_string(), &job.pow(2)).wait()?;
        guard.release().wait()?;
        job.done().wait()?;
    }
}
