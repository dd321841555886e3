//! State that the listener thread, the data threads and the server's handle share.
//!
//! No lock is held during I/O, and none is taken for an individual read or write. A data thread that stalls
//! therefore delays only its own volumes. A thread that holds [`Shared::placement`] may lock a [`Mailbox`];
//! no other locks are nested.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use stor_device::Waker;
use stor_host::lock;
use stor_replication::ids::{ConnId, Epoch, VolumeId};
use stor_replication::replica::CacheBudget;
use stor_satellite_network::channel::Detached;
use stor_satellite_storage::pool::backing::replica_keys;
use stor_satellite_storage::pool::file::rescue::Finding;
use stor_satellite_storage::pool::file::snapshot::RestoreProgress;
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::store::ReplicaStore;

use super::authorize::Authorizer;
use super::connections::{ConnectionLimit, ConnectionPermit};
use super::event_loop::Key;
use super::fill::{Fetcher, FillRequest};
use super::free_space::SpaceChecks;
use super::placement::Placement;
use super::resync_slots::ResyncSlots;
use super::{MAX_DATA_THREADS, ReplicaReport, ReplicaSpec};

/// The node-wide state of a replica server.
#[derive(Debug)]
pub(super) struct Shared {
    /// The mailboxes of the data threads, which start in this order.
    threads: Vec<OnceLock<Arc<Mailbox>>>,
    pub(super) placement: Mutex<Placement>,
    authorizer: Mutex<Authorizer>,
    pub(super) connections: ConnectionLimit,
    /// Set by the listener thread, before it accepts a connection.
    pub(super) peers: OnceLock<stor_satellite_network::peer_tls::Peers>,
    /// The snapshot replicas that other nodes may read; consumed by the listener thread.
    pub(super) readable_snapshots: Mutex<Option<BTreeMap<SnapshotReplicaKey, ReplicaStore>>>,
    pub(super) fetchers: Mutex<HashMap<VolumeId, Arc<dyn Fetcher>>>,
    /// The number of replicas being opened in each pool. Restores from snapshots are counted separately.
    pub(super) opening: Mutex<HashMap<(PathBuf, bool), usize>>,
    pub(super) space_checks: Mutex<SpaceChecks>,
    pub(super) resync_slots: Arc<ResyncSlots>,
    pub(super) checksum_cache: Mutex<Arc<CacheBudget>>,
    pub(super) max_poll: Mutex<Duration>,
    /// Has one more reference for each replica that may exist only as open descriptors.
    pub(super) exit_guard: Arc<()>,
}

/// The means by which other threads communicate with one data thread.
#[derive(Debug)]
pub(super) struct Mailbox {
    pub(super) waker: Waker,
    pub(super) handovers: SyncSender<Box<Handover>>,
    pub(super) inbox: Mutex<Inbox>,
    pub(super) published: Mutex<Published>,
}

/// A connection on its way from the listener thread to a data thread.
#[derive(Debug)]
pub(super) struct Handover {
    pub(super) id: ConnId,
    pub(super) channel: Detached,
    /// Whether a token was already rejected on the connection.
    pub(super) rejected: bool,
    pub(super) permit: ConnectionPermit,
}

/// The changes that a data thread has not applied yet. A change replaces or joins the previous one of its
/// kind, so the inbox of a stalled thread does not grow.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    /// The replicas to serve or, without a spec, to close, with the generation of the [`Placement`].
    pub(super) wanted: Option<(u64, BTreeMap<Key, Option<ReplicaSpec>>)>,
    /// The replicas to close for a fault in their files.
    pub(super) findings: BTreeMap<Key, Finding>,
    /// What the jobs that fill replicas ask. Each limits its own.
    pub(super) fills: Vec<(Key, FillRequest)>,
    /// The snapshot replicas to abort.
    pub(super) unwanted: BTreeSet<SnapshotReplicaKey>,
    /// The pools in which a write on another thread ran out of space.
    pub(super) full_pools: BTreeSet<PathBuf>,
    /// The pools that were full and have free space again.
    pub(super) freed_pools: BTreeSet<PathBuf>,
    /// Whether an open has finished, so that the next one in its pool may start.
    pub(super) open_finished: bool,
}

impl Inbox {
    pub(super) fn change_wanted(&mut self, generation: u64, changes: Vec<(Key, Option<ReplicaSpec>)>) {
        let wanted = self.wanted.get_or_insert_default();
        wanted.0 = generation;
        wanted.1.extend(changes);
    }
}

/// The state of a data thread at the end of the last loop iteration that changed it.
#[derive(Debug, Default)]
pub(super) struct Published {
    /// The generation of the last applied [`Inbox::wanted`].
    pub(super) generation: u64,
    /// The state of each replica.
    pub(super) report: BTreeMap<Key, ReplicaReport>,
    /// The replicas whose state has changed since the agent last took the changes.
    pub(super) unread: BTreeSet<Key>,
    /// Restore progress of the replicas that are being created.
    pub(super) restoring: HashMap<Key, Arc<RestoreProgress>>,
    /// The number of engine connections that are bound to a replica.
    pub(super) sessions: usize,
    /// The pools in which copy-on-write snapshots hold space.
    pub(super) cow_space: HashMap<PathBuf, CowSpace>,
}

impl Published {
    /// The state of a replica, with the current progress of its restore.
    pub(super) fn report_of(&self, key: Key) -> Option<ReplicaReport> {
        Some(ReplicaReport {
            restore_progress: self.restoring.get(&key).and_then(|restored| restored.progress()),
            ..self.report.get(&key)?.clone()
        })
    }
}

/// The space of the copy-on-write snapshots in a pool.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct CowSpace {
    /// The bytes that they may still allocate.
    pub(super) reserved: u64,
    /// Whether they hold space that is being freed or can be freed.
    pub(super) reclaimable: bool,
}

impl CowSpace {
    pub(super) fn plus(self, other: Self) -> Self {
        Self {
            reserved: self.reserved + other.reserved,
            reclaimable: self.reclaimable || other.reclaimable,
        }
    }
}

impl Mailbox {
    /// Changes the inbox and wakes the thread.
    pub(super) fn post(&self, change: impl FnOnce(&mut Inbox)) {
        change(&mut lock(&self.inbox));
        self.waker.wake();
    }

    /// Whether the thread has applied `generation`, and has no replica of `volume` open or opening.
    pub(super) fn has_released(&self, volume: VolumeId, generation: u64) -> bool {
        let published = lock(&self.published);
        published.generation >= generation && published.report.range(replica_keys(volume)).next().is_none()
    }
}

impl Shared {
    pub(super) fn new() -> Arc<Self> {
        Arc::new(Self {
            threads: vec![OnceLock::new(); MAX_DATA_THREADS],
            placement: Mutex::default(),
            authorizer: Mutex::new(Authorizer::new()),
            connections: ConnectionLimit::default(),
            peers: OnceLock::new(),
            readable_snapshots: Mutex::default(),
            fetchers: Mutex::default(),
            opening: Mutex::default(),
            space_checks: Mutex::default(),
            resync_slots: Arc::default(),
            checksum_cache: Mutex::new(CacheBudget::new(CacheBudget::DEFAULT_BYTES)),
            max_poll: Mutex::default(),
            exit_guard: Arc::default(),
        })
    }

    pub(super) fn authorizer(&self) -> MutexGuard<'_, Authorizer> {
        lock(&self.authorizer)
    }

    /// Adds the mailbox of the next data thread.
    pub(super) fn add_thread(&self, mailbox: &Arc<Mailbox>) {
        let added = self
            .threads
            .iter()
            .any(|slot| slot.set(Arc::clone(mailbox)).is_ok());
        debug_assert!(added, "the placement uses at most MAX_DATA_THREADS");
    }

    /// The data threads that have started.
    pub(super) fn threads(&self) -> impl Iterator<Item = &Mailbox> {
        self.threads.iter().map_while(OnceLock::get).map(Arc::as_ref)
    }

    /// The data threads other than `own`.
    pub(super) fn other_threads(&self, own: &Mailbox) -> impl Iterator<Item = &Mailbox> {
        self.threads().filter(move |other| !std::ptr::eq(*other, own))
    }

    /// The data thread that serves this node's replicas of a volume.
    pub(super) fn thread_of(&self, volume: VolumeId) -> Option<&Mailbox> {
        let index = lock(&self.placement).thread_of(volume)?;
        self.threads().nth(index)
    }

    /// The highest epoch that a served replica of the volume has seen.
    pub(super) fn fence_of(&self, volume: VolumeId) -> Epoch {
        let Some(thread) = self.thread_of(volume) else {
            return Epoch::default();
        };
        let published = lock(&thread.published);
        let here = published
            .report
            .range(replica_keys(volume))
            .map(|(_, replica)| replica);
        let fences = here.filter_map(|replica| Some(replica.superblock.as_ref()?.fence));
        fences.max().unwrap_or_default()
    }

    /// The space of the copy-on-write snapshots in `pool` on the data threads other than `own`.
    pub(super) fn cow_space_of_others(&self, own: &Mailbox, pool: &Path) -> CowSpace {
        let spaces = self.other_threads(own);
        let spaces = spaces.filter_map(|thread| lock(&thread.published).cow_space.get(pool).copied());
        spaces.fold(CowSpace::default(), CowSpace::plus)
    }
}
