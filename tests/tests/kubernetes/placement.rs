//! Replica placement for claims. Replicas follow the class, even if it changes while a pod writes. With zone
//! affinity they are placed in the pod's zone. A volume is accessible from every zone, wherever its replicas
//! are.

use std::collections::{BTreeSet, HashMap};

use anyhow::{Context as _, ensure};
use stor_api::calls;
use stor_api::objects::{ClassSpec, NodeChange, PoolChange, ReplicaState, Volume};
use stor_proto::csi;
use stor_proto::csi::volume_content_source::{SnapshotSource, Type as Source, VolumeSource};
use stor_tests::cluster::{Cluster, POOL, STORAGE};
use stor_tests::kubernetes::{Access, Kubernetes, LineWriter, Settings};
use stor_tests::wait;
use tonic::Code;

use super::{SIZE, tenant, with_mounts};

const ZONE: &str = "topology.kubernetes.io/zone";

#[test]
fn replica_placement_follows_class_and_topology() -> anyhow::Result<()> {
    with_mounts("replica_placement_follows_class_and_topology", |cluster| {
        let settings = Settings {
            zone: Some("a"),
            ..Settings::default()
        };
        let kubernetes = Kubernetes::start_with(cluster, &tenant("kc1"), 1, settings)?;
        // s1 is slow and in zone a; the others are fast and in zone b.
        for node in STORAGE {
            let (zone, tag) = if node == STORAGE[0] {
                ("a", "slow")
            } else {
                ("b", "fast")
            };
            let change = NodeChange {
                properties: [("zone".to_owned(), zone.to_owned())].into(),
                address: None,
            };
            cluster.run(cluster.client().send(calls::update_node(node, &change)))?;
            let change = PoolChange {
                tags: Some(vec![tag.to_owned()]),
                overprovision: None,
            };
            cluster.run(cluster.client().send(calls::change_pool(POOL, node, &change)))?;
        }
        placement_in_pod_zone(&kubernetes)?;
        placement_follows_class(&kubernetes)
    })
}

fn replica_nodes(volume: &Volume) -> BTreeSet<&str> {
    volume.replicas.iter().map(|one| one.node.as_str()).collect()
}

fn in_zone(zone: &str) -> csi::Topology {
    csi::Topology {
        segments: [(ZONE.to_owned(), zone.to_owned())].into(),
    }
}

/// The zone that the first node reports. Checks that the node reports a zone exactly if both the controller
/// plugin and the node plugin advertise topology support.
pub(super) fn zone_of_node(kubernetes: &Kubernetes<'_>) -> anyhow::Result<Option<csi::Topology>> {
    use csi::plugin_capability::{Type, service::Type as Service};
    let cluster = kubernetes.cluster();
    let mut kubelet = kubernetes.kubelet(0)?;
    let info = cluster.run(kubelet.node_get_info(csi::NodeGetInfoRequest {}))?;
    let zone = info.into_inner().accessible_topology;
    for side in [None, Some(0)] {
        let mut identity = kubernetes.identity(side);
        let capabilities =
            cluster.run(identity.get_plugin_capabilities(csi::GetPluginCapabilitiesRequest {}))?;
        let capabilities = capabilities.into_inner().capabilities;
        let has_zones = capabilities.iter().any(|one| {
            matches!(&one.r#type, Some(Type::Service(service)) if service.r#type() == Service::VolumeAccessibilityConstraints)
        });
        ensure!(has_zones == zone.is_some(), "{zone:?} {capabilities:?}");
    }
    Ok(zone)
}

fn placement_in_pod_zone(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    ensure!(zone_of_node(kubernetes)? == Some(in_zone("a")));

    let zone_affinity: HashMap<_, _> = [("replicas", "1"), ("together", "zone")]
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .into();
    let mut client = kubernetes.controller();
    for zone in ["a", "b"] {
        let request = csi::CreateVolumeRequest {
            name: format!("pvc-in-{zone}"),
            volume_capabilities: vec![Access::block().capability()],
            parameters: zone_affinity.clone(),
            accessibility_requirements: Some(csi::TopologyRequirement {
                requisite: vec![in_zone("a"), in_zone("b")],
                preferred: vec![in_zone(zone)],
            }),
            ..csi::CreateVolumeRequest::default()
        };
        let created = kubernetes.call_with_retry("creating a volume", async || {
            client.clone().create_volume(request.clone()).await
        })?;
        let created = created.volume.context("the response contains no volume")?;
        ensure!(
            created.accessible_topology.is_empty(),
            "the volume must be accessible from all zones"
        );
        let volume = cluster.run(cluster.client().volume(&created.volume_id))?;
        let in_preferred_zone = replica_nodes(&volume).contains(STORAGE[0]) == (zone == "a");
        ensure!(in_preferred_zone, "{zone}: {:?}", replica_nodes(&volume));
        cluster.run(
            cluster
                .client()
                .send(calls::delete_volume(&created.volume_id, false)),
        )?;
    }
    let mut capacity = |parameters: &HashMap<String, String>, zone: &str| -> anyhow::Result<i64> {
        let request = csi::GetCapacityRequest {
            parameters: parameters.clone(),
            accessible_topology: Some(in_zone(zone)),
            ..csi::GetCapacityRequest::default()
        };
        Ok(cluster
            .run(client.get_capacity(request))?
            .into_inner()
            .available_capacity)
    };
    ensure!(capacity(&zone_affinity, "a")? > 0 && capacity(&zone_affinity, "b")? > 0);
    ensure!(
        capacity(&zone_affinity, "c")? == 0,
        "a zone without pools must have no capacity for volumes with zone affinity"
    );
    ensure!(
        capacity(&HashMap::new(), "c")? > 0,
        "a zone without pools must have capacity for volumes without zone affinity"
    );
    Ok(())
}

fn class(name: &str, replicas: u8, tag: &str) -> ClassSpec {
    ClassSpec {
        name: name.to_owned(),
        replicas,
        tags: vec![tag.to_owned()],
        ..ClassSpec::default()
    }
}

/// Waits until the volume has replicas on exactly these nodes and all of them are in sync.
fn wait_for_placement(cluster: &Cluster, name: &str, nodes: &[&str]) -> anyhow::Result<()> {
    let expected: BTreeSet<&str> = nodes.iter().copied().collect();
    wait::that(wait::LONG, "the replicas have moved", || {
        let volume = cluster.run(cluster.client().volume(name))?;
        let mut replicas = volume.replicas.iter();
        let settled = replicas.all(|one| one.state == ReplicaState::InSync && !one.leaving)
            && volume.replicas.len() == nodes.len()
            && replica_nodes(&volume) == expected;
        Ok(if settled {
            Ok(())
        } else {
            Err(format!("{:?}", volume.replicas))
        })
    })
}

fn placement_follows_class(kubernetes: &Kubernetes<'_>) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    for one in [
        class("slow", 1, "slow"),
        class("fast", 2, "fast"),
        class("nowhere", 1, "gone"),
    ] {
        cluster.run(cluster.client().send(calls::create_class(&one)))?;
    }
    // The claim names a VolumeAttributesClass when it is created.
    let access = Access::files("ext4");
    let request = csi::CreateVolumeRequest {
        mutable_parameters: [("class".to_owned(), "slow".to_owned())].into(),
        ..Kubernetes::request("pvc-class", SIZE, access)
    };
    let claim = kubernetes.claim_from_request(request, access)?;
    wait_for_placement(cluster, claim.id(), &[STORAGE[0]])?;
    let pod = claim.pod(0, "app")?;
    let diary = LineWriter::start(&pod.path)?;
    diary.wait_for(10)?;
    claim.modify(&[("class", "fast"), ("iops", "100000")])?;
    wait_for_placement(cluster, claim.id(), &STORAGE[1..])?;
    diary.wait_for(10)?;

    // A change that cannot be satisfied is rejected, and no part of it is applied.
    let mut client = kubernetes.controller();
    for (bad_class, code) in [
        ("absent", Code::InvalidArgument),
        ("nowhere", Code::FailedPrecondition),
    ] {
        let attributes = [("class", bad_class), ("iops", "7")];
        let request = csi::ControllerModifyVolumeRequest {
            volume_id: claim.id().to_owned(),
            mutable_parameters: attributes
                .map(|(key, value)| (key.to_owned(), value.to_owned()))
                .into(),
            ..csi::ControllerModifyVolumeRequest::default()
        };
        let rejection = cluster.run(client.controller_modify_volume(request));
        let rejection = rejection
            .err()
            .context("a change to an unusable class was accepted")?;
        ensure!(rejection.code() == code, "{bad_class}: {rejection:?}");
    }
    let volume = cluster.run(cluster.client().volume(claim.id()))?;
    ensure!(volume.class.as_deref() == Some("fast") && volume.limits.iops == Some(100_000));
    diary.finish()?;
    pod.stop()?;

    // Restores and clones are placed according to their own StorageClass, and creating them is idempotent.
    let snapshot = Source::Snapshot(SnapshotSource {
        snapshot_id: claim.snapshot("snapshot-class")?.snapshot_id,
    });
    let volume = Source::Volume(VolumeSource {
        volume_id: claim.id().to_owned(),
    });
    let class: &[(&str, &str)] = &[("class", "slow")];
    let rules: &[(&str, &str)] = &[("tags", "slow"), ("replicas", "1")];
    for (name, source, parameters) in [
        ("pvc-of-snapshot", &snapshot, rules),
        ("pvc-of-volume", &volume, rules),
        ("pvc-by-class", &snapshot, class),
    ] {
        let parameters = parameters
            .iter()
            .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
        let request = csi::CreateVolumeRequest {
            name: name.to_owned(),
            volume_capabilities: vec![claim.access.capability()],
            parameters: parameters.collect(),
            volume_content_source: Some(csi::VolumeContentSource {
                r#type: Some(source.clone()),
            }),
            ..csi::CreateVolumeRequest::default()
        };
        for _ in 0..2 {
            kubernetes.call_with_retry(name, async || client.clone().create_volume(request.clone()).await)?;
        }
        wait_for_placement(cluster, &format!("kc1.{name}"), &[STORAGE[0]]).context(name)?;
    }
    Ok(())
}
