//! The model state: replicas, engines, the catalogue, and what the clients have observed.
//!
//! The model covers one block of one volume. A value is the number of a write: later writes have higher
//! numbers, and 0 is the initial content. Sets of replicas are bit masks. All types are small and `Copy`,
//! because a search visits millions of states.

/// Maximum number of replicas.
pub const REPLICAS: usize = 3;
/// Maximum number of engines in one trace.
pub const ENGINES: usize = 3;
/// Maximum number of writes that an engine has in flight. It has more than one only if a locking rule is
/// disabled.
pub const OPS: usize = 2;
/// Replica index that stands for no replica.
pub const NO_REPLICA: u8 = 7;

/// A set of replicas.
pub type Mask = u8;

/// The mask of one replica.
pub fn bit(replica: usize) -> Mask {
    1 << replica
}

/// Iterates over the replicas in a mask.
pub fn each(mask: Mask) -> impl Iterator<Item = usize> + Clone {
    (0..REPLICAS).filter(move |replica| mask & bit(*replica) != 0)
}

/// A replica of the volume. A field is persistent unless its comment says otherwise.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Replica {
    /// The replica rejects epochs below this fence.
    pub fence: u8,
    /// The epoch that the replica promised to serve on the current connection, or 0. Not persistent.
    pub session: u8,
    /// The value that a read returns. Not persistent, because it may be in a volatile cache only.
    pub value: u8,
    /// The set of values that the block may hold after a power loss, as a bit mask.
    pub durable: u8,
    /// The region's dirty bit.
    pub dirty: bool,
    /// Whether the stored cache identity matches the current one.
    pub cache_intact: bool,
    /// The lost-write marker: the position of this replica's loss among all losses detected so far, oldest
    /// first. 0 if it lost no acknowledged writes.
    pub loss_marker: u8,
    /// Whether the replica has kept power since it received its value. Used only by the properties, not by
    /// the protocol.
    pub kept_power: bool,
    /// The membership version of the stored view.
    pub config: u8,
    /// The in-sync set of the stored view.
    pub members: Mask,
    /// The out-of-sync maps of absent replicas.
    pub maps: [OutOfSyncMap; REPLICAS],
    /// Writes in flight on the disk. Not persistent.
    pub disk: [Pending; 2],
    /// Whether the process restarted after the fence was raised. It then mistakes an earlier lease for a
    /// lease of the fence's epoch.
    pub lease_forgotten: bool,
    /// Whether the disk has failed.
    pub failed: bool,
    /// The value in the replica's snapshot plus one, or 0 if it has no snapshot.
    pub snapshot: u8,
}

/// The out-of-sync map of one absent replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct OutOfSyncMap {
    /// The membership version that removed the replica, or 0 if there is no map.
    pub since: u8,
    /// Whether the replica has missed a write.
    pub missed: bool,
    /// The on-disk value of `missed`.
    pub stored: bool,
}

/// A write in flight on a replica's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Pending {
    /// Whether this slot is in use.
    pub busy: bool,
    /// The value being written.
    pub value: u8,
    /// The epoch of the engine that sent the write.
    pub epoch: u8,
    /// The index of the request in that engine.
    pub op: u8,
    /// Whether its connection has closed, so that the write will not be acknowledged.
    pub orphan: bool,
    /// Whether this is a repair or resync copy instead of a client write.
    pub copy: bool,
}

/// The life-cycle phase of an engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum Phase {
    /// The engine has not been started.
    #[default]
    None,
    /// The engine waits for promises.
    Starting,
    /// The engine serves I/O.
    Active,
    /// The engine accepts no new requests and stops gracefully.
    Stopping,
    /// All writes are flushed, and the engine is declaring the region clean on the replicas.
    Closing,
    /// The engine has exited, or knows that it is superseded.
    Ended,
    /// The device has failed until it is attached again.
    Failed,
}

/// A request to write the block.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Op {
    /// The purpose of the request.
    pub kind: OpKind,
    /// The value being written.
    pub value: u8,
    /// The replicas that the request was sent to, except those that the engine no longer waits for.
    pub awaited: Mask,
    /// The replicas that have submitted the request to their disk on the current connection.
    pub accepted: Mask,
    /// The replicas that have acknowledged the request.
    pub done: Mask,
    /// Whether the request has been acknowledged to the client.
    pub acked: bool,
    /// Whether a newer engine had already responded to a client when this request started.
    pub late: bool,
    /// Whether this is a copy during which an in-sync replica lost its cache.
    pub stale: bool,
}

/// The purpose of a write request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum OpKind {
    /// The slot is unused.
    #[default]
    None,
    /// A client's write.
    Write,
    /// A copy that repairs divergent in-sync replicas.
    Repair,
    /// A copy for a replica that missed writes.
    Resync,
}

/// A flush in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Flush {
    /// Whether a flush is in flight.
    pub in_flight: bool,
    /// The replicas that have acknowledged the flush.
    pub done: Mask,
    /// The in-sync replicas that acknowledged a write after the flush started. The flush does not cover such
    /// a write.
    pub written_since: Mask,
    /// The newest value that the client knew to be written when the flush started.
    pub covers: u8,
    /// Whether a write has started or completed since the flush started.
    pub touched: bool,
}

/// A change of the in-sync set that the engine has proposed to the catalogue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Proposal {
    /// The progress of the proposal.
    pub stage: ProposalStage,
    /// `true` for an addition, `false` for a removal.
    pub add: bool,
    /// The replicas to add or remove.
    pub replicas: Mask,
}

/// The progress of a proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum ProposalStage {
    /// No proposal exists.
    #[default]
    None,
    /// The catalogue has not decided yet.
    Pending,
    /// The change is committed, but the engine does not know that yet.
    Committed,
    /// The change is rejected, but the engine does not know that yet.
    Rejected,
}

/// The state of a resync.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Resync {
    /// The replica being resynced, or [`NO_REPLICA`].
    pub target: u8,
    /// The progress of the resync.
    pub stage: Stage,
    /// Whether the block must be copied to the target.
    pub needs_copy: bool,
    /// Whether the block has been copied but not yet flushed.
    pub copied: bool,
    /// Whether the target has flushed the copy and the engine has not yet learned of it.
    pub flushing: bool,
    /// Whether a client wrote the block after it was copied.
    pub touched: bool,
    /// Whether the target keeps its dirty bit, because the engine is starting (R18).
    pub stays_dirty: bool,
    /// The requests that the target must complete before it is flushed, as a bit mask.
    pub ops_to_drain: u8,
    /// The in-sync replicas with a pending request to clear their out-of-sync map for the target.
    pub clear: Mask,
}

impl Default for Resync {
    fn default() -> Self {
        Self {
            target: NO_REPLICA,
            stage: Stage::FetchingMap,
            needs_copy: false,
            copied: false,
            flushing: false,
            touched: false,
            stays_dirty: false,
            ops_to_drain: 0,
            clear: 0,
        }
    }
}

/// The progress of a resync.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
#[repr(u8)]
pub enum Stage {
    /// The engine requests the target's out-of-sync map from an in-sync replica. From now on the target
    /// receives client writes.
    #[default]
    FetchingMap,
    /// The target receives the out-of-sync maps of the replicas that remain absent.
    TransferringMaps,
    /// The engine copies the out-of-sync data.
    Copying,
    /// The target's acknowledgement is required. It must complete all requests that were sent earlier.
    Joint,
    /// The target has been flushed.
    Flushed,
    /// The target has stored a view in which it is in sync.
    Joined,
}

/// The state of one engine.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Engine {
    /// The life-cycle phase.
    pub phase: Phase,
    /// The engine's epoch.
    pub epoch: u8,
    /// The membership version that the engine knows.
    pub config: u8,
    /// The in-sync set that the engine knows.
    pub isr: Mask,
    /// For each absent replica, the membership version that removed it.
    pub since: [u8; REPLICAS],
    /// The client that the engine serves.
    pub client: u8,
    /// Whether the client was inherited from an earlier engine.
    pub inherited: bool,
    /// The replicas whose cache identity the engine knows.
    pub reached: Mask,
    /// The replicas in `reached` whose cache identity has changed since.
    pub changed: Mask,
    /// The replicas that have acknowledged writes and have not flushed them.
    pub unflushed: Mask,
    /// The in-sync replicas that lost acknowledged writes of this epoch.
    pub lost: Mask,
    /// The in-sync replicas that must be removed.
    pub fault: Mask,
    /// The [`Replica::loss_marker`] that each replica reported with its promise, or [`UNKNOWN`] if it has not
    /// reported.
    pub loss: [u8; REPLICAS],
    /// The view message in flight to each replica: 0 for none, 1 for the view, 2 for the view with the
    /// authoritative flag.
    pub pending_view: [u8; REPLICAS],
    /// The replicas with a pending request to clear the dirty bit.
    pub clean: Mask,
    /// The replicas whose lease is valid.
    pub leased: Mask,
    /// Whether acknowledgements wait until an in-sync replica has stored the view.
    pub awaiting_view: bool,
    /// The pending change of the in-sync set.
    pub proposal: Proposal,
    /// Whether the engine tracks the region as dirty.
    pub tracked: bool,
    /// Whether a flush of the whole in-sync set covers the last write.
    pub covered: bool,
    /// Whether the in-sync replicas may have diverged.
    pub divergent: bool,
    /// The authoritative replica while the replicas may have diverged, or [`NO_REPLICA`].
    pub source: u8,
    /// The writes and copies in flight.
    pub ops: [Op; OPS],
    /// The flush in flight.
    pub flush: Flush,
    /// The resync in progress.
    pub sync: Resync,
    /// The progress of a snapshot: 0 for none, 1 when writes are blocked, 2 while flushing, 3 when flushed. A
    /// stopping engine sets 4 after its final flush.
    pub snapshot_stage: u8,
    /// The in-sync replicas that have created the snapshot.
    pub snapped: Mask,
}

/// Lost-write marker for a replica that has not reported, or that has just lost acknowledged writes.
pub const UNKNOWN: u8 = 15;

/// The volume's row in the catalogue.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Catalogue {
    /// The epoch of the newest engine.
    pub epoch: u8,
    /// The membership version of the in-sync set.
    pub config: u8,
    /// The in-sync set.
    pub isr: Mask,
    /// For each absent replica, the membership version that removed it.
    pub since: [u8; REPLICAS],
    /// The replicas that have the snapshot, once it is ready.
    pub snapshot: Mask,
    /// Whether the catalogue was restored from an older backup.
    pub restored: bool,
}

/// Ghost state, which is not part of the protocol: what clients have observed, and the remaining event
/// budgets.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Ghost {
    /// The next write's number.
    pub next: u8,
    /// The highest value whose write was acknowledged.
    pub acked: u8,
    /// The highest value that was read.
    pub max_read: u8,
    /// The highest value that an acknowledged flush covered.
    pub flushed: u8,
    /// The newest client.
    pub client: u8,
    /// The newest client that has observed `acked` or `max_read`.
    pub last_observer: u8,
    /// Whether every in-sync replica that held the observed value lost power or was removed. A newer client
    /// may then read an older value.
    pub excused: bool,
    /// The highest epoch that has responded to a client.
    pub max_epoch: u8,
    /// The minimum value that a snapshot must hold.
    pub snapshot: u8,
    /// The remaining number of events, indexed by [`Budget`].
    pub budgets: [u8; BUDGETS],
    /// The property that the last step violated.
    pub violation: Violation,
}

/// The kinds of event that have a budget in [`Ghost::budgets`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum Budget {
    /// Power losses.
    Power,
    /// Broken connections.
    Break,
    /// Restarts of a replica's process.
    Restart,
    /// Failed flushes.
    Failure,
    /// Snapshots.
    Snapshot,
    /// Switchovers.
    Switchover,
    /// Restores of the catalogue from an older backup.
    Restore,
    /// Started flushes.
    Flush,
}

/// Number of [`Budget`] variants.
pub const BUDGETS: usize = 8;

impl Ghost {
    /// Returns the remaining number of events in a budget.
    pub fn remaining(&self, budget: Budget) -> u8 {
        self.budgets[budget as usize]
    }

    /// Consumes one event of a budget.
    pub fn spend(&mut self, budget: Budget) {
        self.budgets[budget as usize] -= 1;
    }

    /// Returns the lowest value that a read may return.
    pub fn floor(&self) -> u8 {
        self.acked.max(self.max_read)
    }
}

/// A violated safety property.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[repr(u8)]
pub enum Violation {
    /// No property is violated.
    #[default]
    None,
    /// An acknowledged and flushed write was lost.
    FlushedLost,
    /// An acknowledged write was lost although an in-sync replica kept power.
    AckedLost,
    /// A read returned older data than an earlier read.
    NonMonotonicRead,
    /// An older epoch responded after a newer epoch.
    TwoEpochs,
    /// A write was acknowledged with fewer replicas than the minimum.
    TooFewReplicas,
}

/// The complete state of the model.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct State {
    /// The volume's replicas.
    pub replicas: [Replica; REPLICAS],
    /// Engines, oldest first.
    pub engines: [Engine; ENGINES],
    /// The volume's row in the catalogue.
    pub catalogue: Catalogue,
    /// The clients' observations and the event budgets.
    pub ghost: Ghost,
}
