//! StorageClasses as users bring them: written for LINSTOR or Longhorn, with common mount options, and used
//! for small claims.

use std::collections::HashMap;
use std::fs;
use std::process::Command;

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::client::Error;
use stor_api::objects::{NodeChange, PoolChange, VolumeState};
use stor_proto::csi;
use stor_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use stor_tests::cluster::{POOL, STORAGE};
use stor_tests::kubernetes::{Access, Claim, Kubernetes};
use stor_tests::wait;

use super::kubelet::options;
use super::{tenant, with_mounts};

const SMALL: i64 = 100 << 20;

fn parameters(class: &[(&str, &str)]) -> HashMap<String, String> {
    let pairs = class.iter();
    pairs
        .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
        .collect()
}

/// Creates a small claim, and repeats the request as the provisioner may.
fn claim<'a>(
    kubernetes: &'a Kubernetes<'a>,
    name: &str,
    access: Access,
    class: &[(&str, &str)],
) -> anyhow::Result<Claim<'a>> {
    let mut request = Kubernetes::request(name, SMALL, access);
    request.parameters.extend(parameters(class));
    kubernetes.claim_from_request(request.clone(), access)?;
    kubernetes.claim_from_request(request, access)
}

fn replica_nodes(claim: &Claim<'_>) -> anyhow::Result<Vec<String>> {
    let cluster = claim.kubernetes().cluster();
    let volume = cluster.run(cluster.client().volume(claim.id()))?;
    let mut nodes: Vec<_> = volume.replicas.into_iter().map(|one| one.node).collect();
    nodes.sort();
    Ok(nodes)
}

fn expect_error<T>(result: anyhow::Result<T>, fragment: &str) -> anyhow::Result<()> {
    let error = result
        .err()
        .with_context(|| format!("no error about {fragment}"))?;
    ensure!(error.to_string().contains(fragment), "{error}");
    Ok(())
}

#[test]
fn classes_of_linstor_and_longhorn_work() -> anyhow::Result<()> {
    with_mounts("classes_of_linstor_and_longhorn_work", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
        for (node, (zone, tag)) in STORAGE
            .into_iter()
            .zip([("a", "hdd"), ("b", "ssd"), ("b", "ssd")])
        {
            let properties = parameters(&[("zone", zone), ("rack", node)])
                .into_iter()
                .collect();
            cluster.run(cluster.client().send(calls::update_node(
                node,
                &NodeChange {
                    properties,
                    address: None,
                },
            )))?;
            let change = PoolChange {
                tags: Some(vec![tag.to_owned(), "storage".to_owned()]),
                overprovision: None,
            };
            cluster.run(cluster.client().send(calls::change_pool(POOL, node, &change)))?;
        }
        linstor(&kubernetes)?;
        longhorn(&kubernetes)?;
        unsatisfiable_classes(&kubernetes)
    })
}

fn linstor(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let pools = format!("absent {POOL}");
    let class = [
        ("autoplace", "1"),
        ("linstor.csi.linbit.com/storagePool", &pools),
        ("linstor.csi.linbit.com/resourceGroup", "databases"),
        (
            "linstor.csi.linbit.com/replicasOnSame",
            "topology.kubernetes.io/zone=a",
        ),
        ("linstor.csi.linbit.com/mountOpts", "noatime,noexec"),
        ("linstor.csi.linbit.com/allowRemoteVolumeAccess", "false"),
        (
            "property.linstor.csi.linbit.com/DrbdOptions/auto-quorum",
            "suspend-io",
        ),
    ];
    let access = Access::files("ext4").options(&["exec", "suid", "dev", "async", "x-systemd.automount"]);
    let group_only = [("resourceGroup", "databases")];
    let refused = claim(kubernetes, "pvc-group-only", Access::files("ext4"), &group_only);
    ensure!(
        refused.is_err(),
        "a missing resource group must not lower the redundancy"
    );
    let pinned = claim(kubernetes, "pvc-pinned", access, &class)?;
    ensure!(replica_nodes(&pinned)? == STORAGE[..1]);
    let pod = pinned.pod(0, "app")?;
    let found = options(&pod.path)?;
    ensure!(
        found.contains(&"noatime".to_owned()) && !found.contains(&"noexec".to_owned()),
        "{found:?}"
    );
    pod.stop()?;
    for ignored in [
        "allowRemoteVolumeAccess",
        "auto-quorum",
        "resourceGroup databases",
    ] {
        wait::logged(&kubernetes.dir().join("log/controller.log"), ignored, 1)?;
    }
    let request = csi::GetCapacityRequest {
        parameters: parameters(&class),
        ..csi::GetCapacityRequest::default()
    };
    let capacity = kubernetes
        .cluster()
        .run(kubernetes.controller().get_capacity(request))?;
    ensure!(capacity.into_inner().available_capacity > SMALL);

    let class = [("placementCount", "2"), ("replicasOnDifferent", "rack zone")];
    let spread = claim(kubernetes, "pvc-spread", Access::block(), &class)?;
    ensure!(replica_nodes(&spread)?[0] == STORAGE[0]);
    Ok(())
}

/// The claim is also too small for XFS, and so is the request for its clone.
fn longhorn(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let class = [
        ("numberOfReplicas", "2"),
        ("staleReplicaTimeout", "30"),
        ("fromBackup", ""),
        ("fsType", "xfs"),
        ("diskSelector", "ssd"),
        ("nodeSelector", "storage"),
    ];
    let small = claim(kubernetes, "pvc-small", Access::files("xfs"), &class)?;
    ensure!(replica_nodes(&small)? == STORAGE[1..] && small.volume.capacity_bytes == 300 << 20);
    small.pod(0, "app")?.stop()?;
    let source = Source::Volume(VolumeSource {
        volume_id: small.id().to_owned(),
    });
    kubernetes.claim_from_source("pvc-clone", SMALL, small.access, Some(source))?;
    expect_error(
        claim(kubernetes, "pvc-other", Access::files("ext4"), &class),
        "fsType",
    )
}

fn unsatisfiable_classes(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    for (parameter, cause) in [
        // Zone a has only one node.
        (("replicasOnSame", "zone=a"), "on nodes with zone=a"),
        (("layerList", "drbd luks storage"), "provisioner-secret-name"),
        (("class", "databases"), "not found"),
    ] {
        expect_error(
            claim(kubernetes, "pvc-none", Access::block(), &[parameter]),
            cause,
        )?;
        match cluster.run(cluster.client().volume("kc1.pvc-none")) {
            Ok(volume) => ensure!(volume.state == VolumeState::Deleting, "{volume:?}"),
            Err(error) => ensure!(matches!(error, Error::NotFound { .. }), "{error}"),
        }
    }
    Ok(())
}

#[test]
fn failed_mkfs_or_mount_names_its_cause() -> anyhow::Result<()> {
    with_mounts("failed_mkfs_or_mount_names_its_cause", |cluster| {
        let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
        let stage_error = |claim: &Claim<'_>, cause: &str| {
            claim.attach(0, false)?;
            let request = claim.pending_pod(0, "app")?.stage_request();
            let staged = cluster.run(kubernetes.kubelet(0)?.node_stage_volume(request));
            expect_error(staged.map_err(Into::into), cause)?;
            claim.detach(0)
        };
        let class = [("mkfsOptions", "-d nonsense=1")];
        stage_error(
            &claim(&kubernetes, "pvc-mkfs", Access::files("xfs"), &class)?,
            "nonsense",
        )?;
        let access = Access::files("ext4").options(&["nonsense"]);
        stage_error(&claim(&kubernetes, "pvc-options", access, &[])?, "mountOptions")?;

        // File systems that were copied from a disk with 512-byte sectors.
        for (kind, arguments) in [("ext4", ["-b", "1024"]), ("xfs", ["-s", "size=512"])] {
            let image = kubernetes.dir().join(kind);
            fs::File::create(&image)?.set_len(300 << 20)?;
            let mkfs = Command::new(format!("mkfs.{kind}"))
                .args(arguments)
                .arg(&image)
                .output()?;
            ensure!(mkfs.status.success(), "{mkfs:?}");
            for sector_size in ["512", "4096"] {
                let mut request =
                    Kubernetes::request(&format!("pvc-{kind}-{sector_size}"), 300 << 20, Access::block());
                request
                    .parameters
                    .extend(parameters(&[("sectorSize", sector_size)]));
                let mut copy = kubernetes.claim_from_request(request, Access::block())?;
                let pod = copy.pod(0, "copy")?;
                let files = [
                    format!("if={}", image.display()),
                    format!("of={}", pod.path.display()),
                ];
                let dd = Command::new("dd")
                    .args(files)
                    .args(["bs=64K", "conv=sparse,fsync"])
                    .output()?;
                ensure!(dd.status.success(), "{dd:?}");
                pod.stop()?;
                copy.access = Access::files(kind);
                if sector_size == "512" {
                    copy.pod(0, "app")?.stop()?;
                } else {
                    stage_error(&copy, "sectorSize")?;
                }
            }
        }
        Ok(())
    })
}

#[test]
fn deleted_claim_waits_for_its_snapshots_and_then_in_the_trash() -> anyhow::Result<()> {
    with_mounts(
        "deleted_claim_waits_for_its_snapshots_and_then_in_the_trash",
        |cluster| {
            let kubernetes = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
            let kept = claim(
                &kubernetes,
                "pvc-kept",
                Access::files("ext4"),
                &[("keepDeleted", "7d")],
            )?;
            kept.pod(0, "first")?.stop()?;
            kept.detach(0)?;
            let (name, snapshot) = (kept.id().to_owned(), kept.snapshot("snapshot-kept")?);
            kept.delete()?;
            let source = Source::Snapshot(SnapshotSource {
                snapshot_id: snapshot.snapshot_id.clone(),
            });
            kubernetes
                .claim_from_source("pvc-restored", SMALL, Access::files("ext4"), Some(source))?
                .delete()?;
            kubernetes.delete_snapshot(snapshot.snapshot_id)?;
            wait::that(wait::LONG, "the volume has given up its name", || {
                let names = cluster.storctl_line("volume list -o name")?;
                Ok(if names.is_empty() { Ok(()) } else { Err(names) })
            })?;

            let manifests = cluster.storctl_line(&format!("volume undelete {name}"))?;
            for line in [
                &format!("volumeHandle: {name}"),
                "namespace: shop",
                "fsType: ext4\n",
            ] {
                ensure!(
                    manifests.starts_with("---") && manifests.contains(line),
                    "{line}: {manifests}"
                );
            }
            Ok(())
        },
    )
}

#[test]
fn claims_start_from_a_granted_image() -> anyhow::Result<()> {
    with_mounts("claims_start_from_a_granted_image", |cluster| {
        let builder = Kubernetes::start(cluster, &tenant("kc1"), 1)?;
        let user = Kubernetes::start(cluster, &tenant("kc2"), 1)?;
        let golden = claim(&builder, "pvc-golden", Access::files("ext4"), &[])?;
        let pod = golden.pod(0, "build")?;
        fs::write(pod.path.join("release"), "13")?;
        pod.stop()?;
        let image = golden.snapshot("snapshot-13")?.snapshot_id;
        let class = [("image", image.as_str())];
        expect_error(
            claim(&user, "pvc-early", Access::files("ext4"), &class),
            "snapshot grant",
        )?;
        cluster.storctl_line(&format!("snapshot grant {image} kc2"))?;
        expect_error(claim(&user, "pvc-xfs", Access::files("xfs"), &class), "ext4")?;
        let own = claim(&user, "pvc-own", Access::files("ext4"), &class)?;
        let pod = own.pod(0, "app")?;
        ensure!(own.id().starts_with("kc2.") && fs::read_to_string(pod.path.join("release"))? == "13");
        pod.stop()
    })
}
