//! Conversion of a node's files whose log has entries for apply rules that this release no longer has.
//!
//! Stopped members have applied different parts of the log. If each went on from its own position, one would apply
//! with today's rules what another has applied with the old ones, and their catalogues would differ silently. So
//! before Raft starts, the voter that has applied the most converts its catalogue, and every other member takes a
//! copy of the result. All then apply the remaining entries alike. After a clean stop, no client has had a reply to
//! those. The copy also becomes the snapshot, and the log is purged up to it, so that a member that joins later
//! replays no old entry. A catalogue that is already current needs only this last step.
//!
//! Nothing changes, not even the schema, until the copy is verified. A node that waits or is refused can therefore
//! go back to the release that wrote its files. An interrupted conversion is repeated at the next start.

mod peers;
mod position;

use std::fs::{self, File};
use std::path::Path;
use std::time::SystemTime;

use sqlx::{Connection as _, SqliteConnection};
use stor_host::release::TooOld;

use self::position::Position;
use crate::database;
use crate::directory::Directory;
use crate::log::file;
use crate::node::startup::Files;
use crate::repair::{self, Cause};
use crate::snapshot::{copy_database, open_migrated, read_meta, remove_database_files};
use crate::type_config::{LogId, Payload, StoredMembership};
use crate::{Application, OpenError, Options, ServeError};

/// The reason why a catalogue of an older release was not converted.
#[derive(Debug, thiserror::Error)]
enum ConversionError {
    /// Another member still runs an older release.
    #[error("{0}. Nothing was changed here, so you can also start the earlier release again")]
    TooOld(TooOld),
    /// Another member runs with the old rules, because its cluster has not finished an earlier upgrade.
    #[error(
        "controller {0} runs with a catalogue whose last upgrade was not finished; stop all controllers, and start \
         them with this release. Nothing was changed here, so you can also start the earlier release again"
    )]
    Unfinished(String),
    /// Only the old rules could rebuild the catalogue from the log.
    #[error(
        "no controller has the catalogue that belongs to its log; start the earlier release again so that it \
         rebuilds the catalogue, or restore a backup with `stor-controller init --restore`"
    )]
    NoCatalogue,
    /// The other members could not be told how far this one has got.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// A local file could not be read or written.
    #[error("{0}; correct that and start the controller again")]
    Storage(#[source] Cause),
}

impl From<ConversionError> for OpenError {
    fn from(error: ConversionError) -> Self {
        Self::Conversion(error.into())
    }
}

/// Opens a node's files, and converts them first if they need it. That may wait for the other members.
///
/// Not cancel-safe: open the files again after an interruption.
pub(crate) async fn open_files<A: Application>(
    directory: &Directory,
    options: &Options,
) -> Result<Files, OpenError> {
    let id = options.peer.id;
    let mut files = Files::open::<A>(directory, id).await?;
    let copy = directory.path().join("catalogue.converted");
    let last = match prepare_copy::<A>(directory, options, &mut files, &copy).await {
        Ok(None) => return Ok(files),
        Ok(Some(last)) => last,
        Err(error) => {
            remove_database_files(&copy).map_err(|error| ConversionError::Storage(error.into()))?;
            return Err(error.into());
        }
    };
    start_from(directory, files, id, &copy, last)
        .await
        .map_err(ConversionError::Storage)?;
    tracing::info!(
        last = last.index,
        "converted the catalogue and the log of an older release"
    );
    Files::open::<A>(directory, id).await
}

/// Writes the catalogue from which the node starts to `copy`, and returns its last entry. `None` if the node can start
/// from the files that it has.
async fn prepare_copy<A: Application>(
    directory: &Directory,
    options: &Options,
    files: &mut Files,
    copy: &Path,
) -> Result<Option<LogId>, ConversionError> {
    let storage = |error: sqlx::Error| ConversionError::Storage(error.into());
    let snapshot = files.snapshots.current().await;
    // After a power cut, the snapshot can be ahead of the catalogue.
    let (source, meta) = match &snapshot {
        Some(newer) if newer.meta.last_log_id > files.applied.last => {
            (newer.snapshot.path.clone(), newer.meta.clone())
        }
        _ => (directory.catalogue(), files.applied.meta()),
    };
    let has_old_log = has_old_start::<A>(files).await.map_err(storage)?;
    let is_old = match meta.last_log_id {
        Some(_) => is_outdated::<A>(&source).await.map_err(storage)?,
        None => has_old_log,
    };
    let applied = meta
        .last_log_id
        .filter(|last| Some(*last) >= files.log_state.purged);
    if is_old {
        let own = Position {
            id: options.peer.id,
            incarnation: files.log_state.incarnation.clone(),
            applied,
            membership: newest_membership(&mut files.log, meta.last_membership)
                .await
                .map_err(storage)?,
        };
        if let Some(last) = peers::wait_for_copy::<A>(options, &own, &files.log_state, copy).await? {
            return Ok(Some(last));
        }
    } else {
        let has_old_snapshot = match &snapshot {
            Some(one) => is_outdated::<A>(&one.snapshot.path).await.map_err(storage)?,
            None => false,
        };
        if !has_old_log && !has_old_snapshot {
            return Ok(None);
        }
    }
    if let Some(last) = applied {
        convert::<A>(&source, copy, last)
            .await
            .map_err(ConversionError::Storage)?;
    }
    Ok(applied)
}

/// Whether the log is complete from its first entry, and a replay of it would need the old rules.
async fn has_old_start<A: Application>(files: &mut Files) -> sqlx::Result<bool> {
    if files.log_state.purged.is_some() {
        return Ok(false);
    }
    let entries = file::read(&mut files.log, 0, u64::MAX, u64::MAX).await?;
    Ok(entries.iter().any(|entry| {
        matches!(&entry.payload, Payload::Normal(body)
            if serde_json::from_slice(&body.0).is_ok_and(|command| A::selects_outdated_rules(&command)))
    }))
}

async fn is_outdated<A: Application>(catalogue: &Path) -> sqlx::Result<bool> {
    let mut conn = SqliteConnection::connect_with(&database::options(catalogue).read_only(true)).await?;
    let is_outdated = A::is_outdated(&mut conn).await;
    conn.close().await?;
    is_outdated
}

async fn newest_membership(
    log: &mut SqliteConnection,
    applied: StoredMembership,
) -> sqlx::Result<StoredMembership> {
    let logged = file::last_membership(log).await?;
    Ok(logged
        .filter(|one| one.log_id() > applied.log_id())
        .unwrap_or(applied))
}

/// Writes a converted copy of the catalogue `source`, which ends at the entry `last`.
async fn convert<A: Application>(source: &Path, copy: &Path, last: LogId) -> Result<(), Cause> {
    remove_database_files(copy)?;
    copy_database(source, copy).await?;
    let mut conn = open_migrated(copy, A::migrator()).await?;
    A::convert(&mut conn, last.index, SystemTime::now()).await?;
    conn.close().await?;
    File::open(copy)?.sync_all()?;
    // This checks every page, before the original is given up.
    read_meta(copy).await?;
    Ok(())
}

/// Makes `copy` the catalogue and the snapshot, and lets the log start after its entry `last`.
async fn start_from(
    directory: &Directory,
    files: Files,
    id: u64,
    copy: &Path,
    last: LogId,
) -> Result<(), Cause> {
    let Files {
        mut log,
        log_state,
        catalogue,
        ..
    } = files;
    catalogue.close().await?;
    repair::align_log(&mut log, (id, &log_state), last).await?;
    let replaced = repair::install(directory, copy, last)?;
    // Only now, because a leader must have a snapshot of every entry that it has purged.
    file::purge(&mut log, &last).await?;
    log.close().await?;
    Ok(fs::remove_dir_all(replaced)?)
}
