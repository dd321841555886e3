//! Simulated pod that uses a claim. Makes the CSI calls of its node's kubelet.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context as _;
use stor_proto::csi;
use tonic::Request;

use super::Claim;
use crate::wait;

/// A pod on a node to which the claim's volume is attached.
#[derive(Debug)]
pub struct Pod<'a> {
    pub(super) claim: &'a Claim<'a>,
    pub(super) node: usize,
    pub(super) staging: PathBuf,
    /// The path of the volume in the pod: a directory or a device.
    pub path: PathBuf,
    pub(super) read_only: bool,
}

impl Pod<'_> {
    /// Sets `readOnly` in the pod's spec, which does not affect how the volume is attached.
    #[must_use]
    pub fn read_only(self) -> Self {
        Self {
            read_only: true,
            ..self
        }
    }

    /// Returns the claim that the pod uses.
    pub fn claim(&self) -> &Claim<'_> {
        self.claim
    }

    /// Returns the index of the pod's node.
    pub fn node(&self) -> usize {
        self.node
    }

    /// Stages the volume on the node. Like the kubelet, creates the staging directory first.
    pub fn stage(&self) -> anyhow::Result<()> {
        match fs::create_dir_all(&self.staging) {
            // The mount of a dead file system exists, but is not recognised as a directory.
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => {}
            created => created?,
        }
        let request = self.stage_request();
        let client = self.claim.kubernetes.kubelet(self.node)?;
        let call = async || client.clone().node_stage_volume(request.clone()).await;
        self.claim
            .kubernetes
            .call_with_retry("stage the volume", call)
            .map(drop)
    }

    /// Returns the `NodeStageVolume` request.
    pub fn stage_request(&self) -> csi::NodeStageVolumeRequest {
        csi::NodeStageVolumeRequest {
            volume_id: self.claim.id().to_owned(),
            staging_target_path: path_string(&self.staging),
            volume_capability: Some(self.claim.access.capability()),
            volume_context: self.claim.volume.volume_context.clone(),
            ..csi::NodeStageVolumeRequest::default()
        }
    }

    /// Returns the `NodePublishVolume` request.
    pub fn publish_request(&self) -> csi::NodePublishVolumeRequest {
        csi::NodePublishVolumeRequest {
            volume_id: self.claim.id().to_owned(),
            staging_target_path: path_string(&self.staging),
            target_path: path_string(&self.path),
            volume_capability: Some(self.claim.access.capability()),
            readonly: self.read_only,
            volume_context: self.claim.volume.volume_context.clone(),
            ..csi::NodePublishVolumeRequest::default()
        }
    }

    /// Publishes the volume to the pod. Like the kubelet, creates the parent directory first.
    pub fn publish(&self) -> anyhow::Result<()> {
        fs::create_dir_all(
            self.path
                .parent()
                .context("the pod's path has no parent directory")?,
        )?;
        let request = self.publish_request();
        let client = self.claim.kubernetes.kubelet(self.node)?;
        let call = async || client.clone().node_publish_volume(request.clone()).await;
        self.claim
            .kubernetes
            .call_with_retry("publish the volume", call)
            .map(drop)
    }

    /// Returns the `NodeExpandVolume` request for a volume that has grown to `bytes`.
    pub fn expand_request(&self, bytes: i64) -> csi::NodeExpandVolumeRequest {
        csi::NodeExpandVolumeRequest {
            volume_id: self.claim.id().to_owned(),
            volume_path: path_string(&self.path),
            staging_target_path: path_string(&self.staging),
            volume_capability: Some(self.claim.access.capability()),
            capacity_range: Some(csi::CapacityRange {
                required_bytes: bytes,
                limit_bytes: 0,
            }),
            ..csi::NodeExpandVolumeRequest::default()
        }
    }

    /// Expands the volume's file system on the node, and returns the new capacity.
    pub fn expand(&self, bytes: i64) -> anyhow::Result<i64> {
        let request = self.expand_request(bytes);
        let client = self.claim.kubernetes.kubelet(self.node)?;
        let call = async || client.clone().node_expand_volume(request.clone()).await;
        let grown = self
            .claim
            .kubernetes
            .call_with_retry("expand the volume on the node", call)?;
        Ok(grown.capacity_bytes)
    }

    /// Returns the volume's usage statistics.
    pub fn stats(&self) -> anyhow::Result<csi::NodeGetVolumeStatsResponse> {
        let request = csi::NodeGetVolumeStatsRequest {
            volume_id: self.claim.id().to_owned(),
            volume_path: path_string(&self.path),
            staging_target_path: path_string(&self.staging),
        };
        let client = self.claim.kubernetes.kubelet(self.node)?;
        let call = async || client.clone().node_get_volume_stats(request.clone()).await;
        self.claim
            .kubernetes
            .call_with_retry("get the volume statistics", call)
    }

    /// Unpublishes the volume from the pod.
    pub fn unpublish(&self) -> anyhow::Result<()> {
        let request = csi::NodeUnpublishVolumeRequest {
            volume_id: self.claim.id().to_owned(),
            target_path: path_string(&self.path),
        };
        let client = self.claim.kubernetes.kubelet(self.node)?;
        let call = async || client.clone().node_unpublish_volume(request.clone()).await;
        self.claim
            .kubernetes
            .call_with_retry("unpublish the volume", call)
            .map(drop)
    }

    /// Stops the pod as the last user of the volume on its node: unpublishes, unstages and detaches the
    /// volume.
    pub fn stop(self) -> anyhow::Result<()> {
        self.unpublish()?;
        self.unstage()?;
        self.claim.detach(self.node)
    }

    /// Unstages the volume from the node.
    pub fn unstage(&self) -> anyhow::Result<()> {
        self.unstage_within(wait::LONG).map(drop)
    }

    /// Like [`Pod::unstage`], with a timeout for each attempt. Returns the number of attempts.
    pub fn unstage_within(&self, timeout: Duration) -> anyhow::Result<u32> {
        let request = csi::NodeUnstageVolumeRequest {
            volume_id: self.claim.id().to_owned(),
            staging_target_path: path_string(&self.staging),
        };
        let client = self.claim.kubernetes.kubelet(self.node)?;
        let mut attempts = 0;
        let call = async || {
            attempts += 1;
            let mut request = Request::new(request.clone());
            request.set_timeout(timeout);
            client.clone().node_unstage_volume(request).await
        };
        self.claim
            .kubernetes
            .call_with_retry("unstage the volume", call)?;
        Ok(attempts)
    }
}

fn path_string(path: &Path) -> String {
    path.display().to_string()
}
