//! The replica server, which serves the node's replicas to engines.
//!
//! ```text
//! engines --> listener thread --> data thread 1: the replicas of some volumes
//!             TLS handshakes, `-> data thread 2: the replicas of other volumes
//!             relay, snapshot readers
//! ```

mod authorize;
mod blocking;
mod checksums;
mod connections;
mod copy_on_write;
mod digests;
mod disk_turns;
mod engine_activity;
mod event_loop;
mod file_check;
mod fill;
mod free_space;
mod handshake;
mod lifecycle;
mod listener;
mod placement;
mod pre_resync_clone;
mod relay;
mod reopen;
mod replica;
mod report;
mod resync_slots;
mod shared;
mod shared_writes;
mod snapshot_reads;
#[cfg(test)]
mod thread_tests;
mod threads;
mod truncation;
mod zero_detect;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use stor_attach_token::Keyring;
use stor_device::{ReactorError, Waker};
use stor_host::lock;
use stor_replication::ids::{Epoch, Lineage, Milestone, ReplicaId, SnapshotId, View, VolumeId};
use stor_replication::metadata_format::{DataFormat, Source, Superblock};
use stor_replication::replica::{CacheBudget, ChecksumStatus};
use stor_satellite_network::peer_tls::Peers;
use stor_satellite_storage::pool::opened_files::OpenedFiles;
use stor_satellite_storage::pool::replica::ReplicaSpec;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::store::ReplicaStore;
use thiserror::Error;

use self::shared::Shared;

pub use self::engine_activity::EngineActivity;
pub use self::fill::{Fetcher, FillState, FillTarget, Reply};

/// Upper limit for the number of data threads.
pub const MAX_DATA_THREADS: usize = 64;

/// Whether a replica can be used.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ReplicaState {
    /// Being opened.
    Opening,
    /// Being served.
    Ready,
    /// The replica's files do not exist.
    Missing,
    /// The replica cannot be used, for example because of a disk error.
    Failed(String),
    /// The replica is permanently unusable and must be replaced.
    Damaged(String),
}

/// The state of a replica as reported by the server.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ReplicaReport {
    /// Volume id.
    pub volume: VolumeId,
    /// Replica id.
    pub replica: ReplicaId,
    /// Whether the replica can be used.
    pub state: ReplicaState,
    /// The view stored in the superblock.
    pub stored: View,
    /// Other superblock fields, while the replica is being served.
    pub superblock: Option<SuperblockInfo>,
    /// The identity of the files, while the replica accepts requests.
    pub files: Option<Arc<OpenedFiles>>,
    /// The snapshots that may be created or are being created. Only the server may modify their files.
    pub snapshots: BTreeSet<SnapshotId>,
    /// Progress of the copy-on-write snapshots among them: copied bytes and total bytes.
    pub cow_progress: BTreeMap<SnapshotId, (u64, u64)>,
    /// Progress while the replica is restored from a snapshot: copied bytes and total bytes.
    pub restore_progress: Option<(u64, u64)>,
    /// A description of the metadata corruption found at open and of its recovery; empty if there was none.
    pub repair: String,
    /// The time of that repair, in seconds since the Unix epoch.
    pub repaired_at: u64,
    /// The error of the last attempt to grow the replica; empty if it did not fail.
    pub grow_error: String,
    /// The state of the checksums, while the replica is being served.
    pub checksums: Option<ChecksumStatus>,
    /// Why checksums cannot be turned on; empty if they can.
    pub checksum_error: String,
    /// The recent requests, while the replica is being served.
    pub engine_activity: Option<EngineActivity>,
}

impl ReplicaReport {
    /// This report with the progress counters cleared.
    #[must_use]
    pub fn without_progress(&self) -> Self {
        Self {
            restore_progress: None,
            checksums: None,
            engine_activity: None,
            cow_progress: self
                .cow_progress
                .keys()
                .map(|snapshot| (*snapshot, (0, 0)))
                .collect(),
            ..self.clone()
        }
    }
}

/// The reported fields of a replica's superblock, other than the view.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SuperblockInfo {
    /// The fence epoch. Engines with older epochs are rejected.
    pub fence: Epoch,
    /// Size in bytes.
    pub size: u64,
    /// The lineage of the data.
    pub lineage: Lineage,
    /// The in-sync set of the view; empty if the replica is not a member of any.
    pub in_sync: Vec<ReplicaId>,
    /// The last stored milestone. Zero while an engine is connected, because changes are not reported.
    pub milestone: Milestone,
    /// The recorded format.
    pub format: Option<DataFormat>,
    /// The source, while the replica fills.
    pub source: Option<Source>,
}

impl From<&Superblock> for SuperblockInfo {
    fn from(superblock: &Superblock) -> Self {
        Self {
            fence: superblock.fence,
            size: superblock.size,
            lineage: superblock.lineage,
            in_sync: superblock.in_sync.clone(),
            milestone: superblock.milestone,
            format: superblock.format.clone(),
            source: superblock.source,
        }
    }
}

/// An error while starting the server.
#[derive(Debug, Error)]
pub enum StartError {
    /// The listen address cannot be bound.
    #[error(
        "cannot listen on {address}: {source}; choose another --data-listen address or stop the process \
         that uses it"
    )]
    Listen {
        /// The requested address.
        address: SocketAddr,
        /// The underlying I/O error.
        source: io::Error,
    },
    /// The reactor cannot be created.
    #[error(transparent)]
    Reactor(#[from] ReactorError),
    /// A thread cannot be started.
    #[error("cannot start a thread of the replica server: {0}")]
    Thread(#[source] io::Error),
}

/// Number of retries and retry interval for binding the port. The socket of a killed satellite stays open
/// briefly, until the kernel tears down its io_uring. Without retries, an immediate restart would fail.
const BIND_RETRIES: (u32, Duration) = (60, Duration::from_millis(50));

/// Binds the listener, and retries for a while if the port is in use. Blocks, so call it only at startup.
fn bind(listen: SocketAddr) -> io::Result<TcpListener> {
    let (retries, interval) = BIND_RETRIES;
    for _ in 0..retries {
        match TcpListener::bind(listen) {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => std::thread::sleep(interval),
            other => return other,
        }
    }
    TcpListener::bind(listen)
}

/// Binds a unix socket for this user, in place of a stale one. A failure is only logged, because engines fall
/// back to TCP.
fn bind_local(path: &Path) -> Option<UnixListener> {
    // If a stale socket cannot be removed, binding reports it.
    drop(std::fs::remove_file(path));
    let private = std::fs::Permissions::from_mode(0o600);
    UnixListener::bind(path)
        .and_then(|socket| std::fs::set_permissions(path, private).map(|()| socket))
        .inspect_err(|error| {
            tracing::warn!(socket = %path.display(), %error, "cannot listen for local engines; they will use TCP");
        })
        .ok()
}

/// Handle on the server's threads, which live as long as the process.
#[derive(Debug)]
pub struct Server {
    address: SocketAddr,
    backend: &'static str,
    shared: Arc<Shared>,
    /// Wakes the listener thread.
    waker: Waker,
    peers: Peers,
}

impl Server {
    /// Listens on `listen` and starts the first data thread. `peers` holds this node's TLS credentials and
    /// trust bundle. No connection is accepted until it has a certificate.
    pub fn start(listen: SocketAddr, peers: Peers) -> Result<Self, StartError> {
        Self::start_with_socket(listen, None, peers)
    }

    /// Like [`Server::start`], and also serves this node's engines on a unix socket, without encryption. The
    /// caller must hold the lock on the socket's directory.
    pub fn start_with_socket(
        listen: SocketAddr,
        socket: Option<&Path>,
        peers: Peers,
    ) -> Result<Self, StartError> {
        // Bound first, because an engine that finds only the port stays on TCP.
        let local = socket.and_then(bind_local);
        let listen_error = |source| StartError::Listen {
            address: listen,
            source,
        };
        let listener = bind(listen).map_err(listen_error)?;
        let address = listener.local_addr().map_err(listen_error)?;
        let shared = Shared::new();
        threads::start_data_thread(&shared)?;
        let (waker, backend) = threads::start_listener(listener, local, &shared, peers.clone())?;
        Ok(Self {
            address,
            backend,
            shared,
            waker,
            peers,
        })
    }

    /// Sets the maximum number of data threads, from 1 to [`MAX_DATA_THREADS`]. `None` keeps the default, which
    /// depends on the number of cores.
    #[must_use]
    pub fn with_data_threads(self, threads: Option<usize>) -> Self {
        if let Some(threads) = threads {
            lock(&self.shared.placement).set_limit(threads);
        }
        self
    }

    /// Sets the memory limit for the checksum tables of all replicas and their pending entries (K9), in bytes.
    #[must_use]
    pub fn with_checksum_cache(self, bytes: usize) -> Self {
        let budget = CacheBudget::new(bytes);
        budget.allow_log(true);
        *lock(&self.shared.checksum_cache) = budget;
        self
    }

    /// Sets how long the data threads may poll before they sleep.
    #[must_use]
    pub fn with_max_poll(self, max: Duration) -> Self {
        *lock(&self.shared.max_poll) = max;
        self
    }

    /// The maximum number of data threads.
    pub fn data_threads(&self) -> usize {
        lock(&self.shared.placement).limit()
    }

    /// Address the server listens on.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The I/O backend: `io_uring` or `epoll`.
    pub fn backend(&self) -> &'static str {
        self.backend
    }

    /// See [`Server::start`].
    pub fn peers(&self) -> &Peers {
        &self.peers
    }

    /// Sets the keys that verify attach tokens. Until the first call, every engine is rejected.
    pub fn trust(&self, keys: Keyring) {
        self.shared.authorizer().trust(keys);
    }

    /// Sets the replicas to serve. New replicas are opened, and created if their spec requests it. Replicas
    /// that are not in `specs` are closed. Returns immediately; [`Server::report`] shows the progress.
    pub fn set(&self, specs: Vec<ReplicaSpec>) {
        let mut closed: BTreeSet<_> = lock(&self.shared.placement).replicas().collect();
        let wanted = specs
            .into_iter()
            .map(|spec| ((spec.volume, spec.replica), Some(spec)));
        let mut changes: Vec<_> = wanted.collect();
        for (key, _) in &changes {
            closed.remove(key);
        }
        changes.extend(closed.into_iter().map(|key| (key, None)));
        self.update(changes);
    }

    /// Like [`Server::set`], but changes only the given replicas. One without a spec is closed.
    pub fn update(&self, changes: Vec<((VolumeId, ReplicaId), Option<ReplicaSpec>)>) {
        threads::distribute_replicas(&self.shared, changes);
    }

    /// Sets the snapshot replicas that other satellites may read.
    pub fn set_readable_snapshots(&self, snapshots: BTreeMap<SnapshotReplicaKey, ReplicaStore>) {
        *lock(&self.shared.readable_snapshots) = Some(snapshots);
        self.waker.wake();
    }

    /// Sets the number of volumes that may resync a replica on this node at a time.
    pub fn set_max_resyncs(&self, slots: usize) {
        self.shared.resync_slots.set_limit(slots);
    }

    /// Sets the snapshot replicas to abort. Copying into them stops, whether their replicas are being served
    /// or closed.
    pub fn abort_snapshots(&self, snapshots: BTreeSet<SnapshotReplicaKey>) {
        threads::distribute_aborts(&self.shared, snapshots);
    }

    /// The current state of the replicas. A closed replica is not listed, and its files may be removed. A
    /// replica that is closed during a copy-on-write snapshot stays listed until the snapshot is complete.
    pub fn report(&self) -> Vec<ReplicaReport> {
        let mut reports = Vec::new();
        for thread in self.shared.threads() {
            let published = lock(&thread.published);
            reports.extend(
                published
                    .report
                    .keys()
                    .filter_map(|key| published.report_of(*key)),
            );
        }
        reports
    }

    /// One entry of [`Server::report`].
    pub fn report_of(&self, key: (VolumeId, ReplicaId)) -> Option<ReplicaReport> {
        lock(&self.shared.thread_of(key.0)?.published).report_of(key)
    }

    /// The entries of [`Server::report`] that may have changed since the last call. A closed replica has `None`.
    pub fn take_changed_reports(&self) -> BTreeMap<(VolumeId, ReplicaId), Option<ReplicaReport>> {
        let mut reports = BTreeMap::new();
        for thread in self.shared.threads() {
            let mut published = lock(&thread.published);
            let unread = std::mem::take(&mut published.unread);
            for key in unread.iter().chain(published.restoring.keys()) {
                // One thread may have closed the replica before another opened it.
                let report: &mut Option<_> = reports.entry(*key).or_default();
                *report = published.report_of(*key).or(report.take());
            }
        }
        reports
    }

    /// Whether a snapshot replica is among the [`ReplicaReport::snapshots`] right now.
    pub fn may_write_snapshot(&self, (volume, snapshot, replica): SnapshotReplicaKey) -> bool {
        self.shared.threads().any(|thread| {
            let published = lock(&thread.published);
            published
                .report
                .get(&(volume, replica))
                .is_some_and(|report| report.snapshots.contains(&snapshot))
        })
    }

    /// The number of engine connections that are currently bound to a replica.
    pub fn sessions(&self) -> usize {
        let threads = self.shared.threads();
        threads.map(|thread| lock(&thread.published).sessions).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bind_waits_for_port_to_be_released() {
        let before = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        let address = before.local_addr().unwrap();
        let holder = std::thread::spawn(move || {
            std::thread::sleep(BIND_RETRIES.1 * 4);
            drop(before);
        });
        let listener = bind(address).unwrap();
        holder.join().unwrap();
        assert_eq!(bind(address).unwrap_err().kind(), io::ErrorKind::AddrInUse);
        drop(listener);
    }
}
