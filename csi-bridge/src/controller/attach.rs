//! Attaching and detaching volumes: the CSI calls `ControllerPublishVolume` and `ControllerUnpublishVolume`.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use stor_api::client::Error;
use stor_api::objects::{Attachment, AttachmentRole, AttachmentSpec, AttachmentState, NodeState};
use stor_api::{calls, reads};
use stor_client::attachment;
use stor_client::transport::Transport as _;
use stor_host::lock;
use stor_proto::csi;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{Controller, names};
use crate::fields::required;
use crate::orchestrator;
use crate::status_codes::status;
use crate::volume_capability::Access;
use crate::wait::Wait;

/// Detaches in progress, by volume and node. The state is local to this process; another process restarts the
/// wait, which is harmless.
#[derive(Clone, Debug, Default)]
pub(super) struct PendingDetaches(Arc<Mutex<BTreeMap<(String, String), PendingDetach>>>);

/// When the grace period of a detach began, and when the detach was last requested.
#[derive(Clone, Copy, Debug)]
struct PendingDetach {
    since: Instant,
    last_requested: Instant,
    /// The node's count of written bytes at `since`, if writes prolong the grace period.
    written: Option<u64>,
}

/// Time after which a detach that was not requested again is dropped. Kubernetes retries within five minutes
/// (`--retry-interval-max` of its attacher). After a longer gap, another process has handled the retries, and
/// the current attachment may be a newer one.
const PENDING_DETACH_EXPIRY: Duration = Duration::from_mins(10);

impl PendingDetaches {
    /// Records that a detach is pending at `now`. Returns the time of the first request in the current series of
    /// retries, or of the last change of `written`.
    fn record_request(&self, volume: &str, node: &str, written: Option<u64>, now: Instant) -> Instant {
        let mut all = lock(&self.0);
        all.retain(|_, detach| now.duration_since(detach.last_requested) < PENDING_DETACH_EXPIRY);
        let detach = all.entry((volume.to_owned(), node.to_owned()));
        let detach = detach.or_insert(PendingDetach {
            since: now,
            last_requested: now,
            written,
        });
        if detach.written != written {
            (detach.since, detach.written) = (now, written);
        }
        detach.last_requested = now;
        detach.since
    }

    fn forget(&self, volume: &str, node: &str) {
        let mut all = lock(&self.0);
        all.remove(&(volume.to_owned(), node.to_owned()));
    }
}

impl Controller {
    pub(super) async fn attach(
        &self,
        request: &csi::ControllerPublishVolumeRequest,
        until: Instant,
    ) -> Result<HashMap<String, String>, Status> {
        let id = required(&request.volume_id, "volume_id")?;
        let node = required(&request.node_id, "node_id")?;
        let access = Access::of(request.volume_capability.as_ref())?;
        let volume = self.volume(id).await?;
        // For a ReadWriteMany claim, only the NFS server's pod would get the API's rejection.
        if let Some((reason, remedy)) = volume.attach_obstacle() {
            return Err(Status::failed_precondition(format!("{reason}; {remedy}")));
        }
        self.send(reads::node(node)).await?;
        let _guard = self.locks.try_lock(format!("volume {id} on node {node}"))?;
        if let Some(mount) = access
            .clone()
            .with_context(&request.volume_context)
            .exported_mount()
        {
            let context = self.admit(request, mount, until).await?;
            self.record_usage(&volume, request).await;
            return Ok(context);
        }
        if self.export(id).await?.is_some() {
            return Err(Status::failed_precondition(format!(
                "volume {id} is in use as a ReadWriteMany file system; stop those pods first"
            )));
        }
        self.pending_detaches.forget(id, node);
        let replays_journal = !request.readonly && may_replay_journal(&access, &volume.attachments, node);
        let read_only = (request.readonly || access.read_only) && !replays_journal;
        let spec = AttachmentSpec {
            node: node.to_owned(),
            transport: None,
            read_only,
            force: false,
            shared: access.shared,
            // The node plugin creates the file system, exactly once.
            formats: access.mount.is_some(),
            most_volumes: self.options.max_volumes,
        };
        if let Err(error) = self.client().send(calls::attach(id, &spec)).await {
            return Err(self.attach_error(id, node, &error).await);
        }
        let mut wait = Wait::new(until, format!("volume {id} on node {node}"));
        loop {
            let found = self.find(reads::volume(id)).await?;
            let own = found.as_ref().and_then(|volume| attachment::on(volume, node));
            // Two nodes saw no other attachment. Only the primary may keep its writable device.
            if replays_journal && own.is_some_and(|own| own.role == AttachmentRole::Forwarding) {
                self.request_detach(id, node, false).await?;
                return Err(Status::aborted(format!(
                    "volume {id} was attached on another node before node {node}; retry the request"
                )));
            }
            let state = attachment::published(id, node, found.clone());
            if let Some((_, volume)) = wait.step(state, Code::Aborted).await?.zip(found) {
                self.record_usage(&volume, request).await;
                return Ok(HashMap::new());
            }
        }
    }

    /// Converts an attach error to a gRPC status. If the volume is attached elsewhere, the message names the
    /// node's owner, because the node name alone may mean nothing to the calling cluster.
    async fn attach_error(&self, id: &str, node: &str, error: &Error) -> Status {
        let fallback = status(error);
        if fallback.code() != Code::FailedPrecondition {
            return fallback;
        }
        let Ok(volume) = self.client().volume(id).await else {
            return fallback;
        };
        let Some(other) = volume
            .attachments
            .iter()
            .find(|attachment| attachment.node != node)
        else {
            return fallback;
        };
        let tenant = match self.client().node(&other.node).await {
            Ok(found) => found.tenant,
            // A tenant's volume is attached on its own nodes or on nodes without a tenant, which the tenant
            // cannot see.
            Err(Error::NotFound { .. }) => None,
            Err(_) => return fallback,
        };
        let owner = tenant.map_or_else(
            || "the storage cluster itself; contact its administrator:".to_owned(),
            |tenant| format!("cluster {tenant};"),
        );
        Status::failed_precondition(format!(
            "volume {id} is attached on node {} of {owner} it must be detached there before it can be \
             attached on node {node}",
            other.node
        ))
    }

    /// Detaches a volume. Kubernetes requests this when no pod on the node uses the volume, or when it
    /// considers the node lost. In the second case the node may still be writing, so it is fenced and the
    /// volume can be used elsewhere immediately.
    pub(super) async fn detach(&self, id: &str, node: &str, until: Instant) -> Result<(), Status> {
        if !names::is_volume(id) {
            return Ok(());
        }
        let _guard = self.locks.try_lock(format!("volume {id} on node {node}"))?;
        if self.export(id).await?.is_some() {
            return self.revoke(id, node, until).await;
        }
        let nodes = if node.is_empty() {
            let attachments = self
                .find(reads::volume(id))
                .await?
                .map_or_default(|volume| volume.attachments);
            attachments
                .into_iter()
                .map(|attachment| attachment.node)
                .collect()
        } else {
            vec![node.to_owned()]
        };
        for node in nodes {
            self.detach_from(id, &node, until).await?;
        }
        Ok(())
    }

    pub(super) async fn detach_from(&self, id: &str, node: &str, until: Instant) -> Result<(), Status> {
        self.request_detach(id, node, false).await?;
        let mut fenced = false;
        let mut wait = Wait::new(until, format!("volume {id} on node {node}"));
        loop {
            let volume = self.find(reads::volume(id)).await?;
            let Some(attachment) = volume.as_ref().and_then(|volume| attachment::on(volume, node)) else {
                self.pending_detaches.forget(id, node);
                return Ok(());
            };
            // Kubernetes waits for the unstage. Nomad can ask for the detach while the unstage still flushes, and a
            // fence would then lose the rest of the data.
            let written = (!orchestrator::is_kubernetes()).then_some(attachment.counters.written_bytes);
            let since = self
                .pending_detaches
                .record_request(id, node, written, Instant::now());
            // Fence the node if the device is still in use although Kubernetes considers it unused, or if the
            // node is offline.
            if !fenced && (since.elapsed() >= self.options.fence_timeout || self.is_offline(node).await?) {
                tracing::warn!(
                    volume = id,
                    node,
                    reason = attachment.reason,
                    "forcing the detach and fencing the node"
                );
                self.request_detach(id, node, true).await?;
                fenced = true;
            }
            wait.step(attachment::detached(node, volume.as_ref()), Code::Aborted)
                .await?;
        }
    }

    async fn is_offline(&self, node: &str) -> Result<bool, Status> {
        let found = self.find(reads::node(node)).await?;
        Ok(found.is_none_or(|found| found.state == NodeState::Offline))
    }

    async fn request_detach(&self, id: &str, node: &str, force: bool) -> Result<(), Status> {
        self.delete(calls::detach(id, node, force)).await
    }
}

/// Whether a reader of a `ReadOnlyMany` file system gets a writable device. A snapshot of a mounted file system
/// has synced data in its journal, and the kernel replays it during a read-only mount only if it can write to
/// the device. One node at a time may do that: the first. The mounts of the others fail until it has finished.
fn may_replay_journal(access: &Access, attachments: &[Attachment], node: &str) -> bool {
    if !(access.read_only && access.shared && access.mount.is_some()) {
        return false;
    }
    let active = || {
        attachments
            .iter()
            .filter(|one| one.state != AttachmentState::Detaching)
    };
    match active().find(|one| one.node == node) {
        Some(own) => !own.read_only,
        None => active().next().is_none(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn detach_timer_restarts_after_a_gap_in_retries() {
        let (pending, start) = (PendingDetaches::default(), Instant::now());
        let request_at =
            |minutes| pending.record_request("a", "worker", None, start + Duration::from_mins(minutes));
        let first = request_at(0);
        assert_eq!(
            (request_at(5), request_at(11)),
            (first, first),
            "retries keep the time of the first request"
        );
        assert_eq!(request_at(30), start + Duration::from_mins(30));
        pending.forget("a", "worker");
        assert_eq!(request_at(31), start + Duration::from_mins(31));
    }
}
