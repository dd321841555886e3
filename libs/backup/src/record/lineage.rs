//! The lineage of a volume that several clusters back up in turn.
//!
//! Each promotion of a standby starts a *branch*: the backups that one cluster makes in one generation. The remote
//! cannot fence a primary, so two branches can grow at once. These rules tell which one to follow and which backups
//! have diverged. They compare the clocks of two clusters only to raise an alert.

use std::collections::BTreeMap;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::{Description, Record};

/// Number of promotions that a record lists. Backups from before them count as diverged, and are not pruned.
pub const MAX_PROMOTIONS: usize = 32;

/// The place of a backup in the history of its volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Lineage {
    /// The promotions that led to this branch, oldest first.
    pub promotions: Vec<Promotion>,
    /// The change of role that the backup announces.
    pub marker: Option<Marker>,
    /// The backup belongs to no branch, because its snapshot was not taken of the current primary.
    pub is_aside: bool,
}

/// The backups of one primary.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Branch {
    /// 0 for a volume that was never promoted.
    pub generation: u32,
    /// ID of the cluster. It is nil in generation 0, which continues if a new cluster adopts the replicas.
    pub cluster: Uuid,
}

/// The start of a branch.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Promotion {
    /// The new generation. It exceeds all that the cluster has seen.
    pub generation: u32,
    /// The branch of the backup from which the volume continues.
    pub parent: Branch,
    /// The snapshot ID of that backup.
    pub parent_snapshot: Uuid,
    /// The sequence number of that backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub parent_sequence: Option<u64>,
    /// Time of the promotion, in RFC 3339.
    pub at: String,
}

/// A change of role.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Marker {
    /// The branch has started.
    Promoted,
    /// The branch ends here, and a standby may continue from it.
    Demoted {
        /// The only cluster that may do so.
        successor: Option<Uuid>,
    },
    /// The branch ends here and was given up for another one.
    Abandoned,
}

/// Backups of several volumes from one instant.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Group {
    /// Identifies the instant.
    pub id: Uuid,
    /// The IDs of all its volumes.
    pub volumes: Vec<Uuid>,
}

/// A local snapshot that has the content of another cluster's backup.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Alias {
    /// The snapshot ID of the backup.
    pub origin: Uuid,
    /// ID of the local snapshot.
    pub local: Uuid,
}

impl Lineage {
    /// Whether this is an ordinary backup of a volume that was never promoted.
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The generation of the branch.
    pub fn generation(&self) -> u32 {
        self.promotions.last().map_or(0, |last| last.generation)
    }

    /// Whether the branch ends with this backup.
    pub fn is_final(&self) -> bool {
        matches!(self.marker, Some(Marker::Demoted { .. } | Marker::Abandoned))
    }
}

impl Description {
    /// The branch of the backup.
    pub fn branch(&self) -> Branch {
        let generation = self.lineage.generation();
        let cluster = if generation == 0 {
            Uuid::nil()
        } else {
            self.cluster_id
        };
        Branch { generation, cluster }
    }

    /// Orders the snapshots of one cluster. Those without a sequence number are older than all that have one.
    pub fn order(&self) -> (Option<u64>, Uuid) {
        (self.sequence, self.snapshot_id)
    }

    /// Orders the backups of one branch.
    pub fn position(&self) -> (bool, (Option<u64>, Uuid)) {
        (self.lineage.is_final(), self.order())
    }

    /// Whether the volume had the content of `other` at or before this backup.
    pub fn descends_from(&self, other: &Self) -> bool {
        if self.branch() == other.branch() {
            return other.position() <= self.position();
        }
        self.lineage.promotions.iter().any(|one| {
            // Release 0.3.0 drops the sequence numbers of the records that it reads.
            let is_earlier = match one.parent_sequence.and(other.sequence) {
                Some(_) => other.order() <= (one.parent_sequence, one.parent_snapshot),
                None => other.snapshot_id <= one.parent_snapshot,
            };
            one.parent == other.branch() && is_earlier
        })
    }
}

/// The newest backup of each branch that was not abandoned, from the highest generation down.
pub fn tips(records: &[Record]) -> Vec<&Description> {
    let mut newest = BTreeMap::new();
    for one in records
        .iter()
        .map(|record| &record.description)
        .filter(|one| !one.lineage.is_aside)
    {
        let tip = newest.entry(one.branch()).or_insert(one);
        if tip.position() < one.position() {
            *tip = one;
        }
    }
    newest
        .into_values()
        .rev()
        .filter(|tip| tip.lineage.marker != Some(Marker::Abandoned))
        .collect()
}

/// Describes another primary of the volume whose primary has made `own`.
pub fn rival(own: &Description, records: &[Record]) -> Option<String> {
    labelled_rival(own, records, |cluster| cluster.to_string())
}

/// Like [`rival`], for a caller that knows the names of clusters.
pub fn labelled_rival(
    own: &Description,
    records: &[Record],
    label: impl Fn(Uuid) -> String,
) -> Option<String> {
    if own.lineage.is_aside || own.lineage.is_final() {
        return None;
    }
    let promoted = own
        .lineage
        .promotions
        .last()
        .and_then(|last| last.at.parse::<Timestamp>().ok());
    // A lost site leaves backups that no standby has applied. Only a later one shows that it has returned.
    let is_active = |tip: &Description| !tip.lineage.is_final() && tip.created.parse().ok() > promoted;
    let tip = tips(records).into_iter().find(|tip| {
        tip.branch() != own.branch()
            && !own.descends_from(tip)
            && (tip.lineage.generation() >= own.lineage.generation() || is_active(tip))
    })?;
    Some(format!(
        "cluster {} has made backup {} as the primary of generation {}",
        label(tip.cluster_id),
        tip.backup,
        tip.lineage.generation()
    ))
}

/// The time, in Unix seconds, with which `other` takes part in the retention after the scheduled backup `new`.
/// Returns `None` if that schedule does not own it. A schedule owns the earlier backups that have its ID, also in earlier
/// branches, and the markers between them, but nothing that has diverged.
pub fn retention_time(new: &Description, other: &Description) -> Option<i64> {
    let run = new.run.as_ref()?;
    let is_same_branch = new.branch() == other.branch();
    let (time, is_own) = match (&other.run, other.lineage.marker) {
        (Some(own), _) if own.schedule_id == run.schedule_id => (own.planned, true),
        (None, Some(Marker::Promoted | Marker::Demoted { .. })) => {
            (other.created.parse::<Timestamp>().ok()?.as_second(), false)
        }
        _ => return None,
    };
    let is_related = if is_same_branch {
        // The volume may have been renamed since an earlier run.
        new.lineage.is_aside == other.lineage.is_aside
            && (is_own || new.backup.volume == other.backup.volume)
            && (new.sequence.is_none() || other.order() <= new.order())
    } else {
        !new.lineage.is_aside && !other.lineage.is_aside && new.descends_from(other)
    };
    // Without a sequence number the time is the order, and another cluster's clock must not displace the new backup.
    let is_ordered = new.sequence.is_some() || is_own && is_same_branch;
    (is_related && new.backup.tenant == other.backup.tenant).then_some(if is_ordered {
        time
    } else {
        time.min(run.planned - 1)
    })
}
