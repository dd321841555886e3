//! Snapshots of single volumes.

use stor_api::client::{Error, Filter};
use stor_api::objects::{Snapshot, SnapshotSpec, SnapshotState, SnapshotsSpec};
use stor_proto::csi;
use tokio::time::Instant;
use tonic::{Code, Status};

use super::volumes::page;
use super::{Controller, names};
use crate::fields::{need, signed};
use crate::status_codes::{gone, status};
use crate::wait::Patience;

impl Controller {
    /// The snapshot, if it is there and this tenant's.
    pub(super) async fn snapshot(&self, id: &str) -> Result<Snapshot, Status> {
        let absent = || Status::not_found(format!("there is no snapshot {id}"));
        let (volume, name) = names::of_snapshot_id(id).ok_or_else(absent)?;
        let found = self
            .client
            .snapshot(volume, name)
            .await
            .map_err(|error| status(&error))?;
        match found.state {
            SnapshotState::Deleting => Err(absent()),
            SnapshotState::Creating | SnapshotState::Ready | SnapshotState::Failed => Ok(found),
        }
    }

    /// The tenant's, or those of one volume of his. Whoever's token sees more sees no more here: other clusters' are not this one's.
    pub(super) async fn snapshots(&self, volume: Option<&str>) -> Result<Vec<Snapshot>, Status> {
        let filter = Filter {
            volume: volume.map(str::to_owned),
            tenant: Some(self.tenant.clone()),
            ..Filter::default()
        };
        let mut found = self
            .client
            .snapshots(&filter)
            .await
            .map_err(|error| status(&error))?;
        found.retain(|one| one.state != SnapshotState::Deleting);
        Ok(found)
    }

    pub(super) async fn snap(
        &self,
        request: &csi::CreateSnapshotRequest,
        until: Instant,
    ) -> Result<csi::Snapshot, Status> {
        let name = names::snapshot(&request.name)?;
        let source = need(&request.source_volume_id, "source_volume_id")?;
        let _turn = self.turns.begin(format!("snapshot {name}"))?;
        let volume = self.volume(source).await?;
        // The name is one of all volumes to Kubernetes, and one of each to Stor.
        let known = self.snapshots(None).await?;
        if let Some(other) = known
            .iter()
            .find(|one| one.name == name && one.volume != volume.name)
        {
            return Err(Status::already_exists(format!(
                "snapshot {} is of volume {}",
                request.name, other.volume
            )));
        }
        let spec = SnapshotSpec {
            volume: volume.name.clone(),
            name,
        };
        let made = self.snapped(vec![spec], until).await?;
        let one = made
            .first()
            .ok_or_else(|| Status::aborted("the snapshot is gone; ask again"))?;
        shown(one)
    }

    /// Makes snapshots of one moment and waits for them.
    pub(super) async fn snapped(
        &self,
        snapshots: Vec<SnapshotSpec>,
        until: Instant,
    ) -> Result<Vec<Snapshot>, Status> {
        let what = snapshots
            .first()
            .map_or_else(String::new, |one| names::snapshot_id(&one.volume, &one.name));
        let wish = SnapshotsSpec { snapshots };
        let begun = self.client.create_snapshots(&wish).await;
        begun.map_err(|error| status(&error))?;
        let mut patience = Patience::new(until, format!("snapshot {what}"));
        loop {
            let mut made = Vec::new();
            let mut waits = None;
            for one in &wish.snapshots {
                let found = self.client.snapshot(&one.volume, &one.name).await;
                let found = found.map_err(|error| match error {
                    Error::NotFound { .. } => {
                        Status::aborted(format!("snapshot {what} was deleted meanwhile"))
                    }
                    error => status(&error),
                })?;
                match found.state {
                    SnapshotState::Ready => made.push(found),
                    SnapshotState::Creating => waits = Some(found.reason),
                    // Asked for again by the same name, it is made anew.
                    SnapshotState::Failed | SnapshotState::Deleting => {
                        return Err(Status::aborted(format!(
                            "snapshot {what} was not made: {}",
                            found.reason
                        )));
                    }
                }
            }
            let Some(why) = waits else {
                return Ok(made);
            };
            let why = if why.is_empty() { "it is being made" } else { &why };
            patience.wait(why).await?;
        }
    }

    /// That a snapshot, if it is there, is not one of a group: these go together.
    pub(super) async fn is_single(&self, id: &str) -> Result<(), Status> {
        let group = names::of_snapshot_id(id).filter(|(_, name)| names::is_of_group(name));
        let Some((_, group)) = group else {
            return Ok(());
        };
        match self.snapshot(id).await {
            Ok(_) => Err(Status::invalid_argument(format!(
                "snapshot {id} is one of group {group}: delete the group"
            ))),
            Err(absent) if absent.code() == Code::NotFound => Ok(()),
            Err(error) => Err(error),
        }
    }

    pub(super) async fn unsnap(&self, id: &str) -> Result<(), Status> {
        let Some((volume, name)) = names::of_snapshot_id(id) else {
            return Ok(());
        };
        let _turn = self.turns.begin(format!("snapshot {name}"))?;
        gone(self.client.delete_snapshot(volume, name).await)
    }

    pub(super) async fn list_snaps(
        &self,
        request: &csi::ListSnapshotsRequest,
    ) -> Result<csi::ListSnapshotsResponse, Status> {
        let found = if !request.snapshot_id.is_empty() {
            match self.snapshot(&request.snapshot_id).await {
                Ok(one) => vec![one],
                Err(absent) if absent.code() == Code::NotFound => Vec::new(),
                Err(error) => return Err(error),
            }
        } else if request.source_volume_id.is_empty() {
            self.snapshots(None).await?
        } else if names::is_volume(&request.source_volume_id) {
            self.snapshots(Some(&request.source_volume_id)).await?
        } else {
            Vec::new()
        };
        let source = &request.source_volume_id;
        let known = found
            .into_iter()
            .filter(|one| one.state != SnapshotState::Failed && (source.is_empty() || one.volume == *source))
            .map(|one| (names::snapshot_id(&one.volume, &one.name), one))
            .collect();
        let (page, next_token) = page(known, request.max_entries, &request.starting_token, |(id, _)| id)?;
        let entries: Result<_, Status> = page
            .iter()
            .map(|(_, one)| {
                Ok(csi::list_snapshots_response::Entry {
                    snapshot: Some(shown(one)?),
                })
            })
            .collect();
        Ok(csi::ListSnapshotsResponse {
            entries: entries?,
            next_token,
        })
    }
}

/// A snapshot as Kubernetes has it.
pub(super) fn shown(one: &Snapshot) -> Result<csi::Snapshot, Status> {
    let created: jiff::Timestamp = one
        .created
        .parse()
        .map_err(|_| Status::internal(format!("snapshot {} was made at {:?}", one.name, one.created)))?;
    let group = names::is_of_group(&one.name);
    Ok(csi::Snapshot {
        size_bytes: signed(one.size_bytes),
        snapshot_id: names::snapshot_id(&one.volume, &one.name),
        source_volume_id: one.volume.clone(),
        creation_time: Some(prost_types::Timestamp {
            seconds: created.as_second(),
            nanos: created.subsec_nanosecond(),
        }),
        ready_to_use: one.state == SnapshotState::Ready,
        group_snapshot_id: if group { one.name.clone() } else { String::new() },
    })
}
