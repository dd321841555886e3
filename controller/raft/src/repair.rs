//! Replacement of a stopped node's damaged catalogue with a copy from another member.
//!
//! A catalogue holds only committed entries, so any member's copy will do, also without a leader. It is installed
//! like a snapshot. The node keeps its identity, its vote and every entry that may be committed, so its earlier
//! promises hold. Nothing changes until the copy is verified. The catalogue is replaced last, so an interrupted
//! repair can be repeated.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

use openraft::async_runtime::WatchReceiver as _;
use sqlx::SqliteConnection;
use stor_pki::Trust;
use stor_proto::peer as proto;
use tokio_stream::wrappers::ReceiverStream;

use crate::database::{DatabaseError, verify_catalogue};
use crate::directory::{Directory, sync_directory};
use crate::log::file::{self, LogState};
use crate::network::channel::Channels;
use crate::snapshot::{self, read_meta, remove_database_files, transfer};
use crate::snapshot_file::SnapshotFile;
use crate::type_config::{LogId, Snapshot, Vote};
use crate::{Application, Node, OpenError};

/// Time that a member gets to check and copy its catalogue.
const COPY_TIMEOUT: Duration = Duration::from_mins(2);

pub(crate) type Cause = Box<dyn std::error::Error + Send + Sync>;

/// The reason why a catalogue was not repaired.
#[derive(Debug, thiserror::Error)]
pub enum RepairError {
    /// The node is running, or its log is unusable.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The catalogue needs no repair.
    #[error("{0} passes its integrity check; nothing was changed")]
    Intact(PathBuf),
    /// The node knows no other member.
    #[error(
        "no other controller is known; nothing was changed. Name one with --seed, or restore a backup into an \
         empty directory with `stor-controller init --restore`"
    )]
    NoPeers,
    /// No member has provided a usable copy. Holds the reason for each address.
    #[error(
        "no controller has provided an intact catalogue ({}); nothing was changed. Start another controller, or \
         name its address with --seed", .0.join("; ")
    )]
    NoCopy(Vec<String>),
    /// A local file could not be read or written.
    #[error("cannot repair the catalogue: {0}; correct that and repeat the command")]
    Storage(#[source] Cause),
}

/// The result of a repair.
#[derive(Debug)]
pub struct Repaired {
    /// The address of the member that provided the copy.
    pub source: String,
    /// The directory that holds the damaged files.
    pub kept: PathBuf,
}

impl<A: Application> Node<A> {
    /// Copies the catalogue for a member that repairs its own.
    pub(crate) async fn copy_for(
        &self,
        to: proto::Addressee,
    ) -> Result<ReceiverStream<proto::SnapshotChunk>, Cause> {
        let _transfer = self
            .inner
            .receiving
            .try_lock()
            .map_err(|_| "it is busy with another copy")?;
        // The original is checked, because a copy can make damage look consistent.
        verify_catalogue(&self.inner.catalogue).await?;
        let path = self.inner.snapshots.temp_path("lent");
        remove_database_files(&path)?;
        self.backup(&path).await?;
        let copy = Snapshot {
            meta: read_meta(&path).await?,
            snapshot: SnapshotFile::open(&path)?,
        };
        remove_database_files(&path)?;
        let vote = self.inner.raft.metrics().borrow_watched().vote;
        // After a read error, the receiver finds the file shorter than announced.
        Ok(transfer::chunks(to, vote, &copy)?.0)
    }
}

/// Repairs the catalogue of the node `id` in `dir`. `seeds` are tried before the members' recorded addresses.
///
/// Not cancel-safe: repeat an interrupted repair.
pub async fn repair<A: Application>(
    dir: &Path,
    id: u64,
    trust: &Trust,
    seeds: &[String],
) -> Result<Repaired, RepairError> {
    let directory = Directory::open(dir).map_err(OpenError::from)?;
    let catalogue = directory.catalogue();
    match verify_catalogue(&catalogue).await {
        Ok(()) => return Err(RepairError::Intact(catalogue)),
        Err(error @ DatabaseError::Newer { .. }) => return Err(OpenError::from(error).into()),
        Err(error) => tracing::info!(%error, "the catalogue is unusable"),
    }
    if !directory.log().exists() {
        return Err(OpenError::LogLost {
            log: directory.log(),
            catalogue,
        }
        .into());
    }
    let (mut log, state) = file::open(&directory.log(), id).await.map_err(OpenError::from)?;
    let recorded = peer_addresses(&directory, &mut log, id)
        .await
        .map_err(RepairError::Storage)?;
    let (copy, mut failures) = (dir.join("catalogue.fetched"), Vec::new());
    for address in seeds.iter().chain(&recorded) {
        match fetch::<A>(trust, address, (id, &state), &copy).await {
            Ok(last) => {
                align_log(&mut log, (id, &state), last)
                    .await
                    .map_err(|error| RepairError::Storage(error.into()))?;
                let kept = install(&directory, &copy, last).map_err(RepairError::Storage)?;
                return Ok(Repaired {
                    source: address.clone(),
                    kept,
                });
            }
            Err(error) => failures.push(format!("{address}: {error}")),
        }
    }
    remove_database_files(&copy).map_err(|error| RepairError::Storage(error.into()))?;
    Err(if failures.is_empty() {
        RepairError::NoPeers
    } else {
        RepairError::NoCopy(failures)
    })
}

/// The addresses of the other members in the newest membership, which is in the log or else in the snapshot.
async fn peer_addresses(
    directory: &Directory,
    log: &mut SqliteConnection,
    id: u64,
) -> Result<BTreeSet<String>, Cause> {
    let mut newest = None;
    for entry in fs::read_dir(directory.snapshots())? {
        if let Ok(meta) = read_meta(&entry?.path()).await {
            newest = Some(meta.last_membership.membership().clone());
        }
    }
    let logged = file::last_membership(log).await?;
    let newest = logged
        .map(|one| one.membership().clone())
        .or(newest)
        .unwrap_or_default();
    let others = newest.nodes().filter(|(other, _)| **other != id);
    Ok(others
        .map(|(_, record)| record.peer.peer_address.clone())
        .collect())
}

/// Writes a member's catalogue to `copy` and verifies it. Returns its last entry.
pub(crate) async fn fetch<A: Application>(
    trust: &Trust,
    address: &str,
    (id, log): (u64, &LogState),
    copy: &Path,
) -> Result<LogId, Cause> {
    let me = proto::Addressee {
        id,
        incarnation: log.incarnation.clone(),
    };
    let mut client = Channels::new(trust).client(address)?;
    let stream = match tokio::time::timeout(COPY_TIMEOUT, client.copy_catalogue(me.clone())).await? {
        Ok(response) => response.into_inner(),
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            return Err("it has not finished its upgrade".into());
        }
        Err(status) => return Err(status.message().into()),
    };
    let meta = transfer::receive(stream, &me, copy, A::migrator())
        .await?
        .snapshot
        .meta;
    let record = meta.last_membership.membership().get_node(&id);
    if record.is_none_or(|record| record.incarnation != log.incarnation) {
        return Err("this controller and its log are not a member there".into());
    }
    let last = meta.last_log_id.filter(|last| Some(*last) >= log.purged);
    Ok(last.ok_or("its catalogue ends before this controller's log starts")?)
}

/// Makes the log continue from the committed entry `last`, as Raft does when it installs a snapshot.
pub(crate) async fn align_log(
    log: &mut SqliteConnection,
    (id, state): (u64, &LogState),
    last: LogId,
) -> sqlx::Result<()> {
    // The vote must not be older than the log. This node has not voted in that term, so it breaks no promise.
    if state
        .vote
        .is_none_or(|vote| vote.leader_id.term < last.leader_id.term)
    {
        file::save_vote(log, &Vote::new(last.leader_id.term, id)).await?;
    }
    let own = file::read(log, last.index, last.index.saturating_add(1), 1).await?;
    if state.purged != Some(last) && own.first().is_none_or(|entry| entry.log_id != last) {
        // An entry that conflicts with a committed one was never committed, nor were those after it.
        file::truncate(log, last.index).await?;
        file::purge(log, &last).await?;
    }
    Ok(())
}

/// Makes `copy` the catalogue and the snapshot. Returns the directory with their predecessors.
pub(crate) fn install(directory: &Directory, copy: &Path, last: LogId) -> Result<PathBuf, Cause> {
    let kept = directory
        .path()
        .join(format!("damaged-{}", UNIX_EPOCH.elapsed()?.as_millis()));
    fs::create_dir(&kept)?;
    // The snapshot may have been taken from the damaged catalogue.
    fs::rename(directory.snapshots(), kept.join("snapshots"))?;
    fs::create_dir(directory.snapshots())?;
    let snapshot = directory.snapshots().join(snapshot::file_name(Some(&last)));
    fs::copy(copy, &snapshot)?;
    File::open(&snapshot)?.sync_all()?;
    sync_directory(&directory.snapshots())?;
    for name in ["catalogue.db", "catalogue.db-wal", "catalogue.db-shm"] {
        let path = directory.path().join(name);
        if path.try_exists()? {
            fs::rename(path, kept.join(name))?;
        }
    }
    // SQLite would apply the old write-ahead log to the new file.
    sync_directory(&kept)?;
    sync_directory(directory.path())?;
    fs::rename(copy, directory.catalogue())?;
    sync_directory(directory.path())?;
    Ok(kept)
}
