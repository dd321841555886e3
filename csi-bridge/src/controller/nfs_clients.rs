//! The controller calls for `ReadWriteMany` file systems, whose nodes are NFS clients instead of attachments.

use std::collections::{BTreeMap, HashMap};

use stor_proto::csi;
use tokio::time::Instant;
use tonic::Status;

use super::Controller;
use super::export::{Export, Exports, Record};
use crate::fields::MKFS_OPTIONS;
use crate::nfs::{self, MountOptions};
use crate::orchestrator;
use crate::volume_capability::{Access, Mount};
use crate::wait::Wait;

impl Controller {
    /// Like [`Access::all`], and rejects what this installation cannot export.
    pub(super) fn supported(&self, capabilities: &[csi::VolumeCapability]) -> Result<Vec<Access>, Status> {
        let all = Access::all(capabilities)?;
        for mount in all.iter().filter_map(Access::exported_mount) {
            self.exports()?;
            MountOptions::of(&mount.flags)?;
        }
        Ok(all)
    }

    fn exports(&self) -> Result<&Exports, Status> {
        self.exports.as_ref().ok_or_else(|| {
            Status::invalid_argument(if orchestrator::is_kubernetes() {
                "a ReadWriteMany file system needs an NFS server: set the Helm value nfs.enabled, or use \
                 volumeMode: Block and an application that supports multiple writers"
            } else {
                "a file system that several nodes write is available only in Kubernetes: use an access mode \
                 for a single node, or a block device and an application that supports multiple writers"
            })
        })
    }

    pub(super) async fn export(&self, volume: &str) -> Result<Option<Export>, Status> {
        match &self.exports {
            Some(exports) => Box::pin(exports.get(volume))
                .await
                .map_err(|error| unavailable(&error)),
            None => Ok(None),
        }
    }

    async fn store(&self, export: &mut Export) -> Result<bool, Status> {
        Box::pin(self.exports()?.store(export))
            .await
            .map_err(|error| unavailable(&error))
    }

    /// Returns the clients of each exported volume.
    pub(super) async fn nfs_clients(&self) -> Result<BTreeMap<String, Vec<String>>, Status> {
        let Some(exports) = &self.exports else {
            return Ok(BTreeMap::new());
        };
        let all = exports.list().await.map_err(|error| unavailable(&error))?;
        Ok(all
            .into_iter()
            .map(|one| (one.record.volume, Vec::from_iter(one.record.clients)))
            .collect())
    }

    /// Adds a client, waits until the server admits it, and returns the publish context.
    pub(super) async fn admit(
        &self,
        request: &csi::ControllerPublishVolumeRequest,
        mount: &Mount,
        until: Instant,
    ) -> Result<HashMap<String, String>, Status> {
        let (id, node, exports) = (&request.volume_id, &request.node_id, self.exports()?);
        let record = Record {
            volume: id.clone(),
            fs_type: mount.kind.to_owned(),
            mount_options: MountOptions::of(&mount.flags)?.server.join(","),
            mkfs_options: request
                .volume_context
                .get(MKFS_OPTIONS)
                .cloned()
                .unwrap_or_default(),
            ..Record::default()
        };
        let mut wait = Wait::new(until, format!("volume {id} on node {node}"));
        loop {
            let mut export = if let Some(export) = self.export(id).await? {
                export
            } else if let Some(other) = self.volume(id).await?.attachments.first() {
                return Err(Status::failed_precondition(format!(
                    "volume {id} is attached on node {}; it must be detached there before this cluster can \
                     share it over NFS",
                    other.node
                )));
            } else {
                exports.draft(record.clone())
            };
            if export.record.clients.insert(node.clone()) {
                export.record.with_key.insert(node.clone());
                self.store(&mut export).await?;
            } else if export.record.admitted.contains(node)
                && let Some(address) = export.address()
            {
                let key = Box::pin(exports.mount_key(&export))
                    .await
                    .map_err(|error| unavailable(&error))?;
                let context = [(nfs::SERVER, address.to_string()), (nfs::MOUNT_KEY, key)];
                return Ok(context.map(|(name, value)| (name.to_owned(), value)).into());
            }
            wait.pause(&wait_reason(&export)).await?;
        }
    }

    /// Removes a client, or all if `node` is empty, and waits until the server refuses it. After the last one, waits
    /// until the volume is detached, so that it can be deleted.
    pub(super) async fn revoke(&self, id: &str, node: &str, until: Instant) -> Result<(), Status> {
        let mut wait = Wait::new(until, format!("volume {id} on node {node}"));
        while let Some(mut export) = self.export(id).await? {
            export
                .record
                .clients
                .retain(|client| !node.is_empty() && client != node);
            let Record {
                clients, with_key, ..
            } = &mut export.record;
            with_key.retain(|client| clients.contains(client));
            if self.store(&mut export).await?
                && !export.record.clients.is_empty()
                && !export.record.may_admit(node)
            {
                break;
            }
            wait.pause(&wait_reason(&export)).await?;
        }
        Ok(())
    }
}

fn wait_reason(export: &Export) -> String {
    let problem = export
        .record
        .problem
        .as_deref()
        .unwrap_or("it has not confirmed the change");
    format!(
        "waiting for the NFS server, pod {} in the driver's namespace: {problem}",
        export.name()
    )
}

fn unavailable(error: &anyhow::Error) -> Status {
    Status::unavailable(format!("cannot access the NFS Services in Kubernetes: {error}"))
}
