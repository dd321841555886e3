//! Failures of the leader controller at critical moments.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::client::Filter;
use stor_tests::cluster::{self, CLIENT, CONTROLLERS, Cluster};
use stor_tests::volume::{self, Volume};
use stor_tests::writer::{OnLoss, Writer};
use stor_tests::{process, wait};

/// Number of concurrent clients, and of volumes that each creates.
const CLIENTS: usize = 3;
const CREATES: usize = 15;

/// Names and ids of the volumes whose creation was acknowledged.
type Acknowledged = Arc<Mutex<BTreeMap<String, String>>>;

fn acknowledged_so_far(acknowledged: &Acknowledged) -> BTreeMap<String, String> {
    acknowledged.lock().unwrap().clone()
}

async fn create_all(
    client: stor_api::client::Client,
    number: usize,
    acknowledged: Acknowledged,
) -> anyhow::Result<()> {
    for count in 0..CREATES {
        let name = format!("v{number}-{count}");
        let created = client
            .send(calls::create_volume(&volume::spec(&name, 1 << 20)))
            .await?;
        ensure!(
            created.name == name,
            "requested {name}, but the response names {}",
            created.name
        );
        acknowledged.lock().unwrap().insert(name, created.id);
    }
    Ok(())
}

#[test]
fn acknowledged_creates_apply_exactly_once_across_leader_crash() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let acknowledged = Acknowledged::default();
        let clients: Vec<_> = (0..CLIENTS)
            .map(|number| {
                let call = create_all(cluster.client().clone(), number, Arc::clone(&acknowledged));
                cluster.spawn(call)
            })
            .collect();
        let leader = cluster.leader()?;
        wait::until(wait::LONG, "some creates are acknowledged", || {
            Ok(acknowledged_so_far(&acknowledged).len() >= CLIENTS * CREATES / 4)
        })?;
        cluster.kill(&[&leader])?;
        println!(
            "the leader {leader} was killed after {} acknowledged creates",
            acknowledged_so_far(&acknowledged).len()
        );
        for client in clients {
            cluster.run(client)??;
        }
        let acknowledged = acknowledged_so_far(&acknowledged);
        ensure!(
            acknowledged.len() == CLIENTS * CREATES,
            "{} creates were acknowledged",
            acknowledged.len()
        );
        check_created_exactly_once(cluster, &acknowledged)?;
        // Repeating a create returns the same volume.
        for (name, id) in &acknowledged {
            let again = cluster.run(
                cluster
                    .client()
                    .send(calls::create_volume(&volume::spec(name, 1 << 20))),
            )?;
            ensure!(
                again.id == *id,
                "the id of {name} changed from {id} to {}",
                again.id
            );
        }
        cluster.start_again(&[&leader])?;
        cluster.wait_healthy()?;
        check_created_exactly_once(cluster, &acknowledged)
    })
}

fn check_created_exactly_once(
    cluster: &Cluster,
    acknowledged: &BTreeMap<String, String>,
) -> anyhow::Result<()> {
    let listed = cluster.run(cluster.client().volumes(&Filter::default()))?;
    let found: BTreeMap<String, String> = listed.iter().map(|v| (v.name.clone(), v.id.clone())).collect();
    ensure!(found.len() == listed.len(), "a name is listed twice: {listed:?}");
    ensure!(
        found == *acknowledged,
        "acknowledged: {acknowledged:?}\nlisted: {found:?}"
    );
    let events = cluster.run(cluster.client().events(0))?;
    for name in acknowledged.keys() {
        let object = format!("volume/{name}");
        let times = events
            .iter()
            .filter(|event| event.object == object && event.kind == "volume-created")
            .count();
        ensure!(times == 1, "{name} was created {times} times");
    }
    Ok(())
}

/// The kernel of a hung controller still accepts connections, and the others name it as the leader until they
/// have elected a new one. Meanwhile states may be reported as unknown, but never as failed.
#[test]
fn hung_leader_is_replaced_without_reporting_volume_failure() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;
        let leader = cluster.leader()?;
        let pid = cluster.pid(&leader).context("the leader is not running")?;
        process::pause(pid, &cluster.scratch())?;
        cluster.kill(&["s1"])?;
        let others = CONTROLLERS.into_iter().filter(|name| *name != leader);
        let others: Vec<_> = others
            .map(|name| cluster.client_of(name))
            .collect::<Result<_, _>>()?;
        let removed = wait::that(wait::LONG, "s1 is ejected and all other nodes are online", || {
            let Ok(status) = cluster.run(others[0].status()) else {
                return Ok(Err("no response".to_owned()));
            };
            let failed = status.checks.iter().find(|check| check.code == "VOLUME_FAILED");
            ensure!(failed.is_none(), "{failed:?}");
            let Ok(info) = cluster.run(others[0].volume("db1")) else {
                return Ok(Err("no response".to_owned()));
            };
            let ejected = info
                .replicas
                .iter()
                .any(|replica| replica.node == "s1" && !replica.in_sync);
            let online = status.nodes.storage_online == 2 && status.nodes.diskless_online == 1;
            Ok(if ejected && online {
                Ok(())
            } else {
                Err(format!("{status:?}"))
            })
        });
        println!("{leader} hung, s1 down: longest wait {:?}", writer.max_latency());
        process::resume(pid, &cluster.scratch())?;
        removed?;
        writer.wait_for(200)?;
        cluster.start_again(&["s1"])?;
        volume.wait_in_sync()?;
        cluster.wait_healthy()?;
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}

#[test]
fn leader_crash_during_replica_ejection_loses_no_write() -> anyhow::Result<()> {
    cluster::with_three_controllers(|cluster| {
        let volume = Volume::create(cluster, "db1", volume::SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let writer = Writer::start(&medium, OnLoss::Fail)?;
        writer.wait_for(200)?;

        for pause in [0, 450, 550] {
            let leader = cluster.leader()?;
            cluster.kill(&["s1"])?;
            // The engine declares a replica unreachable after half a second. Kill the leader before, during
            // and after the proposal to eject the replica.
            std::thread::sleep(Duration::from_millis(pause));
            cluster.kill(&[&leader])?;
            writer.wait_for(200)?;
            println!(
                "s1 killed, and the leader {leader} {pause} ms later: longest wait {:?}",
                writer.max_latency()
            );
            volume.wait_membership("s1", false)?;
            cluster.start_again(&[&leader, "s1"])?;
            volume.wait_in_sync()?;
            cluster.wait_healthy()?;
        }
        volume.verify_and_detach(CLIENT, &medium, writer.stop()?)
    })
}
