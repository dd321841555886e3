//! Every part of the driver and of a node dies under a pod that writes, and nothing that the pod was told is lost; a dead
//! node's volume goes on elsewhere at once.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use stor_api::client::Filter;
use stor_api::objects::NodeState;
use stor_proto::csi;
use stor_tests::cluster::{CONTROLLERS, STORAGE};
use stor_tests::kubernetes::{Access, Claim, Diary, Kubernetes, Settings};
use stor_tests::{process, wait};
use tonic::Code;

use super::kubelet::within;
use super::{SIZE, moments, tenant, with_three_controllers};

#[test]
fn a_pod_writes_on_whatever_dies() -> anyhow::Result<()> {
    with_three_controllers("a_pod_writes_on_whatever_dies", |cluster| {
        let settings = Settings {
            cut_off_seconds: Some(15),
            ..Settings::default()
        };
        let kubernetes = Kubernetes::start_with(cluster, &tenant("kc1"), 2, settings)?;
        let claim = kubernetes.claim("pvc-app", SIZE, Access::files("ext4"))?;

        let pod = claim.pod(0, "app")?;
        nobody_else_gets_it(&kubernetes, &claim)?;
        let diary = Diary::begin(&pod.path)?;
        diary.wait_for(10)?;
        die_at_any_moment(&kubernetes, &diary)?;
        dies_amid_calls(&kubernetes, &claim, &diary)?;
        nothing_is_made_without_controllers(&kubernetes, &diary)?;
        // A kubelet that was away asks for everything again.
        kubernetes.ready()?;
        pod.stage()?;
        pod.publish()?;
        diary.wait_for(10)?;
        diary.end()?;
        pod.end()?;

        does_not_let_go(&kubernetes, &claim)?;
        moved(&kubernetes, &claim)?;
        claim.delete()
    })
}

/// Driver, satellite and engine in turn, also while the one before is still beginning anew.
fn die_at_any_moment(kubernetes: &Kubernetes<'_>, diary: &Diary) -> anyhow::Result<()> {
    for (number, after) in moments(6, Duration::from_secs(2))?.enumerate() {
        std::thread::sleep(after);
        let (who, done) = match number % 3 {
            0 => ("driver", kubernetes.restart_driver(0)),
            1 => ("satellite", kubernetes.restart_satellite(0)),
            _ => ("engine", kubernetes.kill_engines(0)),
        };
        done.and_then(|()| diary.wait_for(1))
            .with_context(|| format!("death {number}, of the {who}, after {after:?}"))?;
    }
    diary.wait_for(10)
}

/// The driver's process that sidecars ask dies while it makes a volume and attaches another. Asked again, it has made one, and that one
/// is attached.
fn dies_amid_calls(kubernetes: &Kubernetes<'_>, claim: &Claim<'_>, diary: &Diary) -> anyhow::Result<()> {
    const SMALL: i64 = 16 << 20;
    let (cluster, access) = (kubernetes.cluster(), Access::block());
    let moves = kubernetes.claim("pvc-moves", SMALL, access)?;
    let mut create = Kubernetes::request("pvc-made", SMALL, access);
    create
        .parameters
        .insert("replicas".to_owned(), STORAGE.len().to_string());
    let attach = csi::ControllerPublishVolumeRequest {
        volume_id: moves.id().to_owned(),
        node_id: kubernetes.node(1)?.name.clone(),
        volume_capability: Some(access.capability()),
        ..csi::ControllerPublishVolumeRequest::default()
    };
    let all = || cluster.run(cluster.client().volumes(&Filter::default()));

    // Neither call can end: one of the nodes that are to have copies hangs, though none that the pod needs, and so does the satellite
    // that is to attach.
    let has_copy = cluster.run(cluster.client().volume(claim.id()))?.replicas;
    let without = STORAGE
        .iter()
        .find(|node| has_copy.iter().all(|copy| copy.node != **node));
    let without = without.context("the pod's volume is on all nodes")?;
    let hang = [
        cluster.pid(without).context("it does not run")?,
        kubernetes.satellite(1)?,
    ];
    for pid in hang {
        process::pause(pid, &cluster.scratch())?;
    }
    std::thread::scope(|scope| {
        let making = scope.spawn(|| {
            let mut client = kubernetes.controller();
            cluster.run(client.create_volume(create.clone())).map(drop)
        });
        let attaching = scope.spawn(|| {
            let mut client = kubernetes.controller();
            cluster.run(client.controller_publish_volume(attach)).map(drop)
        });
        wait::until(wait::LONG, "both are under way", || {
            let all = all()?;
            let is_made = all.iter().any(|one| one.name.ends_with("pvc-made"));
            Ok(is_made
                && all
                    .iter()
                    .any(|one| one.name == moves.id() && !one.attachments.is_empty()))
        })?;
        kubernetes.restart_controller()?;
        for call in [making, attaching] {
            ensure!(call.join().expect("no panic").is_err(), "it was answered before");
        }
        diary.wait_for(10)
    })?;
    for pid in hang {
        process::resume(pid, &cluster.scratch())?;
    }
    kubernetes.ready()?;
    let made = kubernetes.claim_as(create, access)?;
    moves.attach(1, false)?;
    let all = all()?;
    let named: Vec<_> = all.iter().filter(|one| one.name.ends_with("pvc-made")).collect();
    ensure!(named.len() == 1 && named[0].name == made.id(), "{named:?}");
    let moved = all.iter().find(|one| one.name == moves.id());
    ensure!(moved.is_some_and(|one| one.attachments.len() == 1), "{moved:?}");
    moves.detach(1)?;
    moves.delete()?;
    made.delete()?;
    diary.wait_for(10)
}

/// The pod goes on. Whatever is asked for may still come, as far as Kubernetes is told: it would forget the volume otherwise.
fn nothing_is_made_without_controllers(kubernetes: &Kubernetes<'_>, diary: &Diary) -> anyhow::Result<()> {
    let cluster = kubernetes.cluster();
    cluster.kill(&CONTROLLERS)?;
    diary.wait_for(10)?;
    let request = csi::CreateVolumeRequest {
        name: "pvc-later".to_owned(),
        volume_capabilities: vec![Access::block().capability()],
        ..csi::CreateVolumeRequest::default()
    };
    let mut client = kubernetes.controller();
    let answer = cluster.run(client.create_volume(request)).err();
    let answer = answer.context("a volume was made without controllers")?;
    ensure!(
        matches!(answer.code(), Code::Unavailable | Code::DeadlineExceeded),
        "{answer:?}"
    );
    cluster.start_again(&CONTROLLERS)?;
    diary.wait_for(10)
}

/// Whoever asks for a volume that is used is told where: another cluster's administrator knows none of these nodes.
fn nobody_else_gets_it(kubernetes: &Kubernetes<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    claim.is_refused_on(1, &[&kubernetes.node(0)?.name, "cluster kc1"])
}

/// Kubernetes says that nobody uses the volume on a node, and somebody does. It has its time; then the node is cut off, and the volume
/// goes on elsewhere. What is left is not in the way when the volume comes back.
fn does_not_let_go(kubernetes: &Kubernetes<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    let pod = claim.pod(0, "stays")?;
    let diary = Diary::begin(&pod.path)?;
    let request = csi::ControllerUnpublishVolumeRequest {
        volume_id: claim.id().to_owned(),
        node_id: kubernetes.node(0)?.name.clone(),
        ..csi::ControllerUnpublishVolumeRequest::default()
    };
    let mut client = kubernetes.controller();
    let asked = client.controller_unpublish_volume(within(4, request));
    let early = kubernetes.cluster().run(asked);
    let early = early.err().context("a volume in use was detached at once")?;
    ensure!(early.code() == Code::Aborted, "{early:?}");
    diary.wait_for(10)?;
    // Its satellite hangs and can't end the engine, and nobody else has the volume yet: the detach alone keeps the pod from writing.
    let (satellite, dir) = (kubernetes.satellite(0)?, kubernetes.cluster().scratch());
    process::pause(satellite, &dir)?;
    claim.detach(0)?;
    // One line may be on the disk and not counted. In a second, a pod writes many.
    let most = diary.written() + 1;
    std::thread::sleep(Duration::from_secs(1));
    process::resume(satellite, &dir)?;
    let written = diary.lost()?;
    ensure!(
        written <= most,
        "{} lines were written after the detach",
        written - most
    );
    let elsewhere = claim.pod(1, "app")?;
    let found = Diary::lines(&elsewhere.path)?;
    ensure!(
        found >= written,
        "{written} lines were on the disk, {found} are there"
    );
    elsewhere.end()?;

    claim.attach(0, false)?;
    pod.unpublish()?;
    pod.stage()?;
    pod.publish()?;
    ensure!(Diary::lines(&pod.path)? == found);
    pod.end()
}

/// The node is gone with a pod on it; Kubernetes gives it up and starts the pod elsewhere.
fn moved(kubernetes: &Kubernetes<'_>, claim: &Claim<'_>) -> anyhow::Result<()> {
    let pod = claim.pod(0, "app")?;
    let diary = Diary::begin(&pod.path)?;
    diary.wait_for(10)?;
    kubernetes.kill_node(0)?;
    kubernetes
        .cluster()
        .wait_node(&kubernetes.node(0)?.name, NodeState::Offline)?;
    claim.detach(0)?;
    let again = claim.pod(1, "app")?;
    let found = Diary::lines(&again.path)?;
    let next = Diary::begin(&again.path)?;
    next.wait_for(10)?;

    // The old node is back: what is left there gets errors, and reaches nothing.
    kubernetes.start_node(0)?;
    let written = diary.lost()?;
    ensure!(
        found >= written,
        "{written} lines were on the disk, {found} are there"
    );
    next.wait_for(10)?;
    next.end()?;
    kubernetes.ready()?;
    pod.unpublish()?;
    pod.unstage()?;
    again.end()
}
