//! The goals of a volume: creation, cloning, resize and deletion.

use stor_api::objects::{Replica, ReplicaState, Snapshot, SnapshotState, Volume, VolumeState};
use stor_api::reads;

use crate::goal::{Fault, GoalState};
use crate::snapshot::creation_progress;
use crate::transport::Transport;

/// The volume, unless it was deleted during the wait.
pub(crate) fn existing(name: &str, volume: Option<Volume>) -> GoalState<Volume> {
    match volume {
        Some(volume) if volume.state != VolumeState::Deleting => GoalState::Done(volume),
        Some(_) => GoalState::Failed(Fault::cancelled(format!("volume {name} is being deleted"), "")),
        None => GoalState::Failed(Fault::cancelled(format!("volume {name} was deleted"), "")),
    }
}

/// The replicas that remain when the running moves and removals have ended.
pub fn staying(volume: &Volume) -> Vec<&Replica> {
    let active = || volume.replicas.iter().filter(|replica| !replica.leaving);
    active()
        .filter(|old| !active().any(|new| new.replaces == Some(old.id)))
        .collect()
}

/// A new volume can be attached.
pub fn created(name: &str, volume: Option<Volume>) -> GoalState<Volume> {
    existing(name, volume).and_then(|volume| match volume.state {
        VolumeState::Healthy | VolumeState::Degraded | VolumeState::Suspended => GoalState::Done(volume),
        VolumeState::Creating => creating(&volume),
        VolumeState::Unknown => GoalState::pending("", "no node has reported the volume yet"),
        VolumeState::Failed | VolumeState::Deleting => GoalState::Failed(
            Fault::new(format!("cannot create volume {name}"), &volume.reason).remedy(format!(
                "fix the cause, or delete the volume with `storctl volume delete {name}`"
            )),
        ),
        VolumeState::CatalogueBehind => GoalState::Failed(
            Fault::new(format!("volume {name} is locked"), &volume.reason)
                .remedy("`storctl status` shows the remedy"),
        ),
    })
}

fn creating(volume: &Volume) -> GoalState<Volume> {
    let (name, replicas) = (&volume.name, &volume.replicas);
    let ready = replicas.iter().filter(|replica| is_created(replica)).count();
    let copying = replicas.iter().filter(|one| one.resync_left_bytes.is_some());
    let copied = copying
        .filter_map(|one| one.resync_percent)
        .min_by(f64::total_cmp);
    let mut status = vec![format!("creating replicas, {ready} of {} ready", replicas.len())];
    status.extend((!volume.reason.is_empty()).then(|| volume.reason.clone()));
    if let Some(failed) = replicas.iter().find(|one| one.state == ReplicaState::Failed) {
        status.extend((!volume.reason.contains(&failed.reason)).then(|| failed.reason.clone()));
        let title = format!(
            "cannot create the replica of volume {name} on node {}",
            failed.node
        );
        return GoalState::Failing(Fault::new(title, &status.join("; ")).remedy(format!(
            "fix the cause and the creation resumes automatically; or delete the volume and create it again to place \
             it elsewhere: storctl volume delete {name}"
        )));
    }
    status.extend(
        copied
            .filter(|_| volume.fill.is_none())
            .map(|_| "copying the snapshot".to_owned()),
    );
    GoalState::Pending(status.join("; "), copied)
}

/// Whether the replica's node has reported that the replica exists.
fn is_created(replica: &Replica) -> bool {
    match replica.state {
        ReplicaState::InSync | ReplicaState::Stale | ReplicaState::Syncing => true,
        ReplicaState::Creating | ReplicaState::Offline | ReplicaState::Failed | ReplicaState::Deleting => {
            false
        }
    }
}

/// Like [`created`], and the storage of every added replica exists too. LINSTOR's clients use a resource on its node at
/// once. Its resync continues afterwards.
pub fn created_on_all_nodes(name: &str, volume: Option<Volume>) -> GoalState<Volume> {
    created(name, volume).and_then(|volume| {
        if volume
            .replicas
            .iter()
            .any(|one| one.state == ReplicaState::Creating)
        {
            GoalState::pending(&volume.reason, "creating replicas")
        } else {
            GoalState::Done(volume)
        }
    })
}

/// A clone, as far as it has got.
#[derive(Clone, Debug)]
pub struct Cloning<'a> {
    source: &'a str,
    name: &'a str,
    /// The temporary snapshot, which holds the reason if cloning fails.
    snapshot: Option<Snapshot>,
    volume: Option<Volume>,
}

impl<'a> Cloning<'a> {
    /// Reads how far the clone `name` of the volume `source` has got.
    pub async fn read<A: Transport>(api: &A, source: &'a str, name: &'a str) -> Result<Self, A::Error> {
        // The snapshot comes first, because it is deleted after the volume has been created.
        let snapshot = api
            .find(reads::snapshot(source, &stor_api::name::of_clone(name)))
            .await?;
        let volume = api.find(reads::volume(name)).await?;
        Ok(Self {
            source,
            name,
            snapshot,
            volume,
        })
    }

    /// The new volume exists. Until then, a failure leaves nothing behind, which the CSI driver must tell Kubernetes.
    pub fn placed(self) -> GoalState<Volume> {
        // One that is being deleted is an earlier volume of that name.
        if let Some(volume) = self.volume.filter(|one| one.state != VolumeState::Deleting) {
            return GoalState::Done(volume);
        }
        let title = format!("cannot create volume {} from {}", self.name, self.source);
        match self.snapshot {
            None => GoalState::Failed(
                Fault::cancelled(title, "The clone was cancelled or deleted.")
                    .remedy("run `storctl event list` to see why"),
            ),
            Some(snapshot) => match snapshot.state {
                SnapshotState::Failed => GoalState::Failed(Fault::new(title, &snapshot.reason)),
                SnapshotState::Creating => {
                    let (status, percent) = creation_progress(&snapshot);
                    GoalState::Pending(format!("the snapshot of {} is {status}", self.source), percent)
                }
                SnapshotState::Ready | SnapshotState::Deleting => GoalState::pending("", "placing replicas"),
            },
        }
    }

    /// The new volume can be attached.
    pub fn created(self) -> GoalState<Volume> {
        let name = self.name;
        self.placed().and_then(|volume| created(name, Some(volume)))
    }

    /// Like [`Self::created`], and the temporary snapshot is gone. LINSTOR's clients may delete the source at once, which
    /// that would prevent.
    pub fn cleaned_up(self) -> GoalState<Volume> {
        let has_snapshot = self.snapshot.is_some();
        self.created().and_then(|volume| {
            if has_snapshot {
                GoalState::pending("", "deleting the temporary snapshot")
            } else {
                GoalState::Done(volume)
            }
        })
    }
}

/// The volume has at least `bytes`.
pub fn resized(name: &str, bytes: u64, volume: Option<Volume>) -> GoalState<Volume> {
    existing(name, volume).and_then(|volume| {
        if volume.size_bytes >= bytes {
            return GoalState::Done(volume);
        }
        if volume.growing_to_bytes.is_none_or(|target| target < bytes) {
            let fault = Fault::cancelled(format!("the resize of volume {name} was cancelled"), "");
            return GoalState::Failed(fault.remedy("run `storctl audit list` to see who changed it"));
        }
        let of_replicas = volume.replicas.iter().filter(|one| one.in_sync);
        let mut status = vec!["resizing replicas"];
        status.extend(
            of_replicas
                .map(|one| one.reason.as_str())
                .filter(|reason| !reason.is_empty()),
        );
        if status.len() == 1 && !volume.reason.is_empty() {
            status.push(&volume.reason);
        }
        GoalState::Pending(status.join("; "), None)
    })
}

/// Like [`resized`], and the devices have the new size too. LINSTOR's clients use it at once.
pub fn resized_on_devices(name: &str, bytes: u64, volume: Option<Volume>) -> GoalState<Volume> {
    resized(name, bytes, volume).and_then(|volume| match volume.growing_on.first() {
        Some(node) => GoalState::pending(&volume.reason, &format!("resizing the device on {node}")),
        None => GoalState::Done(volume),
    })
}

/// A deleted volume is gone, and its name is free or belongs to a new volume.
pub fn deleted(volume: Option<Volume>) -> GoalState<()> {
    let Some(volume) = volume.filter(|one| one.state == VolumeState::Deleting) else {
        return GoalState::Done(());
    };
    let nodes: Vec<&str> = volume.replicas.iter().map(|one| one.node.as_str()).collect();
    GoalState::pending(
        &volume.reason,
        &format!("removing replicas on {}", nodes.join(", ")),
    )
}

/// Like [`deleted`], for a volume whose snapshots are kept. It stays until the last one is deleted.
pub fn retired(volume: Option<Volume>) -> GoalState<()> {
    deleted(volume.filter(|one| !one.retired))
}
