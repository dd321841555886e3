//! Catalogue backups, which a controller creates from its own copy of the catalogue.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use sqlx::sqlite::{SqliteConnectOptions, SqliteJournalMode};
use sqlx::{ConnectOptions as _, Connection as _, SqliteConnection};
use stor_api::backup::{self, Description};
use stor_catalogue::{Catalogue, cluster, recovery, secrets};
use stor_pki::CertificateAuthority;
use thiserror::Error;
use uuid::Uuid;

use crate::cluster::{Cluster, ClusterError, now};

/// Name prefix of temporary backup files in the controller's directory. Files left by a crash are removed at
/// the next start.
const TEMP_FILE_PREFIX: &str = "backup-";

/// The description of a backup names at most this many objects with secrets.
const MAX_LISTED_SECRETS: usize = 200;

/// A backup in the format of [`stor_api::backup`].
#[derive(Debug)]
pub struct CatalogueBackup {
    /// The bytes that precede the database.
    pub header: Vec<u8>,
    /// The database, as an open file that is already unlinked.
    pub database: File,
}

/// The reason why a backup was not created.
#[derive(Debug, Error)]
pub enum BackupError {
    /// The catalogue has no cluster yet.
    #[error("the cluster is still being initialized")]
    Uninitialized,
    /// The catalogue cannot be copied or read.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The copy is unusable.
    #[error("cannot create a backup: {0}")]
    Copy(String),
}

impl CatalogueBackup {
    /// Creates a backup. `complete` says that this controller has every acknowledged change.
    pub async fn create(cluster: &Cluster, complete: bool) -> Result<Self, BackupError> {
        let temp_path = cluster
            .raft
            .dir()
            .join(format!("{TEMP_FILE_PREFIX}{}.tmp", Uuid::new_v4()));
        let created = create_at(cluster, &temp_path, complete).await;
        discard(&temp_path);
        created
    }

    /// The size of the backup file in bytes.
    pub(crate) fn size(&self) -> io::Result<u64> {
        Ok(self.header.len() as u64 + self.database.metadata()?.len())
    }
}

impl stor_backup::Source for CatalogueBackup {
    fn read_at(&self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        let header = usize::try_from(offset)
            .ok()
            .and_then(|offset| self.header.get(offset..));
        let mut data: Vec<u8> = header.unwrap_or_default().iter().copied().take(len).collect();
        let from_header = data.len();
        data.resize(len, 0);
        let rest = data.get_mut(from_header..).unwrap_or_default();
        self.database
            .read_exact_at(rest, offset.saturating_sub(self.header.len() as u64))?;
        Ok(data)
    }

    fn changes(&self, _: Option<Uuid>, range: std::ops::Range<u64>) -> io::Result<Vec<std::ops::Range<u64>>> {
        Ok(vec![range])
    }

    fn has_base(&self, _: Uuid) -> bool {
        false
    }
}

async fn create_at(
    cluster: &Cluster,
    temp_path: &Path,
    complete: bool,
) -> Result<CatalogueBackup, BackupError> {
    let raft = &cluster.raft;
    let unusable = |error: &dyn std::fmt::Display| BackupError::Copy(error.to_string());
    raft.backup(temp_path).await.map_err(ClusterError::from)?;
    let authority = cluster.credentials.authority();
    let sealed = seal_secrets(temp_path, &authority)
        .await
        .map_err(ClusterError::from)?;
    let origin = stor_raft::examine::<Catalogue>(temp_path)
        .await
        .map_err(|error| unusable(&error))?;
    let (cluster_id, timeline) = identify(temp_path)
        .await
        .map_err(ClusterError::from)?
        .ok_or(BackupError::Uninitialized)?;
    let mut controllers: Vec<String> = origin.members.into_iter().map(|member| member.name).collect();
    controllers.sort();
    let description = Description {
        cluster_id: cluster_id.to_string(),
        history: timeline.id.to_string(),
        generation: timeline.generation,
        applied: origin.index,
        at: now().to_string(),
        version: env!("CARGO_PKG_VERSION").into(),
        controller: raft.me().name.clone(),
        complete,
        controllers,
        sealed,
        sealed_by: Some(authority.pin().to_string()),
    };
    let temp_path = temp_path.to_owned();
    let finished = tokio::task::spawn_blocking(move || {
        Ok(CatalogueBackup {
            header: backup::head(&description, &temp_path).map_err(io::Error::other)?,
            database: File::open(&temp_path)?,
        })
    });
    finished
        .await
        .map_err(io::Error::other)
        .flatten()
        .map_err(|error| unusable(&error))
}

/// Opens a copy of the catalogue that nothing else uses.
async fn open_copy(path: &Path) -> Result<SqliteConnection, sqlx::Error> {
    let options = SqliteConnectOptions::new().filename(path);
    options.journal_mode(SqliteJournalMode::Off).connect().await
}

/// Encrypts the secrets in a copy of the catalogue. Returns what a restore without the CA's key would lack.
async fn seal_secrets(path: &Path, authority: &CertificateAuthority) -> Result<Vec<String>, sqlx::Error> {
    let mut conn = open_copy(path).await?;
    let mut withheld = secrets::withhold(&mut conn).await?;
    let sealed = serde_json::to_vec(&withheld)
        .ok()
        .and_then(|json| authority.seal(json));
    let sealed = sealed.ok_or_else(|| io::Error::other("cannot encrypt the secrets"))?;
    secrets::store_sealed(&mut conn, sealed).await?;
    // The old text is still in the free space of its pages. A plain `VACUUM` would need a directory for temporary files.
    let clean = path.with_extension("clean");
    let target = clean.to_string_lossy().into_owned();
    let copied = sqlx::query("VACUUM INTO ?").bind(target).execute(&mut conn).await;
    let replaced = copied
        .and(conn.close().await)
        .and_then(|()| Ok(std::fs::rename(&clean, path)?));
    discard(&clean);
    replaced?;
    withheld.losses.truncate(MAX_LISTED_SECRETS);
    Ok(withheld.losses)
}

/// Decrypts the secrets in the database of a backup. Returns `false` if `authority` has not encrypted them.
pub async fn unseal_secrets(path: &Path, authority: &CertificateAuthority) -> Result<bool, sqlx::Error> {
    let mut conn = open_copy(path).await?;
    let mut is_complete = true;
    if let Some(sealed) = secrets::take_sealed(&mut conn).await? {
        let withheld = authority.unseal(sealed).map(|json| serde_json::from_slice(&json));
        let withheld = withheld
            .transpose()
            .map_err(|_| io::Error::other("cannot parse the secrets"))?;
        is_complete = withheld.is_some();
        secrets::put_back(&mut conn, withheld).await?;
    }
    conn.close().await?;
    Ok(is_complete)
}

async fn identify(path: &Path) -> Result<Option<(Uuid, recovery::Timeline)>, sqlx::Error> {
    let options = SqliteConnectOptions::new()
        .filename(path)
        .read_only(true)
        .immutable(true);
    let mut conn = options.connect().await?;
    let found = cluster::cluster_id(&mut conn)
        .await?
        .zip(recovery::timeline(&mut conn).await?);
    conn.close().await?;
    Ok(found)
}

fn discard(temp_path: &Path) {
    if let Err(error) = std::fs::remove_file(temp_path)
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(path = %temp_path.display(), %error, "cannot remove a temporary backup file");
    }
}

/// Removes the temporary files of interrupted backups.
pub fn remove_temp_backups(dir: &Path) {
    let entries = match std::fs::read_dir(dir) {
        Ok(entries) => entries,
        Err(error) => {
            tracing::warn!(path = %dir.display(), %error, "cannot scan the directory for temporary backup files");
            return;
        }
    };
    // An entry that cannot be read is left for the next start.
    for entry in entries.flatten() {
        if entry
            .file_name()
            .to_str()
            .is_some_and(|name| name.starts_with(TEMP_FILE_PREFIX))
        {
            discard(&entry.path());
        }
    }
}
