//! A network with delay, jitter and loss, on which nothing may be taken for a failure.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::ensure;
use stor_tests::cluster::{self, CLIENT, STORAGE};
use stor_tests::nemesis::Scenario;
use stor_tests::network::Network;
use stor_tests::skip;

/// The events that show a false alarm.
const ALARMS: [&str; 6] = [
    "replica-removed",
    "replica-slow",
    "node-offline",
    "node-lost",
    "volume-fenced",
    "engine-restarted",
];

#[test]
fn delay_jitter_and_loss_raise_no_false_alarm() -> anyhow::Result<()> {
    if let Some(missing) = Network::missing() {
        skip::skipped("a lossy network between machines", &missing);
        return Ok(());
    }
    let length = Duration::from_mins(super::env_number("STOR_FAULTS_MINUTES")?.unwrap_or(1));
    cluster::with_machines(|cluster| {
        let scenarios = [
            Scenario::start(cluster, 0, &STORAGE)?,
            Scenario::start(cluster, 1, &["s1", "s2"])?,
        ];
        let events = || cluster.run(cluster.client().events(0));
        let (network, earlier) = (cluster.network()?, events()?.len());
        let before = network.tcp_segments(CLIENT)?;
        network.impair()?;
        let start = Instant::now();
        while start.elapsed() < length {
            scenarios.iter().try_for_each(|one| one.workload.wait_for(100))?;
        }
        let after = network.tcp_segments(CLIENT)?;
        let (sent, repeated) = (after.0 - before.0, after.1 - before.1);
        let mut alarms = BTreeMap::<_, Vec<_>>::new();
        for event in events()?.into_iter().skip(earlier) {
            if ALARMS.contains(&event.kind.as_str()) {
                alarms.entry(event.kind).or_default().push(event.message);
            }
        }
        println!("{repeated} of {sent} segments were retransmitted");
        ensure!(repeated > sent / 200, "the network has lost too little");
        ensure!(alarms.is_empty(), "{alarms:#?}");
        for scenario in &scenarios {
            let result = scenario.finish(CLIENT)?;
            println!(
                "{} requests, the longest of {:.1?}",
                result.completed, result.max_latency
            );
        }
        Ok(())
    })
}
