//! Volumes, with their replicas and attachments.

pub mod changes;
mod commands;
mod create;
mod delete;
mod format;
mod give;
mod guards;
pub mod outline;
mod query;
mod relatives;
mod rename;
mod resize;
mod settings;
mod trash;
pub mod unfinished;

use std::collections::{BTreeMap, BTreeSet};

use stor_replication::ids::{ReplicaId, SnapshotId};
use stor_replication::volume_row::{SyncState, VolumeRow};
use uuid::Uuid;

use crate::Time;
use crate::db::words;
use crate::objects::attachment::{Attach, Attachment, FencedAttachment, Purpose};
use crate::objects::backup::Fill;
use crate::objects::checksums::{ChecksumPhase, Damage, SnapshotCheck};
use crate::objects::class::{ClassTimeouts, StoredClassSpec};
use crate::objects::expendable::Item;
use crate::objects::replica::ReplicaLocation;
use crate::objects::scrub::{self, Scrub};
use crate::objects::snapshot::Overwritten;
use crate::outcome::{Kind, Object};
pub use commands::*;
pub(crate) use delete::*;
use format::difference;
pub use give::*;
pub(crate) use guards::*;
pub use query::*;
pub use relatives::*;
pub use rename::*;
pub use resize::*;
pub(crate) use settings::*;
pub use trash::*;

/// A volume with its replicas and its attachment.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Volume {
    /// The state that the data path depends on. Its `revision` is the index of the last log entry that
    /// changed any part of the volume.
    pub row: VolumeRow,
    /// Volume name.
    pub name: String,
    /// Life cycle phase.
    pub phase: VolumePhase,
    /// The requested settings.
    pub spec: StoredVolumeSpec,
    /// Creation time.
    pub created: Time,
    /// The location of each replica in `row.replicas`.
    pub locations: BTreeMap<ReplicaId, ReplicaLocation>,
    /// The owner's attachment. Present exactly when the volume has an owner.
    pub attachment: Option<Attachment>,
    /// The secondary attachments by node, which forward their I/O to the owner. If the volume has no owner,
    /// one of them is about to be promoted.
    pub secondaries: BTreeMap<String, Attachment>,
    /// Nodes that were forcibly detached, and whose requests an engine may still execute.
    pub fenced: BTreeMap<String, FencedAttachment>,
    /// The row may be older than the data. No decision is based on it until the volume is verified or
    /// adopted.
    pub maybe_stale: bool,
    /// The target size of a pending resize. The replicas grow before the volume does.
    pub grow_to: Option<u64>,
    /// The running or most recent scrub.
    pub scrub: Option<Scrub>,
    /// No workload has used the volume yet, except to create a file system.
    pub unformatted: bool,
    /// The transfer that imports the volume has not ended; see [`Volume::is_importing`].
    pub has_import: bool,
    /// The volume was deleted while keeping its snapshots. It cannot be attached, and is removed with its
    /// last snapshot.
    pub deletion_deferred: bool,
    /// The deferred deletion can be undone.
    pub trash: Option<Box<Trash>>,
    /// Its place in the default trash.
    pub expendable: Option<Item>,
    /// The names that the volume had before, oldest first.
    pub former_names: Vec<String>,
    /// The volume can be neither deleted nor rolled back.
    pub protected: bool,
    /// The target that exports the volume. Only its commands attach and detach the volume for users.
    pub target: Option<String>,
    /// The volume follows another cluster, so users can neither attach nor change it.
    pub standby: bool,
    /// A restore into the volume that is running or has not completed.
    pub restore: Option<Box<RestoreState>>,
    /// Present while replicas lack data of the source that the volume was made from.
    pub fill: Option<Box<Fill>>,
    /// The volume is a read-only view of a backup, and is deleted after this time.
    pub view_ends: Option<Time>,
    /// Sector size and encryption.
    pub format: VolumeFormat,
    /// A rollback to a snapshot is in progress and can still be undone.
    pub rolling_back: bool,
    /// What finished rollbacks have overwritten, oldest first.
    pub overwritten: Vec<Overwritten>,
    /// The name of the snapshot that the rollback's unfinished replicas are created from.
    pub rollback_source: Option<String>,
    /// What it has in common with the volumes that probably share its data: the ID of the volume that it was made from, or
    /// of the snapshot if that is gone, or else its own.
    pub family: Uuid,
    /// Descriptive properties set by users.
    pub properties: BTreeMap<String, String>,
    /// The volume's own I/O rate limits.
    pub limits: RateLimits,
    /// The lower of the current ceilings of its tenant and its class.
    pub ceiling: RateLimits,
    /// The limit on the sum of its tenant's volumes.
    pub tenant_total: RateLimits,
    /// The current timeouts of the volume's class.
    pub timeouts: ClassTimeouts,
    /// Whether the volume has data locality, by its property or else by its class.
    pub locality: bool,
    /// The volume's class as it was before its placement rules were changed; see [`Volume::class_rules`].
    pub pinned_class: Option<StoredClassSpec>,
    /// How `row.min_in_sync` follows the replica count.
    pub min_in_sync_policy: MinInSyncPolicy,
    /// The checksum setting. `None` means no checksums, but leaves those that replicas have: the catalogue may have
    /// been restored from a backup.
    pub checksums: Option<ChecksumPhase>,
    /// The known damage.
    pub damage: Damage,
    /// The number of checksum errors of each replica's pool, if it has any.
    pub pool_errors: BTreeMap<ReplicaId, u64>,
    /// The snapshot replicas that are being verified or are damaged.
    pub snapshot_checks: Vec<SnapshotCheck>,
}

impl Volume {
    /// The Kubernetes claim as `NAMESPACE/NAME`.
    pub fn claim(&self) -> Option<String> {
        stor_api::kubernetes::claim(&self.properties)
    }

    /// What a message calls the volume: its claim, if it has one, and its name.
    pub fn label(&self) -> String {
        stor_api::kubernetes::label(&self.name, self.claim().as_deref())
    }

    pub(crate) fn object(&self) -> Object {
        Object::new(Kind::Volume, &self.name)
    }

    /// The I/O rate limits that the volume's engine enforces.
    pub fn effective_limits(&self) -> RateLimits {
        self.limits.lowest(self.ceiling)
    }

    /// Whether the storage nodes limit its I/O.
    pub fn is_capped(&self) -> bool {
        self.ceiling.is_limited() || self.tenant_total.is_limited()
    }

    /// Whether the storage nodes count its I/O, for a limit or for the usage of its tenant.
    pub fn is_metered(&self) -> bool {
        self.spec.tenant.is_some() || self.is_capped()
    }

    /// The unfinished job that overwrites the volume.
    pub fn restore_job(&self) -> Option<Uuid> {
        self.restore.as_ref()?.job
    }

    /// Whether its replicas should have checksums.
    pub fn has_checksums(&self) -> bool {
        self.checksums.is_some_and(|phase| phase != ChecksumPhase::Off)
    }

    /// The verification or damage of a snapshot replica.
    pub fn snapshot_check(&self, snapshot: SnapshotId, replica: ReplicaId) -> Option<&SnapshotCheck> {
        self.snapshot_checks
            .iter()
            .find(|check| (check.snapshot, check.replica) == (snapshot, replica))
    }

    /// The snapshot replicas with unrepaired damage.
    pub fn damaged_snapshots(&self) -> impl Iterator<Item = &SnapshotCheck> {
        self.snapshot_checks
            .iter()
            .filter(|check| check.state.damaged > 0)
    }

    /// The run of its latest scrub, or 0.
    pub fn scrub_run(&self) -> u64 {
        self.scrub.as_ref().map_or(0, |scrub| scrub.run)
    }

    /// The number of replicas, without those that are being removed or replaced.
    pub fn lasting_replicas(&self) -> usize {
        let is_replaced = |id: &ReplicaId| {
            self.locations
                .values()
                .any(|location| location.replaces == Some(*id))
        };
        let replicas = self.row.replicas.iter();
        replicas
            .filter(|(id, member)| !member.pending_removal && !is_replaced(id))
            .count()
    }

    /// The class whose placement rules apply to the volume, given the `current` settings of its class. A change
    /// of the class does not reach the volume until the class is applied to it again, so that it cannot block a
    /// rebuild.
    pub fn class_rules<'a>(&'a self, current: Option<&'a StoredClassSpec>) -> Option<&'a StoredClassSpec> {
        self.pinned_class.as_ref().or(current)
    }

    /// Whether its replicas wait for the data of an import, or verify it.
    pub fn is_importing(&self) -> bool {
        self.has_import && self.is_unused()
    }

    /// Whether it is still being created for the first time, so that nothing was ever written to it.
    pub fn is_unused(&self) -> bool {
        self.phase == VolumePhase::Creating
            && self.row.view.epoch.0 == 0
            && !self.rolling_back
            && !self.maybe_stale
    }

    /// Describes the mismatches between the replicas and how to resolve them, as a phrase that follows "its
    /// replicas". Returns `None` if there are no mismatches, or if only one replica is in sync.
    pub fn describe_mismatches(&self) -> Option<String> {
        let scrub = self.scrub.as_ref().filter(|_| self.row.in_sync().count() > 1)?;
        let extents = match scrub.mismatches() {
            0 => return None,
            count => scrub::format_extents(count.into()),
        };
        let name = &self.name;
        let remedy = if scrub.is_running() {
            format!("wait for the scrub to finish (storctl volume describe {name})")
        } else {
            format!(
                "remove any replica that corrupts written data, then repair the mismatches (storctl volume \
                 scrub {name}; if no majority shows which replica is correct, add --prefer NODE)"
            )
        };
        Some(format!("differ in {extents}: {remedy}"))
    }

    /// The replicas that can now be removed from `row`, the volume's next row, because their replacements are
    /// in sync. Empty while any remaining replica is out of sync.
    pub fn replaced(&self, row: &VolumeRow) -> BTreeSet<ReplicaId> {
        let in_sync = |id: &ReplicaId| {
            let member = row.replicas.get(id);
            member.is_some_and(|member| member.state == SyncState::InSync)
        };
        // A replica whose move was cancelled replaces nothing.
        let is_leaving = |id: &ReplicaId| row.replicas.get(id).is_some_and(|member| member.pending_removal);
        let replacements = self
            .locations
            .iter()
            .filter(|(new, _)| in_sync(new) && !is_leaving(new));
        let mut old: BTreeSet<_> = replacements
            .filter_map(|(_, location)| location.replaces)
            .collect();
        let mut remaining = row
            .replicas
            .iter()
            .filter(|(id, member)| !old.contains(id) && !member.pending_removal);
        if !remaining.all(|(id, _)| in_sync(id)) {
            return BTreeSet::new();
        }
        old.retain(|id| row.replicas.get(id).is_some_and(|member| !member.pending_removal));
        old
    }

    /// The attachment that a user has on `node`, as primary or as secondary.
    pub fn user_attachment(&self, node: &str) -> Option<&Attachment> {
        let is_here =
            |one: &&Attachment| one.purpose == Purpose::User && self.row.owner.as_deref() == Some(node);
        self.attachment
            .as_ref()
            .filter(is_here)
            .or_else(|| self.secondaries.get(node))
    }

    /// Whether `attach` can be added as a secondary: both it and the existing attachments must be shared.
    pub fn accepts_secondary(&self, attach: &Attach) -> bool {
        let is_shared = match &self.attachment {
            Some(attachment) => attachment.shared && attachment.purpose == Purpose::User,
            None => !self.secondaries.is_empty(),
        };
        is_shared && attach.shared && self.row.owner.as_ref() != Some(&attach.node)
    }
}

/// How a volume's minimum of in-sync replicas follows its replica count.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MinInSyncPolicy {
    /// Whether a user chose the minimum. `None` if that was never recorded.
    pub explicit: Option<bool>,
    /// A higher minimum that takes effect when the desired number of replicas is in sync.
    pub target: Option<u8>,
}

/// The life cycle phase of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum VolumePhase {
    /// The replicas are being created.
    Creating,
    /// The volume can be attached.
    Available,
    /// The replicas are being deleted. The row is deleted with the last one.
    Deleting,
}

words!(VolumePhase { Creating = "creating", Available = "available", Deleting = "deleting" });

/// The state of a restore into an existing volume. It is stored as JSON.
#[derive(Clone, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct RestoreState {
    /// The job, until it fails.
    pub job: Option<Uuid>,
    /// ID and name of the snapshot with the previous content.
    pub previous: Option<(SnapshotId, String)>,
    /// The volume may differ from that snapshot.
    pub has_written: bool,
}

impl RestoreState {
    /// How to make the volume usable after a failure.
    pub fn remedy(&self, volume: &str) -> String {
        let back = self.previous.as_ref().map(|(_, name)| {
            format!(", or return to the previous content with storctl snapshot rollback {volume}@{name}")
        });
        format!(
            "run storctl backup restore BACKUP --into {volume}{}",
            back.unwrap_or_default()
        )
    }
}
