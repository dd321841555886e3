//! Imports and exports: their start, state and end. [`data`] moves their chunks.
//!
//! Only the start is proposed in the caller's name, so that the audit log records each transfer once. The other
//! operations check the caller's tenant when they look the transfer up.

pub mod data;

use std::time::Duration;

use futures_util::future::BoxFuture;
use stor_api::objects::ReplicaState;
use stor_api::transfer::{
    self as api, ExportRequest, IMAGE_BYTES_PROPERTY, IMAGE_CHECKSUM_PROPERTY, ImportRequest, ImportSummary,
    TransferState, is_padded,
};
use stor_catalogue::Action;
use stor_catalogue::outcome::Kind;
use stor_catalogue::snapshot::{self, NewSnapshot, SnapshotPhase};
use stor_catalogue::transfer::{self, EndTransfer, FinishImport, StartExport, StartImport, Transfer};
use stor_catalogue::volume::{self, Volume, VolumePhase};
use stor_decisions::observed::Observations;
use stor_decisions::{recovery, status};
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

use super::lookup::{require_snapshot, require_volume};
use super::{Draft, OperationError, Options, Result, Running, submit, volumes::volume_create};
use crate::cluster::{Context, ReadView};

/// A new import replaces one of the same name that has been silent for this long. `storctl` renews every 2 s.
const TAKEOVER_SILENCE: Duration = Duration::from_secs(10);

/// Creates the volume of an import.
pub fn start_import(ctx: &Context, request: ImportRequest, options: Options) -> Running<'_> {
    Box::pin(async move {
        let id = parse_id(&request.id)?;
        free_name(ctx, id, &request.volume.name, options).await?;
        let action = |new| Action::StartImport(StartImport { id, new });
        volume_create::create_with(ctx, request.volume, &action, options).await
    })
}

fn parse_id(id: &str) -> Result<Uuid> {
    id.parse()
        .map_err(|_| OperationError::invalid("the transfer ID must be a UUID"))
}

/// Fails while the name is held by another import or by a volume that is being deleted. Ends an abandoned import.
async fn free_name(ctx: &Context, id: Uuid, name: &str, options: Options) -> Result<()> {
    let cluster = ctx.cluster();
    let mut view = ctx.read_view().await?;
    let found = volume::volume_named(view.rows(), name).await?;
    let Some(volume) = found.filter(|volume| view.may_see(volume.spec.tenant.as_ref())) else {
        return Ok(());
    };
    let all = transfer::transfers(view.rows()).await?;
    drop(view);
    let other = all
        .iter()
        .find(|one| one.imports(volume.row.volume) && one.id != id);
    let busy = |title, remedy| {
        Err(OperationError::coded(
            stor_api::transfer::NAME_BUSY,
            title,
            "",
            remedy,
        ))
    };
    match other.filter(|_| volume.is_importing()) {
        Some(other) => {
            if !options.dry_run
                && cluster.leases.silence(other.id, cluster.time_as_leader()) >= TAKEOVER_SILENCE
            {
                cluster
                    .propose(Action::EndTransfer(EndTransfer {
                        id: other.id,
                        is_expired: true,
                    }))
                    .await??;
            }
            busy(
                format!("another import into volume {name} is running"),
                format!("choose another name, or stop that import with `storctl volume delete {name}`"),
            )
        }
        None if volume.phase == VolumePhase::Deleting => busy(
            format!("an earlier volume {name} is still being deleted"),
            format!("bring its nodes online, or run `storctl volume delete {name} --force`"),
        ),
        None => Ok(()),
    }
}

/// Starts an export, and takes its snapshot unless the request names one.
pub fn start_export(ctx: &Context, request: ExportRequest, options: Options) -> Running<'_> {
    Box::pin(async move {
        let (id, volume) = (parse_id(&request.id)?, request.volume);
        let mut view = ctx.read_view().await?;
        let (is_temporary, mut steps) = (request.snapshot.is_none(), Vec::new());
        let (snapshot, name) = if let Some(name) = request.snapshot {
            (require_snapshot(&mut view, &volume, &name).await?.id, name)
        } else {
            let row = require_volume(&mut view, &volume).await?;
            if let Some(reason) = recovery::stale_reason(&row, &view.observations) {
                let title = format!("the catalogue is out of date for volume {volume}");
                let remedy = format!("run `storctl volume adopt {volume}`");
                return Err(OperationError::state(title, reason, remedy));
            }
            let name = format!("export-{:08x}", id.as_fields().0);
            steps.push(format!("create the temporary snapshot {volume}@{name}"));
            (SnapshotId(Uuid::now_v7()), name)
        };
        steps.push(format!("read snapshot {volume}@{name}"));
        let snapshot = NewSnapshot {
            id: snapshot,
            volume,
            name,
        };
        let action = Action::StartExport(StartExport {
            id,
            snapshot,
            is_temporary,
        });
        drop(view);
        submit(ctx, options, Draft::new(action, steps)).await
    })
}

/// Loads a transfer that the caller may see, and renews its lease.
async fn open(ctx: &Context, id: &str) -> Result<(Transfer, ReadView)> {
    let mut view = ctx.read_view().await?;
    let found = match id.parse() {
        Ok(id) => transfer::transfer(view.rows(), id).await?,
        Err(_) => None,
    };
    let found = found.filter(|transfer| view.may_see(transfer.tenant.as_ref()));
    let transfer = found.ok_or_else(|| OperationError::not_found(Kind::Transfer, id))?;
    ctx.cluster().leases.renew(transfer.id);
    Ok((transfer, view))
}

/// Renews the lease of a transfer and returns its state.
pub fn renew<'a>(ctx: &'a Context, id: &'a str) -> BoxFuture<'a, Result<api::Transfer>> {
    Box::pin(async move {
        let (transfer, mut view) = open(ctx, id).await?;
        let mut shown = api::Transfer {
            id: transfer.id.to_string(),
            ..api::Transfer::default()
        };
        let volume = volume::volume(view.rows(), transfer.volume).await?;
        let Some(volume) = volume.filter(|volume| volume.phase != VolumePhase::Deleting) else {
            (shown.state, shown.reason) = (TransferState::Failed, "the volume was deleted".to_owned());
            return Ok(shown);
        };
        shown.volume.clone_from(&volume.name);
        shown.size_bytes = volume.row.size;
        shown.unverified = volume.has_checksums() && ctx.cluster().leases.has_read_unverified(transfer.id);
        shown.sector_size = volume.format.sector_bytes();
        shown.wrapped_key.clone_from(&volume.format.wrapped_key);
        (shown.state, shown.reason) = match transfer.snapshot {
            None => import_state(&transfer, &volume, &view.observations, &mut shown.verified_bytes),
            Some(id) => match snapshot::snapshot(view.rows(), id).await? {
                Some(snapshot) if snapshot.phase != SnapshotPhase::Deleting => {
                    let warning = snapshot
                        .describe_mismatches()
                        .filter(|_| snapshot.phase == SnapshotPhase::Ready);
                    (shown.snapshot, shown.size_bytes) = (Some(snapshot.name), snapshot.size);
                    let state = match snapshot.phase {
                        SnapshotPhase::Creating | SnapshotPhase::Taken => TransferState::Preparing,
                        SnapshotPhase::Ready => TransferState::Open,
                        SnapshotPhase::Failed | SnapshotPhase::Deleting => TransferState::Failed,
                    };
                    (state, warning.unwrap_or(snapshot.reason))
                }
                _ => (TransferState::Failed, "the snapshot was deleted".to_owned()),
            },
        };
        let recorded = volume
            .properties
            .get(IMAGE_BYTES_PROPERTY)
            .and_then(|text| text.parse().ok());
        shown.image_checksum = volume.properties.get(IMAGE_CHECKSUM_PROPERTY).cloned();
        shown.image_bytes = recorded.filter(|bytes| is_padded(*bytes, shown.size_bytes));
        Ok(shown)
    })
}

fn import_state(
    transfer: &Transfer,
    volume: &Volume,
    observed: &Observations,
    verified_bytes: &mut u64,
) -> (TransferState, String) {
    if transfer.checksum.is_none() {
        return (TransferState::Open, String::new());
    }
    if volume.phase == VolumePhase::Available {
        return (TransferState::Complete, String::new());
    }
    let replicas = status::replicas(volume, observed);
    let left = replicas
        .iter()
        .filter_map(|replica| replica.resync_left_bytes)
        .max();
    *verified_bytes = left.map_or(0, |left| volume.row.size.saturating_sub(left));
    if let Some(failed) = replicas
        .iter()
        .find(|replica| replica.state == ReplicaState::Failed)
    {
        return (
            TransferState::Failed,
            format!("on node {}: {}", failed.node, failed.reason),
        );
    }
    let offline = replicas
        .into_iter()
        .find(|replica| replica.state == ReplicaState::Offline);
    (
        TransferState::Verifying,
        offline.map_or_default(|replica| replica.reason),
    )
}

/// Records the checksum of an import. Each node then verifies its data and completes its replica.
pub fn finish_import<'a>(ctx: &'a Context, id: &'a str, summary: ImportSummary) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let id = open(ctx, id).await?.0.id;
        let action = Action::FinishImport(FinishImport {
            id,
            checksum: parse_checksum(&summary.checksum)?.to_string(),
            image_bytes: summary.image_bytes,
        });
        ctx.cluster().propose(action).await??;
        Ok(())
    })
}

fn parse_checksum(text: &str) -> Result<blake3::Hash> {
    text.parse()
        .map_err(|_| OperationError::invalid("the checksum must be 64 hexadecimal digits"))
}

/// Ends a transfer, and deletes its incomplete volume or its temporary snapshot.
pub fn end<'a>(ctx: &'a Context, id: &'a str) -> BoxFuture<'a, Result<()>> {
    Box::pin(async move {
        let id = open(ctx, id).await?.0.id;
        ctx.cluster()
            .propose(Action::EndTransfer(EndTransfer {
                id,
                is_expired: false,
            }))
            .await??;
        Ok(())
    })
}
