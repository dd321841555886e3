//! A virtual machine disk: a block device that is attached on two nodes during live migration and has a rate
//! limit. Also tests how `storctl` lists the claims of a cluster.

use std::fs;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use serde_json::{Value, json};
use stor_proto::csi::volume_capability::access_mode::Mode;
use stor_tests::kubernetes::{Access, Claim, Kubernetes};
use stor_tests::medium::{Medium, VolumeHandle};

use super::{tenant, with_mounts};

const BLOCK: usize = 4096;

#[test]
fn disk_is_shared_by_two_nodes_during_live_migration() -> anyhow::Result<()> {
    with_mounts("disk_is_shared_by_two_nodes_during_live_migration", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 2)?;
        let access = Access::block().mode(Mode::MultiNodeMultiWriter);
        let claim = kubernetes.claim("pvc-disk", 16 << 20, access)?;
        let source_pod = claim.pod(0, "launcher-1")?;
        let mut old = Medium::Device(source_pod.path.clone()).open()?;
        write_pattern(&mut old, 1)?;

        let target_pod = claim.pod(1, "launcher-2")?;
        let mut new = Medium::Device(target_pod.path.clone()).open()?;
        ensure!(
            read_pattern(&mut new)? == 1,
            "the new node does not see the write of the old node"
        );
        write_pattern(&mut new, 2)?;
        ensure!(
            read_pattern(&mut old)? == 2,
            "the old node does not see the write of the new node"
        );
        drop(old);
        source_pod.stop()?;
        ensure!(
            read_pattern(&mut new)? == 2,
            "the data changed when the old node detached"
        );
        write_pattern(&mut new, 3)?;

        check_iops_limit(&kubernetes, &claim, &mut new)?;
        drop(new);
        target_pod.stop()?;
        check_claims_in_storctl(&kubernetes)?;
        claim.delete()
    })
}

fn write_pattern(disk: &mut VolumeHandle, pattern: u8) -> anyhow::Result<()> {
    let written = disk.write(1 << 20, &[pattern; BLOCK]).and_then(|()| disk.flush());
    written.map_err(|error| anyhow::anyhow!("cannot write pattern {pattern}: {error:?}"))
}

fn read_pattern(disk: &mut VolumeHandle) -> anyhow::Result<u8> {
    let mut bytes = [0; BLOCK];
    let read = disk.read(1 << 20, &mut bytes);
    read.map_err(|error| anyhow::anyhow!("cannot read from the disk: {error:?}"))?;
    ensure!(
        bytes.iter().all(|byte| *byte == bytes[0]),
        "the block contains a torn write"
    );
    Ok(bytes[0])
}

/// A VolumeAttributesClass sets an IOPS limit on a disk in use, and a second one removes the limit.
fn check_iops_limit(
    kubernetes: &Kubernetes<'_>,
    claim: &Claim<'_>,
    disk: &mut VolumeHandle,
) -> anyhow::Result<()> {
    const MAX_IOPS: u32 = 20;
    claim.modify(&[("iops", &MAX_IOPS.to_string())])?;
    let limits = kubernetes
        .cluster()
        .run(kubernetes.cluster().client().volume(claim.id()))?
        .limits;
    ensure!(limits.iops == Some(MAX_IOPS.into()), "{limits:?}");
    // Only a lower bound on the duration is checked, so a slow machine cannot fail the test. The new limit
    // reaches the engine after a few requests.
    stor_tests::wait::until(
        stor_tests::wait::LONG,
        "the engine enforces the IOPS limit",
        || {
            let start = Instant::now();
            for _ in 0..=MAX_IOPS {
                read_pattern(disk)?;
            }
            Ok(start.elapsed() >= Duration::from_millis(900))
        },
    )?;
    claim.modify(&[("iops", "0")])
}

/// `storctl` shows the claim of each volume, and lists the volumes that Kubernetes no longer references.
fn check_claims_in_storctl(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    let listed = cluster.storctl_ok(&["volume", "list", "--tenant", "kc1"])?;
    ensure!(listed.contains("shop/pvc-disk"), "{listed}");

    let known = json!({"kind": "List", "items": [{
        "metadata": {"name": "pvc-lost"},
        "spec": {"csi": {"driver": "csi.stor.dev", "volumeHandle": "kc1.pvc-lost"}},
    }]});
    let file = kubernetes.dir().join("volumes.json");
    fs::write(&file, known.to_string())?;
    let file = file.display().to_string();
    cluster.storctl_ok(&["volume", "unclaimed", "--tenant", "kc1", &file])?;
    let found = cluster.storctl_ok(&["-o", "json", "volume", "unclaimed", "--tenant", "kc1", &file])?;
    let found: Value = serde_json::from_str(&found)?;
    let items = found["items"]
        .as_array()
        .context("the output has no list of items")?;
    let names: Vec<_> = items.iter().filter_map(|one| one["volume"].as_str()).collect();
    ensure!(names == ["kc1.pvc-disk", "kc1.pvc-lost"], "{names:?}");
    Ok(())
}
