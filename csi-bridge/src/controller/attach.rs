//! Attaching to nodes, and taking away from them.

use std::collections::{BTreeMap, HashMap};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use stor_api::client::Error;
use stor_api::objects::{Attachment, AttachmentSpec, AttachmentState, NodeState};
use stor_proto::csi;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::{Controller, names};
use crate::fields::need;
use crate::status_codes::{gone, status};
use crate::volume_capability::Access;
use crate::wait::Patience;

/// Volumes that are being taken from nodes. Kept by this process alone: another one waits anew, which harms nobody.
#[derive(Clone, Debug, Default)]
pub(super) struct Leaving(Arc<Mutex<BTreeMap<(String, String), Leave>>>);

/// When somebody first asked for it, and last.
#[derive(Clone, Copy, Debug)]
struct Leave {
    since: Instant,
    asked: Instant,
}

/// Kubernetes asks again within five minutes (`--retry-interval-max` of its attacher). If it has not for longer, another process was
/// asked meanwhile, and what is attached now may be so since then.
const FORGOTTEN: Duration = Duration::from_mins(10);

impl Leaving {
    /// Since when it has been asked for, again and again until `now`.
    fn since(&self, volume: &str, node: &str, now: Instant) -> Instant {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, leave| now.duration_since(leave.asked) < FORGOTTEN);
        let leave = all.entry((volume.to_owned(), node.to_owned()));
        let leave = leave.or_insert(Leave {
            since: now,
            asked: now,
        });
        leave.asked = now;
        leave.since
    }

    fn forget(&self, volume: &str, node: &str) {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.remove(&(volume.to_owned(), node.to_owned()));
    }
}

impl Controller {
    pub(super) async fn attach(
        &self,
        request: &csi::ControllerPublishVolumeRequest,
        until: Instant,
    ) -> Result<HashMap<String, String>, Status> {
        let id = need(&request.volume_id, "volume_id")?;
        let node = need(&request.node_id, "node_id")?;
        let access = Access::of(request.volume_capability.as_ref())?;
        self.volume(id).await?;
        self.leaving.forget(id, node);
        self.client.node(node).await.map_err(|error| status(&error))?;
        let _turn = self.turns.begin(format!("volume {id} on node {node}"))?;
        let read_only = request.readonly || access.read_only;
        let spec = AttachmentSpec {
            node: node.to_owned(),
            transport: None,
            read_only,
            force: false,
            shared: access.shared,
            // The node's side makes the file system, once.
            formats: access.mount.is_some(),
            most_volumes: self.options.most_volumes,
        };
        if let Err(error) = self.client.attach(id, &spec).await {
            return Err(self.refused(id, node, &error).await);
        }
        let mut patience = Patience::new(until, format!("volume {id} on node {node}"));
        loop {
            let volume = self.client.volume(id).await.map_err(|error| status(&error))?;
            let Some(is) = volume.attachments.iter().find(|is| is.node == node) else {
                return Err(Status::aborted(format!(
                    "volume {id} was taken from node {node} meanwhile; ask again"
                )));
            };
            match is.state {
                // One whose replicas are away just now is there all the same: I/O waits. Where something is in the way that was left on
                // the node, its kubelet has to ask for the volume: only then is that taken away.
                AttachmentState::Attached | AttachmentState::Suspended | AttachmentState::Failed => {
                    return Ok(HashMap::new());
                }
                AttachmentState::Attaching | AttachmentState::Detaching | AttachmentState::Unknown => {}
            }
            patience.wait(waits(is, "its engine is being started")).await?;
        }
    }

    /// Says who has the volume, where somebody has: to the cluster that asks, the node's name alone may say nothing.
    async fn refused(&self, id: &str, node: &str, error: &Error) -> Status {
        let answer = status(error);
        if answer.code() != Code::FailedPrecondition {
            return answer;
        }
        let Ok(volume) = self.client.volume(id).await else {
            return answer;
        };
        let Some(other) = volume.attachments.iter().find(|is| is.node != node) else {
            return answer;
        };
        let tenant = match self.client.node(&other.node).await {
            Ok(found) => found.tenant,
            // A tenant's volume is on its own nodes, or on those of no tenant, which it is not shown.
            Err(Error::NotFound { .. }) => None,
            Err(_) => return answer,
        };
        let whose = tenant.map_or_else(
            || "the storage cluster itself; ask its administrator:".to_owned(),
            |tenant| format!("cluster {tenant};"),
        );
        Status::failed_precondition(format!(
            "volume {id} is attached on node {} of {whose} it comes to node {node} when it is detached there",
            other.node
        ))
    }

    /// Kubernetes asks for this when nobody uses the volume on the node any more, or when it has given the node up. In the
    /// second case the node may still write: it is cut off, so that the volume can be used elsewhere at once.
    pub(super) async fn detach(&self, id: &str, node: &str, until: Instant) -> Result<(), Status> {
        if !names::is_volume(id) {
            return Ok(());
        }
        let _turn = self.turns.begin(format!("volume {id} on node {node}"))?;
        let nodes = if node.is_empty() {
            match self.client.volume(id).await {
                Ok(volume) => volume.attachments.into_iter().map(|is| is.node).collect(),
                Err(Error::NotFound { .. }) => return Ok(()),
                Err(error) => return Err(status(&error)),
            }
        } else {
            vec![node.to_owned()]
        };
        for node in nodes {
            self.detach_from(id, &node, until).await?;
        }
        Ok(())
    }

    async fn detach_from(&self, id: &str, node: &str, until: Instant) -> Result<(), Status> {
        self.take(id, node, false).await?;
        let since = self.leaving.since(id, node, Instant::now());
        let mut cut_off = false;
        let mut patience = Patience::new(until, format!("volume {id} on node {node}"));
        loop {
            let volume = match self.client.volume(id).await {
                Ok(volume) => Some(volume),
                Err(Error::NotFound { .. }) => None,
                Err(error) => return Err(status(&error)),
            };
            let attachments = volume.map(|volume| volume.attachments).unwrap_or_default();
            let Some(is) = attachments.iter().find(|is| is.node == node) else {
                self.leaving.forget(id, node);
                return Ok(());
            };
            // Something there uses the device, though Kubernetes says that nobody does; or nobody can say.
            if !cut_off && (since.elapsed() >= self.options.cut_off || self.is_away(node).await?) {
                tracing::warn!(
                    volume = id,
                    node,
                    reason = is.reason,
                    "the node is cut off from the volume"
                );
                self.take(id, node, true).await?;
                cut_off = true;
            }
            patience.wait(waits(is, "its engine drains")).await?;
        }
    }

    async fn is_away(&self, node: &str) -> Result<bool, Status> {
        match self.client.node(node).await {
            Ok(found) => Ok(found.state == NodeState::Offline),
            Err(Error::NotFound { .. }) => Ok(true),
            Err(error) => Err(status(&error)),
        }
    }

    async fn take(&self, id: &str, node: &str, force: bool) -> Result<(), Status> {
        gone(self.client.detach(id, node, force).await)
    }
}

fn waits<'a>(is: &'a Attachment, usual: &'a str) -> &'a str {
    if is.reason.is_empty() { usual } else { &is.reason }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_its_time_anew_when_somebody_else_was_asked_meanwhile() {
        let (leaving, start) = (Leaving::default(), Instant::now());
        let asked = |minutes| leaving.since("a", "worker", start + Duration::from_mins(minutes));
        let first = asked(0);
        assert_eq!(
            (asked(5), asked(11)),
            (first, first),
            "Kubernetes asks again and again"
        );
        assert_eq!(asked(30), start + Duration::from_mins(30));
        leaving.forget("a", "worker");
        assert_eq!(asked(31), start + Duration::from_mins(31));
    }
}
