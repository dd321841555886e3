//! Cloning a volume is a single request. Whichever process crashes, the clone is completed or rolled back,
//! and no temporary snapshot remains.

use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, anyhow, ensure};
use stor_api::calls;
use stor_api::client::Filter;
use stor_api::objects::{RestoreSpec, SnapshotState};
use stor_tests::cluster::{CLIENT, Cluster, Setup};
use stor_tests::volume::{SIZE, Volume};
use stor_tests::{process, wait};

use super::consistency::delete_all_and_check_no_leaks;

/// Waits until the clone is completed or rolled back, and returns whether the volume exists. The snapshot of
/// a failed clone stays listed for a minute. With `ignore_failed`, this function does not wait for its
/// removal.
fn wait_for_clone(cluster: &Cluster, name: &str, ignore_failed: bool) -> anyhow::Result<bool> {
    wait::that(
        wait::LONG,
        &format!("the clone {name} is created or rolled back"),
        || {
            let remaining = cluster.run(cluster.client().snapshots(&Filter::default()))?;
            let failed = remaining.iter().all(|one| one.state == SnapshotState::Failed);
            Ok(if remaining.is_empty() || (ignore_failed && failed) {
                Ok(())
            } else {
                Err(format!("{remaining:?}"))
            })
        },
    )?;
    let all = cluster.run(cluster.client().volumes(&Filter::default()))?;
    Ok(all.iter().any(|volume| volume.name == name))
}

#[test]
fn clone_is_atomic_under_crashes() -> anyhow::Result<()> {
    let name = "clone_is_atomic_under_crashes";
    super::with_setup(name, Setup::THREE_CONTROLLERS, |cluster| {
        let volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        let medium = volume.attach_socket()?;
        let history = volume.fill(&medium, 256)?;
        let mut created = 0;
        for (round, delay) in [0_u64, 20, 50, 100, 150, 250, 400, 700].into_iter().enumerate() {
            let name = format!("copy{round}");
            let mut child = Command::new(cluster.program("storctl"))
                .args(["volume", "create", &name, "--from-volume", "db1"])
                .env("STOR_URL", cluster.client().urls().join(","))
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()?;
            // The delay counts from the request, however long a busy machine takes to start the client.
            wait::until(wait::LONG, "the clone is requested", || {
                let temporary =
                    cluster.run(cluster.client().snapshot("db1", &stor_api::name::of_clone(&name)));
                Ok(temporary.is_ok() || Volume::of(cluster, &name).get().is_ok())
            })?;
            std::thread::sleep(Duration::from_millis(delay));
            // Kill the client. In some rounds, also kill the leader or a node that stores the clone.
            child.kill()?;
            child.wait()?;
            let victim = match round % 3 {
                0 => None,
                1 => Some(cluster.leader()?),
                _ => Some("s2".to_owned()),
            };
            if let Some(victim) = &victim {
                cluster.kill(&[victim])?;
                cluster.start_again(&[victim])?;
            }
            if wait_for_clone(cluster, &name, true)? {
                created += 1;
                let clone = Volume::of(cluster, &name);
                super::restore_placement::wait_for_moves(&clone)?;
                clone.check_replicas_identical()?;
                clone.verify_replicas(&history)?;
            }
            volume.wait_in_sync()?;
            cluster.wait_healthy()?;
        }
        println!("{created} of 8 clones were created");
        ensure!(created > 0, "no clone was created");
        volume.detach(CLIENT)?;
        delete_all_and_check_no_leaks(cluster)
    })
}

/// Cordons a node that the clone `wide` needs, after the request and before its snapshot. Returns how `storctl` ends.
fn clone_while_a_node_is_cordoned(cluster: &Cluster) -> anyhow::Result<(i32, String)> {
    let holder = cluster.pid("s1").context("s1 does not run")?;
    process::pause(holder, &cluster.dir())?;
    std::thread::scope(|scope| {
        let client = scope
            .spawn(|| cluster.storctl(&["volume", "create", "wide", "--from-volume=db1", "--replicas=3"]));
        let cordoned = wait::until(wait::LONG, "the clone is requested", || {
            Ok(cluster
                .run(cluster.client().snapshot("db1", "clone-wide"))
                .is_ok())
        })
        .and_then(|()| cluster.storctl_line("node cordon s3"));
        process::resume(holder, &cluster.dir())?;
        cordoned?;
        let (status, _, stderr) = client.join().map_err(|_| anyhow!("the client panicked"))??;
        Ok((status, stderr))
    })
}

#[test]
fn clone_that_cannot_be_placed_is_rolled_back() -> anyhow::Result<()> {
    // Still long enough for storctl to read the reason on a busy machine.
    let setup = Setup::ONE_CONTROLLER.with_timeouts("failed-clone-retention=15");
    super::with_setup("clone_that_cannot_be_placed_is_rolled_back", setup, |cluster| {
        let _volume = Volume::create(cluster, "db1", SIZE, &["s1", "s2"])?;
        // A clone inherits the tag of its source.
        cluster.storctl_line("pool set sp01 --node s3 --tag for-db1")?;
        let request = ["volume", "create", "wide", "--from-volume=db1", "--replicas=5"];
        for mode in [&["--dry-run"][..], &[]] {
            let (status, _, stderr) = cluster.storctl(&[&request[..], mode].concat())?;
            ensure!(
                status != 0 && stderr.contains("cannot create volume wide as a clone of volume db1"),
                "{status} {stderr}"
            );
        }
        ensure!(
            cluster
                .run(cluster.client().snapshots(&Filter::default()))?
                .is_empty()
        );
        let (status, stderr) = clone_while_a_node_is_cordoned(cluster)?;
        ensure!(
            status == 1 && stderr.contains("cannot create volume wide from snapshot"),
            "{status} {stderr}"
        );
        let spec = RestoreSpec {
            name: "db2".to_owned(),
            replicas: Some(2),
            ..RestoreSpec::default()
        };
        // Repeating the request creates only one clone.
        cluster.run(cluster.client().send(calls::clone_volume("db1", &spec)))?;
        cluster.run(cluster.client().send(calls::clone_volume("db1", &spec)))?;
        let (status, stdout, stderr) = cluster.storctl(&[
            "volume",
            "create",
            "db2",
            "--from-volume",
            "db1",
            "--replicas",
            "2",
            "--if-exists=keep",
        ])?;
        ensure!(status == 0, "{stdout}{stderr}");
        let (status, _, stderr) = cluster.storctl(&["volume", "create", "db1", "--from-volume", "db2"])?;
        ensure!(status == 4, "{status} {stderr}");
        // The failed clone is removed when its retention time is over.
        ensure!(
            !wait_for_clone(cluster, "wide", false)?,
            "the clone with three replicas exists"
        );
        ensure!(wait_for_clone(cluster, "db2", false)?);
        delete_all_and_check_no_leaks(cluster)
    })
}
