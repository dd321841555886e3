//! Handling of satellite requests, mainly view changes of volumes.

use stor_catalogue::checksums::{LostSectorsObserved, MAX_LOST_SECTORS};
use stor_catalogue::recovery::is_newer_view;
use stor_catalogue::replica::ChangeView;
use stor_catalogue::volume::{self, MarkInitialized};
use stor_catalogue::{Action, Outcome, Rejected, node};
use stor_proto::satellite::{self as proto, reply, request};
use stor_replication::ids::{Epoch, VolumeId};
use stor_replication::volume_row::{Change, Rejection, VolumeRow};

use super::desired;
use super::wire::{self, Malformed};
use crate::cluster::{Cluster, ClusterError};
use crate::security::attach_tokens::Issuer;

/// The rejection code for a catalogue that is, or may be, older than the satellite's state.
const STALE_CATALOGUE_CODE: &str = "catalogue-behind";

/// Handles a request and returns its response.
pub(super) async fn handle(cluster: &Cluster, node: &str, request: proto::Request) -> proto::Reply {
    let result = match &request.kind {
        Some(request::Kind::Change(change)) => change_view(cluster, node, change).await,
        Some(request::Kind::Contents(contents)) => contents_of(cluster, node, contents).await,
        None => Err(Malformed::Empty.into()),
    };
    let kind = match result {
        Ok(kind) => kind,
        Err(RequestError::Malformed(malformed)) => rejected("malformed", malformed.to_string(), None),
        // The satellite treats this code as no response. It retries with the next leader and learns the
        // outcome there.
        Err(RequestError::Cluster(error)) => {
            tracing::warn!(node, error = %error, "outcome of a satellite request is unknown");
            rejected("not-leader", error.to_string(), None)
        }
    };
    proto::Reply {
        id: request.id,
        kind: Some(kind),
    }
}

enum RequestError {
    Malformed(Malformed),
    Cluster(ClusterError),
}

impl From<Malformed> for RequestError {
    fn from(malformed: Malformed) -> Self {
        Self::Malformed(malformed)
    }
}

impl From<ClusterError> for RequestError {
    fn from(error: ClusterError) -> Self {
        Self::Cluster(error)
    }
}

impl From<sqlx::Error> for RequestError {
    fn from(error: sqlx::Error) -> Self {
        Self::Cluster(error.into())
    }
}

fn rejected(code: &str, message: String, volume: Option<proto::Volume>) -> reply::Kind {
    reply::Kind::Rejected(proto::Rejection {
        code: code.into(),
        message,
        volume,
    })
}

async fn change_view(
    cluster: &Cluster,
    node: &str,
    request: &proto::ChangeView,
) -> Result<reply::Kind, RequestError> {
    let (volume, change) = wire::change(request, node)?;
    if !may_access(cluster, node, volume).await? {
        return Ok(rejected("not-found", format!("volume {volume} not found"), None));
    }
    // Incrementing the epoch of a stale catalogue could reach an epoch that is already in use.
    if let Change::Restart { .. } = change
        && let Some(message) = stale_reason(cluster, volume).await?
    {
        return Ok(rejected(STALE_CATALOGUE_CODE, message, None));
    }
    if let Change::Restart { expect, .. } | Change::Detach { expect, .. } = change {
        record_losses(cluster, node, (volume, expect), &request.lost_offsets).await?;
    }
    let action = Action::ChangeView(ChangeView {
        volume,
        change,
        caller: node.to_owned(),
    });
    match cluster.propose(action).await? {
        Ok(Outcome::Row(row)) => Ok(reply::Kind::Volume(encode_row(cluster, node, *row).await?)),
        // A view change always returns its row. For any other outcome, read the row.
        Ok(_) => read_row(cluster, node, volume).await,
        Err(Rejected::View {
            rejection: Rejection::ViewChanged { expected, current },
            ..
        }) if is_newer_view(expected, current) => {
            let message = format!("the engine is at view {expected}, but the catalogue is at {current}");
            Ok(rejected(STALE_CATALOGUE_CODE, message, None))
        }
        Err(Rejected::View { rejection, row }) => {
            let message = rejection.to_string();
            let row = encode_row(cluster, node, *row).await?;
            Ok(rejected(wire::rejection_code(&rejection), message, Some(row)))
        }
        Err(Rejected::NotFound { object }) => Ok(rejected("not-found", format!("{object} not found"), None)),
        // Send no row, because it may be stale. The engine continues with its current row.
        Err(stale @ Rejected::StaleCatalogue { .. }) => {
            Ok(rejected(STALE_CATALOGUE_CODE, stale.to_string(), None))
        }
        Err(other) => Ok(rejected("refused", other.to_string(), None)),
    }
}

/// Records the sectors that an engine has found lost, while its epoch is still the volume's.
async fn record_losses(
    cluster: &Cluster,
    node: &str,
    (id, epoch): (VolumeId, Epoch),
    offsets: &[u64],
) -> Result<(), RequestError> {
    if offsets.is_empty() {
        return Ok(());
    }
    let found = volume::volume(cluster.session_read_view().await?.rows(), id).await?;
    if found.is_some_and(|volume| volume.row.owner.as_deref() == Some(node)) {
        let losses = LostSectorsObserved {
            volume: id,
            epoch: epoch.0,
            offsets: offsets.iter().take(MAX_LOST_SECTORS).copied().collect(),
        };
        // What rejects this rejects the view change too.
        drop(cluster.propose(Action::LostSectorsObserved(losses)).await?);
    }
    Ok(())
}

/// Returns the volume's current row, which shows whether it is unformatted. If requested, first marks the
/// volume as initialized.
async fn contents_of(
    cluster: &Cluster,
    node: &str,
    request: &proto::Contents,
) -> Result<reply::Kind, RequestError> {
    let volume = wire::volume_id(&request.volume_id)?;
    if !may_access(cluster, node, volume).await? {
        return Ok(rejected("not-found", format!("volume {volume} not found"), None));
    }
    if request.used {
        let action = Action::MarkInitialized(MarkInitialized {
            volume,
            expect: Epoch(request.expect_epoch),
            caller: node.to_owned(),
        });
        if let Err(rejection) = cluster.propose(action).await? {
            return Ok(rejected("refused", rejection.to_string(), None));
        }
    }
    read_row(cluster, node, volume).await
}

/// Whether the node may access the volume. A tenant's node sees only that tenant's volumes.
async fn may_access(cluster: &Cluster, node: &str, id: VolumeId) -> Result<bool, RequestError> {
    let mut view = cluster.local_read_view().await?;
    let row = node::node(view.rows(), node).await?;
    let Some(tenant) = row.and_then(|row| row.tenant) else {
        return Ok(true);
    };
    let volume = volume::volume(view.rows(), id).await?;
    Ok(volume.is_some_and(|volume| volume.spec.tenant == Some(tenant)))
}

/// Returns an error message if a replica has stored a newer view than the catalogue.
async fn stale_reason(cluster: &Cluster, id: VolumeId) -> Result<Option<String>, RequestError> {
    let mut view = cluster.session_read_view().await?;
    let Some(volume) = volume::volume(view.rows(), id).await? else {
        return Ok(None);
    };
    Ok(view.observations.ahead_of(&volume.row).map(|(holder, stored)| {
        format!(
            "the replica on node {holder} is at view {stored}, but the catalogue is at {}: storctl volume \
             adopt {}",
            volume.row.view, volume.name
        )
    }))
}

async fn read_row(cluster: &Cluster, node: &str, id: VolumeId) -> Result<reply::Kind, RequestError> {
    let mut view = cluster.session_read_view().await?;
    Ok(match volume::volume(view.rows(), id).await? {
        Some(volume) if volume.maybe_stale => {
            let message = format!(
                "the catalogue may be older than the data of volume {}",
                volume.name
            );
            rejected(STALE_CATALOGUE_CODE, message, None)
        }
        Some(volume) => {
            let addresses = desired::addresses(view.rows(), &volume.row).await?;
            let mut response = wire::volume(&volume.row, &volume.name, &addresses);
            response.attach_token =
                desired::attach_token(&volume, &volume.row, Issuer::new(&cluster.signer, node));
            response.blank = volume.unformatted;
            reply::Kind::Volume(response)
        }
        None => rejected("not-found", format!("volume {id} not found"), None),
    })
}

/// Encodes a committed row, which may no longer be the newest, with the current name and addresses. If the
/// requesting node owns the volume, adds the attach token for the row's epoch, so that it can start an engine
/// immediately.
async fn encode_row(cluster: &Cluster, node: &str, row: VolumeRow) -> Result<proto::Volume, RequestError> {
    let mut view = cluster.local_read_view().await?;
    let addresses = desired::addresses(view.rows(), &row).await?;
    let volume = volume::volume(view.rows(), row.volume).await?;
    let name = volume.as_ref().map_or("", |volume| volume.name.as_str());
    let mut response = wire::volume(&row, name, &addresses);
    if let Some(volume) = &volume {
        response.attach_token = desired::attach_token(volume, &row, Issuer::new(&cluster.signer, node));
        response.blank = volume.unformatted;
    }
    Ok(response)
}
