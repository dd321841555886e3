//! Every change the catalogue can go through. A [`Command`] is what the Raft log holds: it carries its time,
//! its ids and the state it presumes, so that applying it needs neither clock nor random numbers and a
//! repeated or late command is refused instead of doing harm.
//!
//! These types are stored: a field may be added with `#[serde(default)]`, never renamed or given another
//! meaning.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use stor_attach_token::PublicKey;
use stor_replication::ids::{Epoch, ReplicaId, SnapshotId, View, VolumeId};
use stor_replication::volume_row::Change;
use uuid::Uuid;

use super::tenant::TenantWish;
use crate::api_token::NewApiToken;
use crate::ca::Succession;
pub use attach::{Attach, GuestChange, Purpose};

pub(super) mod attach;
mod node;
mod pool;
mod recovery;
mod snapshot;
mod volume;

pub use node::{Leaving, NewToken, NodeKind, NodeWish, Probe, Seen};
pub use pool::{Consent, Device, DiskIdentity, PoolKind, PoolWish};
pub use recovery::{AdoptedOwner, AdoptedReplica, Adoption, NewHistory};
pub use snapshot::{CloneWish, NewSnapshot, Restore, RollBack};
pub use volume::{ClassWish, ForcedDelete, Limits, NewVolume, Placement, VolumeWish};

/// On whose behalf a command is proposed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct By {
    /// Who.
    pub who: String,
    /// From where.
    pub origin: String,
    /// Method and path of the request, or the token with which a program joined.
    pub request: String,
    /// He knows of nothing but what is this tenant's.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tenant: Option<String>,
}

/// An entry of the log.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Command {
    /// When it was proposed, RFC 3339 in UTC; goes into events and `created`.
    pub at: String,
    /// Who asked for it, when somebody did: for the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<By>,
    /// What to change.
    pub action: Action,
}

/// What to change. `expect` of an object is its revision as the proposer saw it; `None`: whatever it is.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", tag = "action")]
pub enum Action {
    /// Gives the cluster its identity; done once, ignored afterwards.
    InitCluster {
        /// The identity.
        id: Uuid,
    },
    /// Every controller can apply commands by these rules, and does from now on.
    RaiseLevel {
        /// See [`crate::feature_version`].
        to: u32,
    },
    /// A controller signs rights with this key from now on; one it had before is retired. Only the public half:
    /// the log, snapshots and backups hold no secret.
    AddSigner {
        /// Controller, by its id in Raft.
        controller: u64,
        /// Its name, for the event.
        name: String,
        /// The key.
        key: PublicKey,
    },
    /// A controller is no more: its keys open no new epoch.
    RetireSigners {
        /// Controller, by its id in Raft.
        controller: u64,
    },
    /// A token with which somebody can join.
    AddToken(NewToken),
    /// What was made for somebody to join with is good for nothing any more.
    EndTokens {
        /// "node" or "controller".
        role: String,
        /// Under which name.
        name: String,
    },
    /// Somebody came with a token.
    Join {
        /// Which.
        token: String,
        /// Hash of the secret that was shown.
        secret: String,
        /// "node" or "controller".
        role: String,
        /// Under which name.
        name: String,
        /// Fingerprint of the key it will show from now on.
        key: String,
    },
    /// Somebody whom the cluster's authority vouches for joined after the backup this catalogue was restored from.
    RecallMember {
        /// "node" or "controller".
        role: String,
        /// Its name.
        name: String,
        /// Fingerprint of its key.
        key: String,
    },
    /// This one is to issue certificates next: its key is given to every controller now.
    PrepareAuthority(Succession),
    /// Another authority issues certificates from now on; the one before is believed as well.
    SucceedAuthority(Succession),
    /// It is not any more.
    DropAuthority {
        /// Certificate of the one that issues, as the proposer saw it. PEM.
        stays: String,
    },
    /// Nodes say that these keys were worth nothing before the catalogue was restored from a backup.
    RecallRevoked {
        /// Fingerprints, as in [`Action::Join`].
        keys: Vec<String>,
    },
    /// A token for the API.
    AddApiToken(NewApiToken),
    /// Whoever has a token knows the controllers by another authority from now on.
    RenewApiToken {
        /// Its public part.
        id: String,
        /// Fingerprint of the authority.
        authority: String,
    },
    /// Makes it worthless.
    DeleteApiToken {
        /// Token.
        name: String,
        /// Revision.
        expect: Option<u64>,
    },
    /// Somebody who has volumes of his own.
    CreateTenant(TenantWish),
    /// What he may have.
    ChangeTenant {
        /// From now on.
        wish: TenantWish,
        /// Revision.
        expect: Option<u64>,
    },
    /// He has nothing any more, and his tokens end.
    DeleteTenant {
        /// Tenant.
        name: String,
        /// Revision.
        expect: Option<u64>,
    },
    /// Something was asked for that is no change of the catalogue. For the audit log only.
    Note {
        /// What, in words.
        name: String,
        /// What became of it; `None`, in older logs: it was done.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        outcome: Option<String>,
    },
    /// A new node.
    RegisterNode(NodeWish),
    /// Sets properties; an empty value removes one.
    ChangeNode {
        /// Node.
        name: String,
        /// Revision.
        expect: Option<u64>,
        /// Values to set.
        properties: BTreeMap<String, String>,
        /// The new address. Not before [`crate::feature_version::FAULT_RECOVERY`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        address: Option<String>,
    },
    /// Forgets a node that holds nothing.
    DeleteNode {
        /// Node.
        name: String,
        /// Revision.
        expect: Option<u64>,
        /// Give up its pools without replicas, and what it still has to remove of deleted volumes.
        #[serde(default)]
        force: bool,
    },
    /// What a satellite told in its first message.
    NodeSeen {
        /// Node.
        name: String,
        /// What it told.
        seen: Seen,
    },
    /// A node came or went. For the event only; nothing is decided by it.
    NodeConnection {
        /// Node.
        name: String,
        /// Connected.
        online: bool,
    },
    /// A pool on one node.
    CreatePool(PoolWish),
    /// Changes a pool on one node; `None` stays.
    ChangePool {
        /// Pool.
        name: String,
        /// Node.
        node: String,
        /// Revision.
        expect: Option<u64>,
        /// Replaces the tags.
        tags: Option<Vec<String>>,
        /// Replaces the limit.
        overprovision_milli: Option<u64>,
    },
    /// What a node reported of pools that it had not made before.
    PoolsObserved {
        /// Reporting node; pools of others are ignored.
        node: String,
        /// Can be used.
        ready: Vec<String>,
    },
    /// Records that a pool's storage has failed, or works again.
    PoolFailure {
        /// Pool.
        name: String,
        /// Node.
        node: String,
        /// Whether it has failed.
        failed: bool,
    },
    /// Gives a pool new storage. Everything on the previous storage is lost.
    ReplacePool {
        /// The new storage. The pool keeps its tags and its over-provisioning limit.
        wish: PoolWish,
        /// The revision of the pool that was seen to have failed.
        expect: u64,
        /// Proceed even if the pool holds the last copy of a volume or snapshot.
        force: bool,
    },
    /// Forgets a pool without replicas; its directory is left alone.
    DeletePool {
        /// Pool.
        name: String,
        /// Node.
        node: String,
        /// Revision.
        expect: Option<u64>,
        /// Give up what the node still has to remove there of deleted volumes.
        #[serde(default)]
        force: bool,
        /// Why its node can't use it, when it says so. For the event of a pool that never came to be.
        #[serde(default)]
        refused: Option<String>,
    },
    /// A template.
    CreateClass(ClassWish),
    /// Removes a template; volumes made from it stay as they are.
    DeleteClass {
        /// Class.
        name: String,
        /// Revision.
        expect: Option<u64>,
    },
    /// A volume with its replicas where the planner put them.
    CreateVolume(NewVolume),
    /// Marks a detached volume and its replicas for removal.
    DeleteVolume {
        /// Volume.
        name: String,
        /// Revision.
        expect: Option<u64>,
        /// Every node was heard and nothing of it is left: nothing can be lost, though its row may be old.
        #[serde(default)]
        gone: bool,
        /// At once: what its nodes have of it becomes tombstones.
        #[serde(default)]
        force: Option<ForcedDelete>,
    },
    /// Deletes a detached volume, its snapshots not: nobody gets it any more, and it goes with the last of them.
    RetireVolume {
        /// Volume.
        name: String,
        /// Revision.
        expect: Option<u64>,
    },
    /// Snapshots of one moment: all become ready, or none.
    CreateSnapshots {
        /// Identity of the batch, made by the proposer.
        batch: Uuid,
        /// Which.
        snapshots: Vec<NewSnapshot>,
    },
    /// Every engine of the batch holds its writes.
    GoSnapshots {
        /// The batch.
        batch: Uuid,
    },
    /// They take too long, or can't be made.
    FailSnapshots {
        /// The batch.
        batch: Uuid,
        /// In words.
        why: String,
    },
    /// Marks a snapshot and its copies for removal.
    DeleteSnapshot {
        /// Which.
        snapshot: SnapshotId,
        /// Revision.
        expect: Option<u64>,
    },
    /// What a node reported of copies: removed, made anew, or lost.
    CopiesObserved {
        /// Reporting node; copies of others are ignored.
        node: String,
        /// Were to be removed and are gone.
        gone: Vec<(SnapshotId, ReplicaId)>,
        /// Were to be made anew and are there.
        #[serde(default)]
        made: Vec<(SnapshotId, ReplicaId)>,
        /// Were to be kept and are not there any more.
        #[serde(default)]
        lost: Vec<(SnapshotId, ReplicaId)>,
    },
    /// A replica is to have a copy of a snapshot that is ready: it is made anew, of another one.
    RecopySnapshot {
        /// Which.
        snapshot: SnapshotId,
        /// Whose replica has none.
        replica: ReplicaId,
    },
    /// A copy where its volume has no replica any more is to go.
    DropCopy {
        /// Of which.
        snapshot: SnapshotId,
        /// The replica it is called after.
        replica: ReplicaId,
    },
    /// A volume is to be made of what another one holds: by a snapshot, which goes when it is there.
    CloneVolume {
        /// Identity of the batch, made by the proposer.
        batch: Uuid,
        /// The snapshot.
        snapshot: NewSnapshot,
        /// What is made of it.
        into: CloneWish,
    },
    /// What a snapshot was made for can't be made: it goes, and the reason is shown for a while.
    FailClone {
        /// The snapshot.
        snapshot: SnapshotId,
        /// In words.
        why: String,
    },
    /// A volume that begins as a snapshot.
    RestoreSnapshot(Restore),
    /// Places the replicas of a restore again. Only a volume that has never been usable is changed.
    RetryRestore {
        /// The same volume and snapshot, with new placements.
        restore: Restore,
        /// The volume's revision.
        expect: u64,
    },
    /// A detached volume becomes what a snapshot of it holds.
    RollBack(RollBack),
    /// A volume that goes back to a snapshot, and is not there yet, is again what it was before.
    UndoRollBack {
        /// The volume.
        volume: VolumeId,
        /// Epoch the proposer saw.
        expect: Epoch,
    },
    /// What a node reported of replicas that are being made or removed.
    ReplicasObserved {
        /// Reporting node; replicas of others are ignored.
        node: String,
        /// There and served.
        ready: Vec<(VolumeId, ReplicaId)>,
        /// Were to be deleted and are gone.
        gone: Vec<(VolumeId, ReplicaId)>,
    },
    /// A node found metadata of a replica damaged and did without. For the event only; said once.
    ReplicaMended {
        /// Reporting node.
        node: String,
        /// Volume.
        volume: VolumeId,
        /// Replica.
        replica: ReplicaId,
        /// What was damaged, where, and what was done.
        what: String,
        /// When its node found it, RFC 3339.
        found: String,
    },
    /// A node mended what an LVM command that was cut short had left in a pool. For the event only; said once.
    PoolMended {
        /// Reporting node.
        node: String,
        /// Pool.
        pool: String,
        /// What was wrong, and what was done.
        what: String,
        /// When, RFC 3339.
        found: String,
    },
    /// An engine's node asks to move the view; see [`Change`].
    ChangeView {
        /// Volume.
        volume: VolumeId,
        /// What to change. Only [`Action::Attach`] attaches.
        change: Change,
        /// The node that asks; must be the owner.
        caller: String,
    },
    /// Gives the right to run the engine to a node.
    Attach(Attach),
    /// Takes it back.
    Detach {
        /// Volume.
        volume: VolumeId,
        /// Epoch the proposer saw.
        expect: Epoch,
        /// At once, without the engine's word: the next engine fences it. Otherwise the engine is asked
        /// to end and says so itself.
        force: bool,
    },
    /// Of a node that has a volume beside its owner.
    ChangeGuest {
        /// Volume.
        volume: VolumeId,
        /// The node.
        node: String,
        /// Its attachment, and no later one.
        number: u64,
        /// What becomes of it.
        change: GuestChange,
    },
    /// The first entry after a restore from a backup: a new history begins, and nothing is held for known.
    BeginHistory(NewHistory),
    /// Replicas or engines show views above the rows': those rows are older than the data.
    DoubtVolumes {
        /// Volume and the view seen.
        seen: Vec<(VolumeId, View)>,
    },
    /// All that could hold a later view was heard, and does not: the rows are right.
    TrustVolumes {
        /// Volume and its view as compared.
        volumes: Vec<(VolumeId, View)>,
    },
    /// Every node was heard and nothing is left that this history does not know.
    SettleHistory {
        /// The history.
        history: Uuid,
    },
    /// Makes the row of a volume what its replicas say.
    AdoptVolume(Adoption),
    /// Continues a detached volume from a rolled-back replica, giving up the later writes. Not before
    /// [`crate::feature_version::FAULT_RECOVERY`].
    AcceptRollback {
        /// Volume.
        volume: VolumeId,
        /// Revision of its row.
        expect: u64,
        /// The in-sync replica whose data counts; all others are rebuilt from it.
        replica: ReplicaId,
    },
    /// A further replica of a volume, which may be in use.
    PlaceReplica {
        /// Volume.
        volume: VolumeId,
        /// Where.
        placement: Placement,
        /// The one whose place it takes: that one leaves once this one is in sync.
        replaces: Option<ReplicaId>,
    },
    /// A replica is to go, as soon as nothing is lost by it.
    LeaveReplica {
        /// Volume.
        volume: VolumeId,
        /// Replica.
        replica: ReplicaId,
    },
    /// Starts a rebalance, or changes its limit.
    StartRebalance {
        /// How many replicas may move at a time.
        max_moves: u32,
    },
    /// Ends the rebalance. Moves that have started are completed.
    EndRebalance {
        /// No move is left; otherwise it was cancelled.
        finished: bool,
    },
    /// Empties a node, or takes that back.
    EmptyNode {
        /// Node.
        name: String,
        /// How; `None`: it may hold replicas again.
        leaving: Option<Leaving>,
    },
    /// A volume is to be larger. The size replaces the target of a pending resize.
    ResizeVolume {
        /// Volume.
        name: String,
        /// Revision.
        expect: Option<u64>,
        /// Bytes.
        size: u64,
        /// What was presumed of the pools of its replicas.
        pools: Vec<Placement>,
    },
    /// Cancels a pending resize: the volume keeps its size.
    CancelResize {
        /// Volume.
        name: String,
        /// Revision.
        expect: Option<u64>,
    },
    /// How many replicas must be in sync for a volume to be written is another number.
    SetLeastInSync {
        /// Volume.
        name: String,
        /// Revision.
        expect: Option<u64>,
        /// Replicas.
        least: u8,
    },
    /// What is said of a volume for people: adds these properties; an empty value removes one.
    DescribeVolume {
        /// Volume.
        name: String,
        /// Revision.
        expect: Option<u64>,
        /// Values to set.
        properties: BTreeMap<String, String>,
    },
    /// A volume follows another class from now on, and nothing else that was asked for when it was made.
    ReclassVolume {
        /// Volume.
        name: String,
        /// Revision.
        expect: Option<u64>,
        /// The class.
        class: String,
    },
    /// What a volume's engine does for clients.
    LimitVolume {
        /// Volume.
        name: String,
        /// Revision.
        expect: Option<u64>,
        /// From now on.
        limits: Limits,
    },
    /// The node that has a volume says that somebody uses it: it is blank no more.
    UseVolume {
        /// Volume.
        volume: VolumeId,
        /// Epoch of the node's engine.
        expect: Epoch,
        /// The node.
        caller: String,
    },
    /// All copies of a volume are to be compared.
    StartScrub {
        /// Volume.
        volume: String,
        /// The cluster wants it by itself.
        scheduled: bool,
        /// What differs is made equal, where it is known what is right.
        mend: bool,
        /// Where it is not, the replica on this node is right.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        prefer: Option<String>,
        /// Bytes each replica may read a second.
        rate: u64,
    },
    /// The scrub under way ends.
    EndScrub {
        /// Volume.
        volume: String,
        /// Only this one; `None`: whichever.
        run: Option<u64>,
        /// It took too long; otherwise somebody wants it.
        overdue: bool,
    },
    /// Somebody has seen what scrubs found.
    AcknowledgeScrub {
        /// Volume.
        volume: String,
    },
    /// Every replica in sync reported this size: the volume has it.
    GrowVolume {
        /// Volume.
        volume: VolumeId,
        /// Bytes.
        size: u64,
        /// View under which they were in sync; `None`: whatever it is now.
        #[serde(default)]
        expect: Option<View>,
    },
}
