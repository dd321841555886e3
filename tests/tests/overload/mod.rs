//! Clients that want ten times more than a disk or a link can give, while nothing fails.

mod load;
mod tenants;

use anyhow::ensure;
use stor_tests::cluster::{self, CLIENT, Cluster, machine_of};
use stor_tests::disk_limit::DiskLimit;
use stor_tests::network::Network;
use stor_tests::skip;
use stor_tests::volume::Volume;

use self::load::{Load, NODES, check_no_failure_events};
use crate::backups::{MIB, digest, fill};

const HARD_DISK_IOPS: u32 = 150;
const SLOW_LINK_KBITS: u32 = 50_000;

fn on_machines(
    name: &str,
    missing: Option<String>,
    test: impl FnOnce(&mut Cluster) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    if let Some(missing) = Network::missing().or(missing) {
        skip::skipped(name, &missing);
        return Ok(());
    }
    cluster::with_machines(test)
}

#[test]
fn volumes_share_hard_disks_and_keep_their_replicas() -> anyhow::Result<()> {
    check_hard_disks(&NODES)
}

#[test]
fn replica_in_the_only_saturated_pool_is_not_slow() -> anyhow::Result<()> {
    check_hard_disks(&["s1"])
}

/// Slows down the disks of `nodes`, and overloads them with small writes.
fn check_hard_disks(nodes: &[&str]) -> anyhow::Result<()> {
    on_machines("busy hard disks", DiskLimit::missing(), |cluster| {
        let load = Load::prepare(cluster)?;
        let limit = DiskLimit::apply(cluster, nodes, HARD_DISK_IOPS)?;
        let commands = ["snapshot create quiet@busy", "snapshot create busy1@busy"];
        let options = ["--rw=randwrite", "--bs=4k", "--iodepth=256"];
        let warning = load.run(&options, "POOL_SATURATED", &commands)?;
        ensure!(warning.contains("busy"), "no busy volume is named: {warning}");
        drop(limit);
        load.verify()
    })
}

#[test]
fn writes_share_a_full_link_and_keep_their_replicas() -> anyhow::Result<()> {
    check_full_links("--rw=write", &NODES)
}

#[test]
fn reads_share_a_full_link_and_keep_their_replicas() -> anyhow::Result<()> {
    check_full_links("--rw=read", &[CLIENT])
}

/// Slows down the traffic to `receivers`, and overloads it with large requests.
fn check_full_links(direction: &str, receivers: &[&str]) -> anyhow::Result<()> {
    on_machines("a full link", None, |cluster| {
        let throttle = |kbits| {
            let mut machines = receivers.iter().map(|node| machine_of(node));
            machines.try_for_each(|machine| cluster.network()?.throttle(&machine, kbits))
        };
        cluster.network()?.keep_idle_tcp_windows()?;
        let load = Load::prepare(cluster)?;
        throttle(Some(SLOW_LINK_KBITS))?;
        let commands = [&format!("node check {CLIENT}"), "snapshot create busy1@busy"];
        let options = [direction, "--bs=256k", "--iodepth=64"];
        let warning = load.run(&options, "NODE_SATURATED", &commands)?;
        ensure!(
            warning.contains(&format!("node {CLIENT}")) && warning.contains("busy"),
            "the client or its busy volumes are not named: {warning}"
        );
        throttle(None)?;
        load.verify()
    })
}

#[test]
fn export_over_a_slow_link_leaves_its_node_online() -> anyhow::Result<()> {
    /// The chunks that the leader asks for at a time need five seconds.
    const UPLINK_KBITS: u32 = 7_000;
    on_machines("a slow link", None, |cluster| {
        let node = if cluster.leader()? == "c2" { "s1" } else { "s2" };
        let volume = Volume::create(cluster, "db1", 12 * MIB, &[node])?;
        fill(volume, 12, 1)?;
        cluster
            .network()?
            .throttle_uplink(&machine_of(node), UPLINK_KBITS)?;
        let image = cluster.scratch().join("db1.img");
        cluster.storctl_line(&format!("volume export db1 {}", image.display()))?;
        ensure!(digest(&image)? == digest(&volume.files(node)?.0)?);
        check_no_failure_events(cluster)
    })
}
