//! Remote clients hold locks while all nodes pause.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use kontiki::shared::SharedClient;
use kontiki::{BoxError, Config, Remote};

use crate::Cluster;

const OUTAGE: Duration = Duration::from_secs(2);
/// After this time, each guard has either been renewed or lost.
const LEASE: Duration = Duration::from_secs(5);

pub fn print(cluster: &mut Cluster, clients: usize, rounds: usize) -> Result<(), BoxError> {
    cluster.settle()?;
    let config = Config::load(&cluster.file)?;
    let connect = |_| Ok(SharedClient::remote(&Remote::connect(&config)?));
    let clients = (0..clients).map(connect).collect::<Result<Vec<_>, BoxError>>()?;
    println!("round   lost locks   ms from the end of the outage to the last write");
    for round in 0..rounds {
        let acquire = |(number, client): (usize, &SharedClient)| {
            client.lock(format!("{round}/{number}")).acquire().wait()
        };
        let guards = clients.iter().enumerate().map(acquire).collect::<Result<Vec<_>, _>>()?;
        thread::sleep(OUTAGE);

        signal(cluster, "-STOP")?;
        thread::sleep(OUTAGE);
        signal(cluster, "-CONT")?;
        let start = Instant::now();
        let writes = clients.iter().map(|client| client.map("written").put("key", &round));
        kontiki::block_on(try_join_all(writes))??;
        let took = start.elapsed();

        thread::sleep(LEASE);
        let lost = guards.iter().filter(|guard| !guard.is_held()).count();
        println!("{round:5} {lost:12} {:8}", took.as_millis());
    }
    Ok(())
}

fn signal(cluster: &Cluster, signal: &str) -> Result<(), BoxError> {
    let ids = cluster.members.iter().map(|member| member.child.id().to_string());
    let status = Command::new("kill").arg(signal).args(ids).status()?;
    if status.success() { Ok(()) } else { Err("cannot signal the nodes".into()) }
}
