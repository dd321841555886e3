//! Simulated PersistentVolumeClaims. Makes the CSI calls of the sidecars in the order that they use, and
//! retries on retryable errors.

use std::collections::HashMap;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail, ensure};
use stor_proto::csi;
use stor_proto::csi::volume_content_source::Type as Source;
use tonic::{Code, Response, Status};

use super::{Access, Kubernetes, Pod};
use crate::wait;

/// A bound claim.
#[derive(Debug)]
pub struct Claim<'a> {
    pub(super) kubernetes: &'a Kubernetes<'a>,
    /// The name with which the volume was requested.
    pub name: String,
    /// The volume.
    pub volume: csi::Volume,
    /// The access type and mode.
    pub access: Access,
}

/// Whether Kubernetes retries a call that failed with this status.
fn is_retryable(status: &Status) -> bool {
    // The driver crashed during the call.
    let interrupted = status.code() == Code::Unknown && std::error::Error::source(status).is_some();
    interrupted
        || matches!(
            status.code(),
            Code::Aborted | Code::DeadlineExceeded | Code::Unavailable | Code::Cancelled
        )
}

impl<'a> Kubernetes<'a> {
    /// Retries a call until it succeeds, fails with a non-retryable error, or times out.
    pub fn call_with_retry<T>(
        &self,
        operation: &str,
        mut call: impl AsyncFnMut() -> Result<Response<T>, Status>,
    ) -> anyhow::Result<T> {
        let start = Instant::now();
        loop {
            match self.cluster.run(call()) {
                Ok(response) => return Ok(response.into_inner()),
                Err(status) if is_retryable(&status) && start.elapsed() < wait::LONG => {
                    std::thread::sleep(Duration::from_millis(100));
                }
                Err(status) => bail!("cannot {operation}: {status:?}"),
            }
        }
    }

    /// Creates the volume for a claim.
    pub fn claim(&'a self, name: &str, bytes: i64, access: Access) -> anyhow::Result<Claim<'a>> {
        self.claim_from_source(name, bytes, access, None)
    }

    /// Creates the volume for a claim, optionally from a snapshot or another volume.
    pub fn claim_from_source(
        &'a self,
        name: &str,
        bytes: i64,
        access: Access,
        source: Option<Source>,
    ) -> anyhow::Result<Claim<'a>> {
        let request = csi::CreateVolumeRequest {
            volume_content_source: source.map(|source| csi::VolumeContentSource { r#type: Some(source) }),
            ..Self::request(name, bytes, access)
        };
        self.claim_from_request(request, access)
    }

    /// Returns the request for a claim whose StorageClass has no parameters.
    pub fn request(name: &str, bytes: i64, access: Access) -> csi::CreateVolumeRequest {
        csi::CreateVolumeRequest {
            name: name.to_owned(),
            capacity_range: Some(csi::CapacityRange {
                required_bytes: bytes,
                limit_bytes: 0,
            }),
            volume_capabilities: vec![access.capability()],
            parameters: HashMap::from([
                ("csi.storage.k8s.io/pvc/name".to_owned(), name.to_owned()),
                ("csi.storage.k8s.io/pvc/namespace".to_owned(), "shop".to_owned()),
            ]),
            ..csi::CreateVolumeRequest::default()
        }
    }

    /// Creates the volume for a claim from the given request.
    pub fn claim_from_request(
        &'a self,
        request: csi::CreateVolumeRequest,
        access: Access,
    ) -> anyhow::Result<Claim<'a>> {
        let client = self.controller();
        let response = self.call_with_retry("create the volume", async || {
            client.clone().create_volume(request.clone()).await
        })?;
        Ok(Claim {
            kubernetes: self,
            name: request.name,
            volume: response.volume.context("the response contains no volume")?,
            access,
        })
    }

    /// Deletes a snapshot that [`Claim::snapshot`] created.
    pub fn delete_snapshot(&self, snapshot_id: String) -> anyhow::Result<()> {
        let request = csi::DeleteSnapshotRequest {
            snapshot_id,
            ..csi::DeleteSnapshotRequest::default()
        };
        let client = self.controller();
        let call = async || client.clone().delete_snapshot(request.clone()).await;
        self.call_with_retry("delete the snapshot", call).map(drop)
    }
}

impl Claim<'_> {
    /// Returns the cluster that the claim belongs to.
    pub fn kubernetes(&self) -> &Kubernetes<'_> {
        self.kubernetes
    }

    /// Returns the CSI volume id.
    pub fn id(&self) -> &str {
        &self.volume.volume_id
    }

    /// Attaches the volume to a node.
    pub fn attach(&self, node: usize, read_only: bool) -> anyhow::Result<()> {
        let request = csi::ControllerPublishVolumeRequest {
            volume_id: self.id().to_owned(),
            node_id: self.kubernetes.node(node)?.name.clone(),
            volume_capability: Some(self.access.capability()),
            readonly: read_only,
            volume_context: self.volume.volume_context.clone(),
            ..csi::ControllerPublishVolumeRequest::default()
        };
        let client = self.kubernetes.controller();
        let call = async || client.clone().controller_publish_volume(request.clone()).await;
        self.kubernetes
            .call_with_retry("attach the volume", call)
            .map(drop)
    }

    /// Checks that attaching the volume to a node fails because it is in use elsewhere, and that the error
    /// message contains all of `fragments`.
    pub fn expect_attach_rejected(&self, node: usize, fragments: &[&str]) -> anyhow::Result<()> {
        let request = csi::ControllerPublishVolumeRequest {
            volume_id: self.id().to_owned(),
            node_id: self.kubernetes().node(node)?.name.clone(),
            volume_capability: Some(self.access.capability()),
            ..csi::ControllerPublishVolumeRequest::default()
        };
        let mut client = self.kubernetes().controller();
        let call = client.controller_publish_volume(request);
        let rejection = self.kubernetes().cluster().run(call);
        let rejection = rejection.err().context("the volume was attached twice")?;
        ensure!(rejection.code() == Code::FailedPrecondition, "{rejection:?}");
        for fragment in fragments {
            ensure!(rejection.message().contains(fragment), "{rejection:?}");
        }
        Ok(())
    }

    /// Detaches the volume from a node.
    pub fn detach(&self, node: usize) -> anyhow::Result<()> {
        let request = csi::ControllerUnpublishVolumeRequest {
            volume_id: self.id().to_owned(),
            node_id: self.kubernetes.node(node)?.name.clone(),
            ..csi::ControllerUnpublishVolumeRequest::default()
        };
        let client = self.kubernetes.controller();
        let call = async || client.clone().controller_unpublish_volume(request.clone()).await;
        self.kubernetes
            .call_with_retry("detach the volume", call)
            .map(drop)
    }

    /// Returns a path as long as a real kubelet's, which contains hashes and 36-character UUIDs.
    fn kubelet_path(&self, node: usize, subdir: &str) -> PathBuf {
        self.kubernetes
            .dir()
            .join(format!("kubelet{}", node + 1))
            .join(subdir)
            .join("5f".repeat(64))
            .join(&self.name)
    }

    /// Starts a pod that uses the claim.
    pub fn pod(&self, node: usize, name: &str) -> anyhow::Result<Pod<'_>> {
        self.pod_with(node, name, false)
    }

    /// Like [`Claim::pod`], optionally with read-only access.
    pub fn pod_with(&self, node: usize, name: &str, read_only: bool) -> anyhow::Result<Pod<'_>> {
        self.attach(node, read_only)?;
        let pod = Pod {
            read_only,
            ..self.pending_pod(node, name)?
        };
        pod.stage()?;
        pod.publish()?;
        Ok(pod)
    }

    /// Returns a pod that is neither staged nor published, on a node to which the volume is attached. Creates
    /// the kubelet's directories.
    pub fn pending_pod(&self, node: usize, name: &str) -> anyhow::Result<Pod<'_>> {
        let pod = Pod {
            claim: self,
            node,
            staging: self.kubelet_path(node, "staging"),
            path: self.kubelet_path(node, name),
            read_only: false,
        };
        fs::create_dir_all(&pod.staging)?;
        Ok(pod)
    }

    /// Modifies the volume as a change of its VolumeAttributesClass does.
    pub fn modify(&self, parameters: &[(&str, &str)]) -> anyhow::Result<()> {
        let parameters = parameters
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let request = csi::ControllerModifyVolumeRequest {
            volume_id: self.id().to_owned(),
            mutable_parameters: parameters.collect(),
            ..csi::ControllerModifyVolumeRequest::default()
        };
        let client = self.kubernetes.controller();
        let call = async || client.clone().controller_modify_volume(request.clone()).await;
        self.kubernetes
            .call_with_retry("modify the volume", call)
            .map(drop)
    }

    /// Expands the volume, but not its file system.
    pub fn expand(&self, bytes: i64) -> anyhow::Result<csi::ControllerExpandVolumeResponse> {
        let request = csi::ControllerExpandVolumeRequest {
            volume_id: self.id().to_owned(),
            capacity_range: Some(csi::CapacityRange {
                required_bytes: bytes,
                limit_bytes: 0,
            }),
            volume_capability: Some(self.access.capability()),
            ..csi::ControllerExpandVolumeRequest::default()
        };
        let client = self.kubernetes.controller();
        let call = async || client.clone().controller_expand_volume(request.clone()).await;
        self.kubernetes.call_with_retry("expand the volume", call)
    }

    /// Creates a snapshot of the volume.
    pub fn snapshot(&self, name: &str) -> anyhow::Result<csi::Snapshot> {
        let request = csi::CreateSnapshotRequest {
            source_volume_id: self.id().to_owned(),
            name: name.to_owned(),
            ..csi::CreateSnapshotRequest::default()
        };
        let client = self.kubernetes.controller();
        let call = async || client.clone().create_snapshot(request.clone()).await;
        let response = self.kubernetes.call_with_retry("create the snapshot", call)?;
        response.snapshot.context("the response contains no snapshot")
    }

    /// Deletes the volume.
    pub fn delete(self) -> anyhow::Result<()> {
        let request = csi::DeleteVolumeRequest {
            volume_id: self.id().to_owned(),
            ..csi::DeleteVolumeRequest::default()
        };
        let client = self.kubernetes.controller();
        let call = async || client.clone().delete_volume(request.clone()).await;
        self.kubernetes
            .call_with_retry("delete the volume", call)
            .map(drop)
    }
}
