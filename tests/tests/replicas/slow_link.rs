//! A replica behind a slow link: its exclusion, its return and its replacement, all with the default delays.

use std::time::Instant;

use anyhow::ensure;
use stor_api::calls;
use stor_api::objects::PoolChange;
use stor_tests::cluster::{CLIENT, Cluster, POOL, machine_of};
use stor_tests::volume::{self, Volume};
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

use crate::nodes::stalls::on_machines;

/// The writer's requests take about 300 ms at this rate.
const SLOW_KBITS: u32 = 450;

/// Slows down s2, and waits for the event.
fn slow_down(cluster: &Cluster, writer: &Writer) -> anyhow::Result<()> {
    print_rate("before", writer, 2000)?;
    cluster.network()?.throttle(&machine_of("s2"), Some(SLOW_KBITS))?;
    let start = Instant::now();
    print_rate("slow", writer, 100)?;
    wait::until(wait::LONG, "s2 is recorded as slow", || {
        let events = cluster.run(cluster.client().events(0))?;
        Ok(events
            .iter()
            .any(|event| event.kind == "replica-slow" && event.message.contains("node s2")))
    })?;
    println!("found after {:?}", start.elapsed());
    Ok(())
}

fn print_rate(state: &str, writer: &Writer, writes: u32) -> anyhow::Result<()> {
    let start = Instant::now();
    writer.wait_for(writes.into())?;
    println!(
        "{state}: {:.0} writes/s",
        f64::from(writes) / start.elapsed().as_secs_f64()
    );
    Ok(())
}

#[test]
fn slow_replica_is_excluded_until_it_recovers() -> anyhow::Result<()> {
    on_machines("an excluded replica", |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2", "s3"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        slow_down(cluster, &writer)?;
        volume.wait_membership("s2", false)?;
        print_rate("excluded", &writer, 2000)?;
        wait::until(wait::LONG, "the health check explains the exclusion", || {
            Ok(cluster
                .wait_check("REPLICA_SLOW")?
                .remedy
                .contains("storctl replica resync db1"))
        })?;
        let description = cluster.storctl_ok(&["volume", "describe", "db1"])?;
        println!("{description}");
        ensure!(description.contains("slow)"));
        cluster.network()?.throttle(&machine_of("s2"), None)?;
        volume.wait_membership("s2", true)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn excluded_replica_returns_when_another_fails() -> anyhow::Result<()> {
    on_machines("a slow replica that is needed", |cluster| {
        // The size keeps the resync over the slow link short.
        let volume = Volume::create(cluster, "db1", 1 << 20, &["s1", "s2", "s3"])?;
        let medium = volume.attach_socket()?;
        cluster.network()?.throttle(&machine_of("s2"), Some(6000))?;
        wait::until(wait::LONG, "s2 is excluded", || {
            volume.fill(&medium, 256)?;
            Ok(volume
                .get()?
                .replicas
                .iter()
                .any(|replica| !replica.in_sync && replica.reason == "slow"))
        })?;
        cluster.kill(&["s3"])?;
        let history = volume.fill(&medium, 256)?;
        volume.wait_membership("s2", true)?;
        cluster.network()?.throttle(&machine_of("s2"), None)?;
        cluster.start_again(&["s3"])?;
        volume.verify_and_detach(CLIENT, &medium, history)
    })
}

#[test]
fn slow_one_of_two_replicas_stays_until_its_replacement_is_in_sync() -> anyhow::Result<()> {
    on_machines("a replaced slow replica", |cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let tags = PoolChange {
            tags: Some(vec!["for-db1".to_owned()]),
            overprovision: None,
        };
        cluster.run(cluster.client().send(calls::change_pool(POOL, "s3", &tags)))?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        slow_down(cluster, &writer)?;
        wait::until(2 * wait::LONG, "s2 has no replica", || {
            Ok(volume.get()?.replicas.iter().all(|replica| replica.node != "s2"))
        })?;
        let events = cluster.run(cluster.client().events(0))?;
        let mut kinds = events.iter().map(|event| event.kind.as_str());
        let first = kinds.find(|kind| ["replica-added", "replica-removed", "replica-left"].contains(kind));
        ensure!(first == Some("replica-added"), "{events:#?}");
        print_rate("replaced", &writer, 2000)?;
        cluster.network()?.throttle(&machine_of("s2"), None)?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}
