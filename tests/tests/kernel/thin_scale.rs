//! What a change costs in a thin pool with many volumes. The test prints its times, and asserts none.

use std::fmt::Write as _;
use std::fs;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::ensure;
use stor_device::device_mapper;
use stor_tests::cluster::{CLIENT, Cluster};
use stor_tests::volume::Volume;

use super::thin::{FIRST, MIB, POOL, wait_disk, with};
use super::thin_disks::sh;

/// The numbers of replicas at which the changes are timed. Each replica has two thin volumes.
const REPLICAS: [u32; 2] = [100, 1000];
const ROUNDS: u32 = 3;
/// The distance between the device ids of two batches. LVM gives a new volume the id after the highest.
const ID_STEP: u32 = 100_000;

/// Adds active thin volumes by editing the group's metadata. With a command for each, that would take an hour.
fn add_volumes(numbers: Range<u32>) -> anyhow::Result<()> {
    let first_id = ID_STEP * (1 + numbers.start / 100);
    let mut entries = String::from("logical_volumes {\n");
    for number in numbers {
        let id = first_id + number;
        device_mapper::message("vga-thin-tpool", &format!("create_thin {id}"))?;
        writeln!(
            entries,
            r#"other.{number:036}.data {{ id = "{number:032}" status = ["READ", "WRITE", "VISIBLE"] flags = []
               segment_count = 1 segment1 {{ start_extent = 0 extent_count = 1 type = "thin" thin_pool = "thin"
               transaction_id = 0 device_id = {id} }} }}"#
        )?;
    }
    sh("lvm vgcfgbackup -q -f /var/tmp/vga vga")?;
    let text = fs::read_to_string("/var/tmp/vga")?;
    fs::write("/var/tmp/vga", text.replacen("logical_volumes {", &entries, 1))?;
    sh("lvm vgcfgrestore -q --force --yes -f /var/tmp/vga vga; lvm vgchange -q -ay --monitor n vga").map(drop)
}

fn median(mut change: impl FnMut(u32) -> anyhow::Result<String>) -> anyhow::Result<Duration> {
    let mut times = Vec::new();
    for round in 0..ROUNDS {
        let start = Instant::now();
        change(round)?;
        times.push(start.elapsed());
    }
    times.sort_unstable();
    Ok(times.get(times.len() / 2).copied().unwrap_or_default())
}

fn measure(cluster: &Cluster, replicas: u32) -> anyhow::Result<()> {
    let create = median(|round| {
        cluster.storctl_line(&format!(
            "volume create v{replicas}-{round} 16Mi --pool {POOL} --replicas 1"
        ))
    })?;
    let snapshot =
        median(|round| cluster.storctl_line(&format!("snapshot create first@s{replicas}-{round}")))?;
    let lvm = median(|round| {
        sh(&format!(
            "lvm lvcreate --config 'devices/filter=[\"a|ubd|\",\"r|.*|\"]' -q -An -V 16M -T vga/thin -n plain{replicas}-{round}"
        ))
    })?;
    println!("{replicas} replicas: create {create:.1?}, snapshot {snapshot:.1?}, one lvcreate {lvm:.1?}");
    Ok(())
}

#[test]
fn volumes_and_snapshots_are_created_among_two_thousand_thin_volumes() -> anyhow::Result<()> {
    let test = "thin_scale::volumes_and_snapshots_are_created_among_two_thousand_thin_volumes";
    let body = |cluster: &mut Cluster| {
        let disk = FIRST.1.path();
        wait_disk(cluster, disk, str::is_empty)?;
        cluster.storctl_line(&format!(
            "pool create {POOL} --node s1 --device {disk} --lvm-thin {}",
            FIRST.2
        ))?;
        cluster.storctl_line(&format!("volume create first 16Mi --pool {POOL} --replicas 1"))?;
        let volume = Volume::of(cluster, "first");
        let mut history = volume.fill(&volume.attach_socket()?, 64)?;
        volume.detach(CLIENT)?;
        volume.attach("s1", "socket", false)?;
        // Every satellite lists all devices of the machine, which has one CPU.
        let others = ["s2", "s3", CLIENT];
        cluster.kill(&others)?;
        let mut present = 0;
        for replicas in REPLICAS {
            add_volumes(present..2 * replicas)?;
            present = 2 * replicas;
            measure(cluster, replicas)?;
        }
        let active = device_mapper::all(|name| name.starts_with("vga-other"))?.len();
        ensure!(
            active == usize::try_from(present)?,
            "{active} thin volumes are active"
        );
        sh("dmsetup ls | cut -f1 | grep vga-other | xargs dmsetup remove")?;
        cluster.start_again(&others)?;
        cluster.storctl_line(&format!("wait node {CLIENT} --for state=online"))?;
        volume.detach("s1")?;
        volume.verify(&volume.attach_socket()?, &mut history)
    };
    with(test, &[16 * 1024 * MIB], || Ok(()), body)
}
