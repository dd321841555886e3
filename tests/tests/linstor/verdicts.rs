//! `storctl`, the CSI driver and LINSTOR's API agree on how an operation has ended.
//!
//! Each client starts each operation while the nodes are paused. The script then lets it complete, undoes it with another
//! request or breaks it, and the nodes go on.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use serde_json::json;
use stor_api::objects::{SnapshotState, TenantSpec, Volume, VolumeState};
use stor_api::reads::Filter;
use stor_proto::csi;
use stor_proto::csi::volume_content_source::{Type as Source, VolumeSource};
use stor_tests::cluster::{self, CLIENT, Cluster, Setup};
use stor_tests::kubernetes::{Access, Kubernetes};
use stor_tests::{process, skip, wait};

use super::api::{Api, RD, RG};
use super::{NODES, separate_client_devices};

const SIZE: i64 = 8 << 20;
/// How long a client waits before its verdict is [`Verdict::Waiting`].
const PATIENCE: Duration = Duration::from_secs(30);
/// The time in which a client that does not wait for the nodes can show that.
const HEAD_START: Duration = Duration::from_millis(300);

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Operation {
    Create,
    Clone,
    Attach,
    Resize,
    Snapshot,
    Delete,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Script {
    Completes,
    Undone,
    /// No pool can create the replica.
    Broken,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Verdict {
    Done,
    /// Success, reported while the nodes were still paused.
    Accepted,
    Waiting,
    Failed,
}

enum Client<'a> {
    Storctl(&'a Cluster),
    Csi(&'a Kubernetes<'a>),
    Linstor(Api<'a>),
}

impl Client<'_> {
    fn name(&self) -> &'static str {
        match self {
            Self::Storctl(_) => "storctl",
            Self::Csi(_) => "csi",
            Self::Linstor(_) => "linstor",
        }
    }

    /// Runs an operation on the volume `name`. Returns the verdict and the client's own words.
    fn run(&self, operation: Operation, name: &str) -> anyhow::Result<(Verdict, String)> {
        match self {
            Self::Storctl(cluster) => storctl(cluster, operation, name),
            Self::Csi(kubernetes) => driver(kubernetes, operation, name),
            Self::Linstor(api) => linstor(api, operation, name),
        }
    }
}

fn storctl(cluster: &Cluster, operation: Operation, name: &str) -> anyhow::Result<(Verdict, String)> {
    let line = match operation {
        Operation::Create => format!("volume create {name} {SIZE}"),
        Operation::Clone => format!("volume clone {name} {name}-copy"),
        Operation::Attach => format!("volume attach {name} --node {CLIENT}"),
        Operation::Resize => format!("volume resize {name} {}", 2 * SIZE),
        Operation::Snapshot => format!("snapshot create {name}@first"),
        Operation::Delete => format!("volume delete {name} --yes"),
    };
    let line = format!("{line} --timeout {}s", PATIENCE.as_secs());
    let (status, _, error) = cluster.storctl(&line.split(' ').collect::<Vec<_>>())?;
    let verdict = match status {
        0 => Verdict::Done,
        7 => Verdict::Waiting,
        _ => Verdict::Failed,
    };
    Ok((verdict, error))
}

fn driver(
    kubernetes: &Kubernetes<'_>,
    operation: Operation,
    name: &str,
) -> anyhow::Result<(Verdict, String)> {
    fn patient<T>(message: T) -> tonic::Request<T> {
        let mut request = tonic::Request::new(message);
        request.set_timeout(PATIENCE);
        request
    }
    let (cluster, access) = (kubernetes.cluster(), Access::block());
    let volume_id = find(cluster, name)?.map_or_default(|volume| volume.name);
    let mut client = kubernetes.controller();
    let result = match operation {
        Operation::Create => {
            let request = Kubernetes::request(name, SIZE, access);
            cluster.run(client.create_volume(patient(request))).map(drop)
        }
        Operation::Clone => {
            let source = Some(Source::Volume(VolumeSource { volume_id }));
            let request = csi::CreateVolumeRequest {
                volume_content_source: Some(csi::VolumeContentSource { r#type: source }),
                ..Kubernetes::request(&format!("{name}-copy"), SIZE, access)
            };
            cluster.run(client.create_volume(patient(request))).map(drop)
        }
        Operation::Attach => {
            let request = csi::ControllerPublishVolumeRequest {
                volume_id,
                node_id: kubernetes.node(0)?.name.clone(),
                volume_capability: Some(access.capability()),
                ..Default::default()
            };
            cluster
                .run(client.controller_publish_volume(patient(request)))
                .map(drop)
        }
        Operation::Resize => {
            let request = csi::ControllerExpandVolumeRequest {
                volume_id,
                capacity_range: Kubernetes::request(name, 2 * SIZE, access).capacity_range,
                ..Default::default()
            };
            cluster
                .run(client.controller_expand_volume(patient(request)))
                .map(drop)
        }
        Operation::Snapshot => {
            let request = csi::CreateSnapshotRequest {
                source_volume_id: volume_id,
                name: format!("{name}-first"),
                ..Default::default()
            };
            cluster.run(client.create_snapshot(patient(request))).map(drop)
        }
        Operation::Delete => {
            let request = csi::DeleteVolumeRequest {
                volume_id,
                ..Default::default()
            };
            cluster.run(client.delete_volume(patient(request))).map(drop)
        }
    };
    Ok(match result {
        Ok(()) => (Verdict::Done, String::new()),
        Err(status) if status.message().contains("still in progress") => {
            (Verdict::Waiting, status.to_string())
        }
        Err(status) => (Verdict::Failed, status.to_string()),
    })
}

fn linstor(api: &Api<'_>, operation: Operation, name: &str) -> anyhow::Result<(Verdict, String)> {
    let kib = SIZE >> 10;
    let (request, body) = match operation {
        Operation::Create => (
            format!("POST {RG}/DfltRscGrp/spawn"),
            json!({"resource_definition_name": name, "volume_sizes": [kib]}),
        ),
        Operation::Clone => (
            format!("POST {RD}/{name}/clone"),
            json!({"name": format!("{name}-copy")}),
        ),
        Operation::Attach => (
            format!("POST {RD}/{name}/resources/{CLIENT}/make-available"),
            json!({}),
        ),
        Operation::Resize => (
            format!("PUT {RD}/{name}/volume-definitions/0"),
            json!({"size_kib": 2 * kib}),
        ),
        Operation::Snapshot => (format!("POST {RD}/{name}/snapshots"), json!({"name": "first"})),
        Operation::Delete => (format!("DELETE {RD}/{name}"), json!({})),
    };
    let reply = api.send(&request, body)?;
    let text = reply.body.to_string();
    let verdict = match reply.error() {
        None => Verdict::Done,
        Some(_) if text.contains("did not finish in time") => Verdict::Waiting,
        Some(_) => Verdict::Failed,
    };
    Ok((verdict, text))
}

/// The volume that a client calls `name`. That of a tenant has a prefix.
fn find(cluster: &Cluster, name: &str) -> anyhow::Result<Option<Volume>> {
    let volumes = cluster.run(cluster.client().volumes(&Filter::default()))?;
    Ok(volumes.into_iter().find(|volume| volume.name.ends_with(name)))
}

/// If the operation has started, returns its volume and the command that undoes it.
fn started(cluster: &Cluster, operation: Operation, name: &str) -> anyhow::Result<Option<(Volume, String)>> {
    let Some(volume) = find(cluster, name)? else {
        return Ok(None);
    };
    let name = &volume.name;
    let undo = match operation {
        Operation::Create => Some(format!("volume delete {name}")),
        Operation::Clone | Operation::Snapshot => {
            let snapshots = cluster.run(cluster.client().snapshots(&Filter::volume(name)))?;
            let new = snapshots.iter().find(|one| one.state == SnapshotState::Creating);
            new.map(|snapshot| format!("snapshot delete {name}@{}", snapshot.name))
        }
        Operation::Attach => volume
            .attachments
            .first()
            .map(|_| format!("volume detach {name}")),
        Operation::Resize => volume
            .growing_to_bytes
            .map(|_| format!("volume resize {name} --cancel")),
        Operation::Delete => (volume.state == VolumeState::Deleting).then(String::new),
    };
    Ok(undo.map(|undo| (volume, undo)))
}

/// Waits until the operation has started, and follows the script.
fn interfere(cluster: &Cluster, (operation, script): (Operation, Script), name: &str) -> anyhow::Result<()> {
    let (volume, undo) = wait::that(wait::LONG, "the operation has started", || {
        Ok(started(cluster, operation, name)?.ok_or_else(String::new))
    })?;
    thread::sleep(HEAD_START);
    match script {
        Script::Completes => {}
        Script::Undone => drop(cluster.storctl_line(&format!("{undo} --yes --no-wait"))?),
        Script::Broken => {
            for pool in cluster.run(cluster.client().pools())? {
                fs::write(Path::new(&pool.dir).join(&volume.id), "")?;
            }
        }
    }
    Ok(())
}

fn verdict(
    kubernetes: &Kubernetes<'_>,
    client: &Client<'_>,
    case @ (operation, script): (Operation, Script),
) -> anyhow::Result<(Verdict, String)> {
    let cluster = kubernetes.cluster();
    let name = format!("{}-{operation:?}-{script:?}", client.name()).to_lowercase();
    if operation != Operation::Create {
        let created = client.run(Operation::Create, &name)?;
        ensure!(created.0 == Verdict::Done, "{name}: {created:?}");
    }
    let mut satellites = vec![kubernetes.satellite(0)?];
    for node in NODES {
        satellites.push(cluster.pid(node).context("a node is not running")?);
    }
    let dir = cluster.dir();
    let each = |signal: fn(i32, &Path) -> anyhow::Result<()>| {
        satellites.iter().try_for_each(|pid| signal(*pid, &dir))
    };
    each(process::pause)?;
    let has_returned = AtomicBool::new(false);
    thread::scope(|scope| {
        let script = scope.spawn(|| {
            let result = interfere(cluster, case, &name);
            let is_early = has_returned.load(Ordering::SeqCst);
            each(process::resume).and(result).map(|()| is_early)
        });
        let result = client.run(operation, &name);
        has_returned.store(true, Ordering::SeqCst);
        let is_early = script.join().ok().context("the script has panicked")?;
        let (verdict, words) = result?;
        let is_early = is_early.with_context(|| format!("{name}: {words}"))?;
        Ok((
            if is_early && verdict == Verdict::Done {
                Verdict::Accepted
            } else {
                verdict
            },
            words,
        ))
    })
}

#[test]
fn every_client_reports_the_same_outcome() -> anyhow::Result<()> {
    use Operation::{Attach, Clone, Create, Delete, Resize, Snapshot};
    let setup = Setup::ONE_CONTROLLER.with_timeouts("default-trash=0");
    cluster::with_prepared(setup, separate_client_devices, |cluster| {
        if let Some(missing) = skip::missing_transport(cluster, CLIENT, "fuse")? {
            skip::skipped("verdicts::every_client_reports_the_same_outcome", &missing);
            return Ok(());
        }
        // The broken volumes leave files in the pools.
        cluster.skip_orphan_check();
        let tenant = TenantSpec {
            name: "shop".to_owned(),
            ..TenantSpec::default()
        };
        let kubernetes = Kubernetes::start(cluster, &tenant, 1)?;
        let clients = [
            Client::Storctl(cluster),
            Client::Csi(&kubernetes),
            Client::Linstor(Api::admin(cluster)?),
        ];
        let completed = [Create, Clone, Attach, Resize, Snapshot, Delete].map(|one| (one, Script::Completes));
        let undone = [Create, Clone, Attach, Resize, Snapshot].map(|one| (one, Script::Undone));
        let mut differences = Vec::new();
        for case in completed
            .into_iter()
            .chain(undone)
            .chain([(Create, Script::Broken)])
        {
            for client in &clients {
                let expected = match (client, case) {
                    // Kubernetes must not wait for an offline node.
                    (Client::Csi(_), (Delete, _)) => Verdict::Accepted,
                    (_, (_, Script::Completes)) => Verdict::Done,
                    (_, (_, Script::Undone | Script::Broken)) => Verdict::Failed,
                };
                let (found, words) = verdict(&kubernetes, client, case)?;
                if found != expected {
                    differences.push(format!(
                        "{} {case:?}: {found:?}, not {expected:?}: {words}",
                        client.name()
                    ));
                }
            }
        }
        ensure!(differences.is_empty(), "{}", differences.join("\n"));
        Ok(())
    })
}
