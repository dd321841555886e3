//! Data locality, and the unix socket to a local replica.

use anyhow::ensure;
use stor_tests::cluster::{CLIENT, Cluster, Setup};
use stor_tests::volume::Volume;
use stor_tests::wait;
use stor_tests::writer::{OnLoss, Writer};

/// Waits until `node` has accepted a connection on its data socket.
fn wait_for_local_connection(cluster: &Cluster, node: &str) -> anyhow::Result<()> {
    let directory = cluster.dir().join(node).display().to_string();
    wait::until(wait::LONG, "the engine uses the unix socket", || {
        let is_connected = |line: &str| line.split_whitespace().nth(5) == Some("03");
        let sockets = std::fs::read_to_string("/proc/net/unix")?;
        Ok(sockets
            .lines()
            .any(|line| is_connected(line) && line.contains(&directory) && line.ends_with("/data.sock")))
    })
}

#[test]
fn replica_follows_the_writer() -> anyhow::Result<()> {
    let cluster = &Cluster::start(Setup::ONE_CONTROLLER.with_timeouts("locality-delay=1"))?;
    let run = |line: &str| cluster.storctl_line(line);
    let shown = || run("volume describe v1");
    run("node cordon s3")?;
    run("class create near --locality best-effort")?;
    run("class set near --scrub-days 9")?;
    ensure!(run("class describe near")?.contains("best-effort"));
    run("volume create v1 64Mi --class near")?;
    let volume = Volume::of(cluster, "v1");
    volume.attach_socket()?;
    ensure!(shown()?.contains("has no pool"));
    volume.detach(CLIENT)?;

    ensure!(run("volume set v1 --property stor/locality=always").is_err());
    for (change, is_on) in [
        ("class set near --locality off", false),
        ("volume set v1 --property stor/locality=best-effort", true),
        ("volume set v1 --property stor/locality=off", false),
        ("class set near --locality best-effort", false),
        ("volume set v1 --property stor/locality=", true),
    ] {
        run(change)?;
        ensure!(
            shown()?.contains("not local: the volume is not in use") == is_on,
            "{change}"
        );
    }

    let medium = volume.medium(&volume.attach("s3", "socket", false)?)?;
    let writer = Writer::start(&medium, OnLoss::Fail)?;
    wait::until(wait::LONG, "the obstacle is shown", || {
        Ok(shown()?.contains("the node is cordoned"))
    })?;
    run("node uncordon s3")?;
    wait::until(wait::LONG, "the replica has moved", || {
        let now = cluster.run(cluster.client().volume("v1"))?;
        ensure!(
            now.replicas.iter().filter(|one| one.in_sync).count() >= 2,
            "{now:?}"
        );
        Ok(now.replicas.len() == 2 && now.locality.is_some_and(|status| status.local))
    })?;
    wait_for_local_connection(cluster, "s3")?;

    // A killed satellite leaves its socket file behind.
    cluster.kill(&["s3"])?;
    cluster.start_again(&["s3"])?;
    cluster.wait_healthy()?;
    wait_for_local_connection(cluster, "s3")?;
    volume.wait_in_sync()?;
    volume.verify_and_detach("s3", &medium, writer.stop()?)
}
