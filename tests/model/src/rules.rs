//! The protocol rules that the model can disable individually.

/// A rule of `docs/dev/replication.md`, or a part of one. [`Rule::entry`] gives its id.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
#[repr(u8)]
pub enum Rule {
    /// Every in-sync replica acknowledges before the client gets its acknowledgement.
    AllAck,
    /// The catalogue commits a removal before writes are acknowledged without the removed replica.
    CommitFirst,
    /// A change of the in-sync set is a compare-and-set on the view.
    Compare,
    /// The engine waits for an unknown outcome and never assumes one.
    UnknownWaits,
    /// One remaining replica stores the new view before writes are acknowledged under it.
    ViewStored,
    /// A joining replica's acknowledgement is required before its addition is proposed.
    Joint,
    /// A joining replica's lease is required before its addition is proposed.
    JointLease,
    /// A joining replica is flushed before it is added.
    JoinFlush,
    /// A promise waits until the disk has completed the writes of older epochs.
    Drain,
    /// A promise waits until the leases of older epochs have expired.
    LeaseWait,
    /// A promise ends with its connection, and the next promise drains the disk again.
    Reopen,
    /// Replicas reject older epochs.
    Fence,
    /// A new engine removes replicas only after all older leases have expired.
    Grace,
    /// A new engine waits for absent replicas until an intact one has promised.
    StartWait,
    /// A read completes only while the engine holds the leases of all in-sync replicas.
    Leases,
    /// The dirty bit is durable before the write.
    DirtyFirst,
    /// Repair and resync copies also set the dirty bit.
    DirtyCopies,
    /// A dirty bit is cleared only after a flush of the whole in-sync set.
    CleanFlushed,
    /// A dirty bit stays set while replicas may have diverged.
    CleanRepaired,
    /// Divergent blocks are repaired before they are read.
    Repair,
    /// The repair source is a replica that lost no writes, or else the one with the oldest loss.
    Source,
    /// The lost-write marker is stored and outlives the engine.
    LossMarker,
    /// Losses detected by the same engine are ordered.
    LossOrder,
    /// Flushes wait while an in-sync replica has unrepaired lost writes.
    FlushWaits,
    /// The device of an inherited client fails if no replica has all its acknowledged writes.
    FailDevice,
    /// The engine waits for the last intact replica instead of removing it.
    LastIntact,
    /// The cache identity is compared on each connection.
    CacheId,
    /// Flushes in flight are restarted when a replica loses its cache.
    RestartFlush,
    /// Writes in flight are resent to a replica that loses its cache.
    ResendWrites,
    /// A replica's acknowledgement is valid only while its connection is up.
    AckOpen,
    /// Repair copies in flight are discarded when a replica loses its cache.
    DiscardCopies,
    /// An out-of-sync map starts with the dirty regions.
    MapStart,
    /// An out-of-sync map records every write.
    MapGrow,
    /// New bits of an out-of-sync map are durable before a dirty bit is cleared.
    MapOrder,
    /// An out-of-sync bit is cleared only after the target has flushed the block.
    MapClear,
    /// A block that is written after it was copied stays in the out-of-sync map.
    MapRewritten,
    /// A joining replica receives the out-of-sync maps of the replicas that remain absent.
    MapTransfer,
    /// A resync includes the regions in the target's own dirty map.
    OwnMap,
    /// An out-of-sync map from another membership version is ignored.
    MapConfig,
    /// Without an out-of-sync map, a resync copies everything.
    NoMap,
    /// A read waits for a write to the same bytes.
    LockRead,
    /// A copy and a write exclude each other.
    LockCopy,
    /// A copy overtakes only writes that its source has completed.
    PassSource,
    /// A region with an overtaken write stays dirty on the resync target.
    PassDirty,
    /// A write holds its lock until the resync target has completed it.
    LockJoining,
    /// A resync target serves no reads.
    NoTargetRead,
    /// A replica whose superblock does not claim membership is not treated as in sync.
    MemberClaim,
    /// A replica rejects a message that is addressed to another replica.
    Identity,
    /// A failed flush is final until the disk is reopened.
    FailureFinal,
    /// The in-sync set does not shrink below the minimum.
    Minimum,
    /// A starting engine resyncs only from an intact replica.
    OriginalIntact,
    /// A region that is dirty on that replica stays dirty on its copy.
    OriginalDirty,
    /// So does a region that was dirty on the target.
    TargetDirty,
    /// The resync of a starting engine ends when the engine starts serving.
    OriginalEnds,
    /// An engine stops if a replica has a newer membership version than the catalogue.
    StaleCatalogue,
    /// No write starts while a snapshot is being created.
    SnapBarrier,
    /// Writes in flight complete before a snapshot is created.
    SnapDrain,
    /// Divergent blocks are repaired before a snapshot is created.
    SnapRepaired,
    /// All writes are flushed before a snapshot is created.
    SnapFlush,
    /// A snapshot is ready only when every in-sync replica has it.
    SnapAll,
    /// An incomplete snapshot from an earlier attempt is deleted.
    SnapDelete,
    /// No request starts after a switchover has started.
    SwitchBarrier,
    /// Requests in flight complete before a switchover.
    SwitchDrain,
    /// A switchover flushes all writes before it declares the regions clean.
    SwitchFlush,
}

/// The description of a rule for the generated tables.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RuleEntry {
    /// The rule's id in `docs/dev/replication.md`. The ids S (snapshots) and H (switchovers) are also explained
    /// in `docs/dev/model.md`.
    pub id: &'static str,
    /// A one-line statement of the rule.
    pub description: &'static str,
    /// The configuration in which disabling the rule causes a violation, or is most likely to.
    pub scope: &'static str,
    /// Why disabling the rule causes no violation. Empty if it causes one.
    pub why_no_violation: &'static str,
}

impl Rule {
    /// All rules.
    pub const ALL: &'static [Self] = &[
        Self::AllAck,
        Self::CommitFirst,
        Self::Compare,
        Self::UnknownWaits,
        Self::ViewStored,
        Self::Joint,
        Self::JointLease,
        Self::JoinFlush,
        Self::Drain,
        Self::LeaseWait,
        Self::Reopen,
        Self::Fence,
        Self::Grace,
        Self::StartWait,
        Self::Leases,
        Self::DirtyFirst,
        Self::DirtyCopies,
        Self::CleanFlushed,
        Self::CleanRepaired,
        Self::Repair,
        Self::Source,
        Self::LossMarker,
        Self::LossOrder,
        Self::FlushWaits,
        Self::FailDevice,
        Self::LastIntact,
        Self::CacheId,
        Self::RestartFlush,
        Self::ResendWrites,
        Self::AckOpen,
        Self::DiscardCopies,
        Self::MapStart,
        Self::MapGrow,
        Self::MapOrder,
        Self::MapClear,
        Self::MapRewritten,
        Self::MapTransfer,
        Self::OwnMap,
        Self::MapConfig,
        Self::NoMap,
        Self::LockRead,
        Self::LockCopy,
        Self::PassSource,
        Self::PassDirty,
        Self::LockJoining,
        Self::NoTargetRead,
        Self::MemberClaim,
        Self::Identity,
        Self::FailureFinal,
        Self::Minimum,
        Self::OriginalIntact,
        Self::OriginalDirty,
        Self::TargetDirty,
        Self::OriginalEnds,
        Self::StaleCatalogue,
        Self::SnapBarrier,
        Self::SnapDrain,
        Self::SnapRepaired,
        Self::SnapFlush,
        Self::SnapAll,
        Self::SnapDelete,
        Self::SwitchBarrier,
        Self::SwitchDrain,
        Self::SwitchFlush,
    ];

    /// Looks up a rule by its variant name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|rule| format!("{rule:?}") == name)
    }

    /// Returns the description of the rule.
    pub const fn entry(self) -> RuleEntry {
        let (id, description, scope, why_no_violation) = match self {
            Self::AllAck => (
                "R1",
                "every in-sync replica acknowledges before the client gets its acknowledgement",
                "minimum",
                "",
            ),
            Self::CommitFirst => (
                "R2",
                "the catalogue commits a removal before writes are acknowledged without the replica",
                "power",
                "",
            ),
            Self::Compare => (
                "R2",
                "a change of the in-sync set is a compare-and-set on the view",
                "resync-takeover",
                "",
            ),
            Self::UnknownWaits => (
                "R2",
                "the engine waits for an unknown outcome and never assumes one",
                "takeover",
                "",
            ),
            Self::ViewStored => (
                "R2",
                "one remaining replica stores the new view before writes are acknowledged under it",
                "restored",
                "",
            ),
            Self::Joint => (
                "R3",
                "a joining replica's acknowledgement is required before its addition is proposed",
                "resync-takeover",
                "",
            ),
            Self::JointLease => (
                "R3",
                "a joining replica's lease is required before its addition is proposed",
                "resync-takeover",
                "",
            ),
            Self::JoinFlush => (
                "R3",
                "a joining replica is flushed before it is added",
                "resync-power",
                "",
            ),
            Self::Drain => (
                "R4",
                "a promise waits until the disk has completed the writes of older epochs",
                "takeover",
                "",
            ),
            Self::LeaseWait => (
                "R4",
                "a promise waits until the leases of older epochs have expired",
                "takeover",
                "",
            ),
            Self::Reopen => (
                "R4",
                "a promise ends with its connection, and the next promise drains the disk again",
                "resync",
                "",
            ),
            Self::Fence => ("R5", "replicas reject older epochs", "takeover", ""),
            Self::Grace => (
                "R5",
                "a new engine removes replicas only after all older leases have expired",
                "restart",
                "",
            ),
            Self::StartWait => (
                "R5",
                "a new engine waits for absent replicas until an intact one has promised",
                "last-intact",
                "",
            ),
            Self::Leases => (
                "R6",
                "a read completes only while the engine holds the leases of all in-sync replicas",
                "takeover",
                "",
            ),
            Self::DirtyFirst => ("R7", "the dirty bit is durable before the write", "resync", ""),
            Self::DirtyCopies => (
                "R7",
                "repair and resync copies also set the dirty bit",
                "inherit",
                "",
            ),
            Self::CleanFlushed => (
                "R7",
                "a dirty bit is cleared only after a flush of the whole in-sync set",
                "power",
                "",
            ),
            Self::CleanRepaired => (
                "R7",
                "a dirty bit stays set while replicas may have diverged",
                "power",
                "",
            ),
            Self::Repair => (
                "R8",
                "divergent blocks are repaired before they are read",
                "power",
                "",
            ),
            Self::Source => (
                "R8",
                "the repair source is a replica that lost no writes, or else the one with the oldest loss",
                "power",
                "",
            ),
            Self::LossMarker => (
                "R8",
                "the lost-write marker is stored and outlives the engine",
                "inherit",
                "",
            ),
            Self::LossOrder => (
                "R8",
                "losses detected by the same engine are ordered",
                "losses",
                "",
            ),
            Self::FlushWaits => (
                "R8",
                "flushes wait while an in-sync replica has unrepaired lost writes",
                "minimum",
                "",
            ),
            Self::FailDevice => (
                "R8",
                "the device of an inherited client fails if no replica has all its acknowledged writes",
                "inherit",
                "",
            ),
            Self::LastIntact => (
                "R8",
                "the engine waits for the last intact replica instead of removing it",
                "last-intact",
                "",
            ),
            Self::CacheId => (
                "R9",
                "the cache identity is compared on each connection",
                "minimum",
                "",
            ),
            Self::RestartFlush => (
                "R9",
                "flushes in flight are restarted when a replica loses its cache",
                "minimum",
                "",
            ),
            Self::ResendWrites => (
                "R9",
                "writes in flight are resent to a replica that loses its cache",
                "losses",
                "",
            ),
            Self::AckOpen => (
                "R9",
                "a replica's acknowledgement is valid only while its connection is up",
                "losses",
                "",
            ),
            Self::DiscardCopies => (
                "R9",
                "repair copies in flight are discarded when a replica loses its cache",
                "minimum-three",
                "",
            ),
            Self::MapStart => (
                "R10",
                "an out-of-sync map starts with the dirty regions",
                "resync",
                "",
            ),
            Self::MapGrow => ("R10", "an out-of-sync map records every write", "resync", ""),
            Self::MapOrder => (
                "R10",
                "new bits of an out-of-sync map are durable before a dirty bit is cleared",
                "resync-power",
                "",
            ),
            Self::MapClear => (
                "R10",
                "an out-of-sync bit is cleared only after the target has flushed the block",
                "resync-power",
                "",
            ),
            Self::MapRewritten => (
                "R10",
                "a block that is written after it was copied stays in the out-of-sync map",
                "resync-written",
                "",
            ),
            Self::MapTransfer => (
                "R10",
                "a joining replica receives the out-of-sync maps of the replicas that remain absent",
                "three",
                "R11 covers this case: without a map, the resync copies everything",
            ),
            Self::OwnMap => (
                "R11",
                "a resync includes the regions in the target's own dirty map",
                "resync-takeover",
                "",
            ),
            Self::MapConfig => (
                "R11",
                "an out-of-sync map from another membership version is ignored",
                "three",
                "Storing a view drops every map that does not match it, and a replica outside the in-sync \
                 set drops all its maps (R13), so no map from another membership version remains",
            ),
            Self::NoMap => (
                "R11",
                "without an out-of-sync map, a resync copies everything",
                "resync-takeover",
                "With one block and no corruption, a map always exists: it is created when the view of the \
                 removal is stored, and is transferred to joining replicas (R10)",
            ),
            Self::LockRead => ("R12", "a read waits for a write to the same bytes", "power", ""),
            Self::LockCopy => ("R12", "a copy and a write exclude each other", "resync", ""),
            Self::PassSource => (
                "R12",
                "a copy overtakes only writes that its source has completed",
                "minimum-return",
                "",
            ),
            Self::PassDirty => (
                "R12",
                "a region with an overtaken write stays dirty on the resync target",
                "minimum-return",
                "",
            ),
            Self::LockJoining => (
                "R12",
                "a write holds its lock until the resync target has completed it",
                "resync",
                "",
            ),
            Self::NoTargetRead => ("R13", "a resync target serves no reads", "resync", ""),
            Self::MemberClaim => (
                "R13",
                "a replica whose superblock does not claim membership is not treated as in sync",
                "restored",
                "The rule matters only if the catalogue or a superblock is restored from a backup. A \
                 restored catalogue is detected by the membership version of the other replicas \
                 (StaleCatalogue), and a restored superblock is not modelled",
            ),
            Self::Identity => (
                "R14",
                "a replica rejects a message that is addressed to another replica",
                "takeover",
                "",
            ),
            Self::FailureFinal => (
                "R15",
                "a failed flush is final until the disk is reopened",
                "failure",
                "",
            ),
            Self::Minimum => (
                "R16",
                "the in-sync set does not shrink below the minimum",
                "minimum",
                "",
            ),
            Self::OriginalIntact => (
                "R18",
                "a starting engine resyncs only from a replica that lost no writes",
                "replace-power",
                "",
            ),
            Self::OriginalDirty => (
                "R18",
                "a region that is dirty on the original stays dirty on its copy",
                "replace",
                "",
            ),
            Self::TargetDirty => (
                "R18",
                "a starting engine clears no dirty bit that its resync target had before",
                "replace",
                "",
            ),
            Self::OriginalEnds => (
                "R18",
                "the resync of a starting engine is aborted when the engine starts serving",
                "replace",
                "",
            ),
            Self::StaleCatalogue => (
                "R2",
                "an engine stops if a replica has a newer membership version than the catalogue",
                "restored",
                "",
            ),
            Self::SnapBarrier => (
                "S1",
                "no write starts while a snapshot is being created",
                "snapshot",
                "",
            ),
            Self::SnapDrain => (
                "S1",
                "writes in flight complete before a snapshot is created",
                "snapshot",
                "",
            ),
            Self::SnapRepaired => (
                "S3",
                "divergent blocks are repaired before a snapshot is created",
                "snapshot",
                "",
            ),
            Self::SnapFlush => (
                "S1",
                "all writes are flushed before a snapshot is created",
                "snapshot",
                "",
            ),
            Self::SnapAll => (
                "S4",
                "a snapshot is ready only when every in-sync replica has it",
                "snapshot",
                "",
            ),
            Self::SnapDelete => (
                "S4",
                "an incomplete snapshot from an earlier attempt is deleted",
                "snapshot",
                "",
            ),
            Self::SwitchBarrier => (
                "H1",
                "no request starts after a switchover has started",
                "switchover",
                "",
            ),
            Self::SwitchDrain => (
                "H2",
                "requests in flight complete before a switchover",
                "switchover",
                "",
            ),
            Self::SwitchFlush => (
                "H3",
                "a switchover flushes all writes before it declares the regions clean",
                "switchover",
                "",
            ),
        };
        RuleEntry {
            id,
            description,
            scope,
            why_no_violation,
        }
    }
}
