//! Catalogue restore (`stor-controller init --restore`): creates a new single-controller cluster from a
//! backup. Also the entry point of `stor-controller repair`, which restores one catalogue from its peers.
//!
//! Guarantees:
//! * A backup is rejected if it is corrupt, comes from a newer version, or belongs to a cluster whose
//!   controllers still respond.
//! * The new cluster starts a new timeline, in which every volume is locked until its replicas have been
//!   reported.
//! * Its tokens, logins and initiators are held until the nodes have reported what was revoked since the backup.
//! * Repeating an interrupted restore starts it from the beginning, and no controller runs on a partial
//!   restore.

use std::path::Path;

use stor_api::backup::{self, BackupError, Description};
use stor_catalogue::recovery::NewTimeline;
use stor_catalogue::{Action, Catalogue, Command, Rejected, ca};
use stor_cluster::cluster::{ClusterError, now};
use stor_cluster::{catalogue_backup, credentials};
use stor_raft::{Origin, RestoreError, Timing, probe_peer};
use thiserror::Error;
use uuid::Uuid;

use crate::server::{self, StartError};
use crate::settings::{Settings, SettingsError, SetupOptions};

/// Temporary file that holds the database extracted from the backup until it is installed.
const TEMP_FILE: &str = "restore.tmp";

/// The reason why a cluster could not be restored from a backup.
#[derive(Debug, Error)]
pub enum FailedRestore {
    /// The backup file is unreadable or invalid.
    #[error(transparent)]
    Backup(#[from] BackupError),
    /// The backup's database cannot be installed in the directory.
    #[error(transparent)]
    Restore(#[from] RestoreError),
    /// The directory's settings are unusable.
    #[error(transparent)]
    Settings(#[from] SettingsError),
    /// The catalogue cannot be restored from another controller.
    #[error(transparent)]
    Repair(#[from] stor_raft::RepairError),
    /// The new cluster cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// The restored catalogue cannot be read.
    #[error(transparent)]
    Catalogue(#[from] ClusterError),
    /// The catalogue rejected the new timeline.
    #[error("the catalogue rejected the new timeline: {0}")]
    Rejected(#[from] Rejected),
    /// The given CA was retired by a rotation and must not be trusted again.
    #[error(
        "the CA in --authority was replaced by a CA rotation, and its key may be compromised: pass the \
         controllers' latest authority.pem (or the authority-next.pem next to it, but only if the latest \
         file is also rejected); without --authority, a new CA is created and every node must join again"
    )]
    RetiredCa,
    /// Controllers of the original cluster are still running.
    #[error(
        "controllers of the cluster in the backup still respond: {}. While a majority of the controllers \
         is running, no restore is needed: remove the failed controllers and join new ones. To abandon the \
         running controllers, stop them permanently first. --force skips this check; any further changes \
         that they make are lost", names.join(", ")
    )]
    Alive {
        /// Names of the controllers that responded.
        names: Vec<String>,
    },
}

/// Restores the cluster in `dir`. Not cancel-safe: await it to completion. Calling it again restarts the
/// restore. The returned description lists as sealed only what was not restored.
pub async fn restore(
    dir: &Path,
    setup: SetupOptions,
    file: &Path,
    ca_file: Option<&Path>,
    force: bool,
    timing: Timing,
) -> Result<(Settings, Description), FailedRestore> {
    let path = file.to_owned();
    // Verify the whole file before anything is modified, and do it off the async worker threads.
    let checked = tokio::task::spawn_blocking(move || backup::check(&path)).await;
    let described = checked.map_err(|error| file_error(file, std::io::Error::other(error)))??;
    let settings = Settings::begin_restore(dir, setup, &backup_id(&described))?;
    stor_raft::discard(dir)?;
    let temp_path = dir.join(TEMP_FILE);
    let mut description = backup::extract(file, &temp_path)?;
    let origin = stor_raft::examine::<Catalogue>(&temp_path).await?;
    if !force {
        reject_if_running(&origin).await?;
    }
    let authority = credentials::create_ca(dir, ca_file).map_err(StartError::from)?;
    let unsealed = catalogue_backup::unseal_secrets(&temp_path, &authority).await;
    if unsealed.map_err(ClusterError::from)? {
        description.sealed.clear();
    }
    stor_raft::restore::<Catalogue>(dir, &settings.peer(), &temp_path).await?;
    std::fs::remove_file(&temp_path).map_err(|error| file_error(&temp_path, error))?;
    begin_timeline(dir, &settings, &description, timing).await?;
    Ok((settings.complete(dir)?, description))
}

/// Replaces the damaged catalogue in `dir`. Not cancel-safe: repeat an interrupted repair.
pub async fn repair(dir: &Path, seeds: &[String]) -> Result<(), FailedRestore> {
    let settings = Settings::load(dir)?;
    let creds = credentials::open(dir, &settings.subject()).map_err(StartError::from)?;
    let seeds: Vec<_> = seeds
        .iter()
        .map(|seed| stor_pki::host_and_port(seed).to_owned())
        .collect();
    let done = stor_raft::repair::<Catalogue>(dir, settings.id, &creds.trust, &seeds).await?;
    tracing::info!(from = done.source, damaged_files = %done.kept.display(), "restored the catalogue; start the controller again");
    Ok(())
}

fn file_error(path: &Path, source: std::io::Error) -> BackupError {
    BackupError::File {
        doing: "access",
        path: path.to_owned(),
        source,
    }
}

/// Returns an identifier of the backup, which the settings record while the restore is in progress.
fn backup_id(description: &Description) -> String {
    format!(
        "{}/{}/{}",
        description.history, description.applied, description.at
    )
}

async fn reject_if_running(origin: &Origin) -> Result<(), FailedRestore> {
    let probes = origin.members.iter().map(|member| async move {
        let peer = probe_peer(&member.peer_address).await?;
        (peer.id == member.id).then(|| member.name.clone())
    });
    let names: Vec<String> = futures_util::future::join_all(probes)
        .await
        .into_iter()
        .flatten()
        .collect();
    if names.is_empty() {
        Ok(())
    } else {
        Err(FailedRestore::Alive { names })
    }
}

/// Commits the first entry of the new timeline.
async fn begin_timeline(
    dir: &Path,
    settings: &Settings,
    backup: &Description,
    timing: Timing,
) -> Result<(), FailedRestore> {
    let creds = credentials::open(dir, &settings.subject()).map_err(StartError::from)?;
    let node = server::open(dir, settings, &creds, timing)
        .await
        .map_err(StartError::from)?;
    let work = async {
        node.wait_until_leader().await.map_err(StartError::from)?;
        let ca_pem = creds.authority().certificate_pem();
        let mut rows = node.reader().acquire().await.map_err(ClusterError::from)?;
        let is_retired = ca::is_previous(&mut rows, &ca_pem).await;
        drop(rows);
        if is_retired.map_err(ClusterError::from)? {
            return Err(FailedRestore::RetiredCa);
        }
        let command = Command {
            at: now(),
            principal: None,
            action: Action::BeginTimeline(NewTimeline {
                holds_requests: true,
                holds_access: true,
                // No cluster has averaged one event in each millisecond since 1970.
                first_number: now().timestamp().map(|time| time.as_millisecond().unsigned_abs()),
                id: Uuid::new_v4(),
                backup_index: backup.applied,
                backup_at: backup.at.clone(),
                ca_certificate: ca_pem,
            }),
        };
        // Without this entry, every row from the backup would be trusted without verification.
        node.propose(command).await.map_err(StartError::Init)??;
        Ok::<(), FailedRestore>(())
    };
    let result = work.await;
    node.shutdown().await;
    result
}
