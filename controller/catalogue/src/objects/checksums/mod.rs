//! Stored state of checksums at rest: the setting of a volume, its known damage, and the errors of a pool.
//!
//! Nodes and engines forget what they have found when they restart, so the leader records it here.

mod inherited;
mod setting;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use stor_replication::ids::{ReplicaId, SnapshotId};
use stor_replication::range::SECTOR;
use stor_replication::scrub::{ScrubEnd, ScrubReport, ScrubTask};

use crate::db::words;
pub(crate) use inherited::*;
pub use setting::*;

/// Maximum number of lost sectors that are listed for a volume.
pub const MAX_LOST_SECTORS: usize = 256;

/// The checksum setting of a volume.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ChecksumPhase {
    /// A user has turned checksums off.
    Off,
    /// Checksums are wanted, and do not cover all data of every replica yet.
    Converting,
    /// Every replica has checksums.
    On,
}

words!(ChecksumPhase { Off = "off", Converting = "converting", On = "on" });

/// The known damage of a volume.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Damage {
    /// The sectors without a good copy, by offset.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub lost: BTreeMap<u64, Sighting>,
    /// The replicas whose damage a scrub has only reported, each with the run of that scrub.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub replicas: BTreeMap<ReplicaId, u64>,
    /// The replicas on which a scrub has found something, until a scrub reaches the end.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unchecked: BTreeSet<ReplicaId>,
    /// The snapshot with mismatches from which the data came, until a user acknowledges it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub inherited_from: Option<String>,
}

impl Damage {
    /// Applies the list of the engine of `epoch`. `run` is the volume's latest scrub.
    pub fn apply_engine_list(&mut self, epoch: u64, offsets: &[u64], run: u64) {
        self.lost
            .retain(|offset, seen| seen.epoch != Some(epoch) || offsets.contains(offset));
        for offset in offsets {
            if let Some(seen) = self.sighting(*offset).filter(|seen| seen.epoch != Some(epoch)) {
                *seen = Sighting {
                    run,
                    epoch: Some(epoch),
                };
            }
        }
    }

    pub(crate) fn apply_scrub_report(&mut self, task: ScrubTask, report: &ScrubReport) {
        let run = report.run.0;
        // The cursor never passes the findings of its own report, so this makes room for them.
        self.lost
            .retain(|offset, seen| seen.run >= run || *offset >= report.cursor);
        for finding in report.findings.iter().filter(|one| !task.should_repair(one)) {
            if finding.authoritative.is_some() {
                self.replicas
                    .extend(finding.unreadable.iter().map(|replica| (*replica, run)));
                continue;
            }
            for sector in (0..finding.length / SECTOR).take(MAX_LOST_SECTORS) {
                if let Some(seen) = self.sighting(finding.offset.saturating_add(sector * SECTOR)) {
                    seen.run = run;
                }
            }
        }
        if report.end == Some(ScrubEnd::Complete) {
            self.replicas.retain(|_, seen| *seen >= run);
        }
    }

    /// A repair says nothing about the data that the scrub has not reached.
    pub(crate) fn track_unchecked(&mut self, report: &ScrubReport) {
        for finding in &report.findings {
            self.unchecked
                .extend(finding.unreadable.iter().chain(&finding.mismatched));
        }
        if report.end == Some(ScrubEnd::Complete) {
            self.unchecked.clear();
        }
    }

    /// Lists the lost sectors of the snapshot that the data comes from, until a scrub after `run` has passed them.
    pub(crate) fn inherit(&mut self, loss: &Loss, run: u64) {
        for offset in &loss.sectors {
            if let Some(seen) = self.sighting(*offset) {
                *seen = Sighting { run, epoch: None };
            }
        }
    }

    fn sighting(&mut self, offset: u64) -> Option<&mut Sighting> {
        let fits = self.lost.len() < MAX_LOST_SECTORS || self.lost.contains_key(&offset);
        fits.then(|| self.lost.entry(offset).or_default())
    }
}

/// When a sector was last found to be lost.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Sighting {
    /// The volume's scrub run at that time. A later run that passes the sector shows that it is good.
    pub run: u64,
    /// The epoch of the engine that lists it. That engine drops it from its list when it is overwritten.
    pub epoch: Option<u64>,
}

/// A snapshot replica that is being verified or is damaged.
#[derive(Clone, PartialEq, Eq, Debug, Deserialize)]
pub struct SnapshotCheck {
    /// Snapshot ID.
    pub snapshot: SnapshotId,
    /// Snapshot name.
    pub name: String,
    /// The number of the snapshot replica.
    pub replica: ReplicaId,
    /// The node that holds it.
    pub node: String,
    /// Index of the log entry that requested the verification.
    pub run: u64,
    /// Read rate limit in bytes per second.
    pub rate: u64,
    /// The result so far.
    pub state: CheckState,
}

/// What is known about the data of a snapshot replica. The default is that nothing is wrong.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct CheckState {
    /// The verification has not ended.
    pub pending: bool,
    /// Number of damaged sectors.
    pub damaged: u64,
    /// The offsets of the first of them.
    pub offsets: Vec<u64>,
}

impl CheckState {
    /// Its damaged sectors, if it has any.
    pub fn loss(&self) -> Option<Loss> {
        (self.damaged > 0).then(|| Loss {
            sectors: self.offsets.iter().copied().collect(),
            is_complete: self.damaged <= self.offsets.len() as u64,
        })
    }
}

/// What is known about a snapshot replica. The default is that nothing is wrong.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CopyCondition {
    /// The result of its last verification.
    pub check: CheckState,
    /// It was rebuilt from another snapshot replica.
    pub is_copy: bool,
    /// Its disk may have been rolled back to an earlier attempt of the snapshot (S6).
    pub is_outdated: bool,
}

/// The sectors that some data lacks. The default is a loss of unknown extent.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Loss {
    /// The offsets that are known.
    pub sectors: BTreeSet<u64>,
    /// Whether these are all.
    pub is_complete: bool,
}

impl Loss {
    /// The loss that a list of at most [`MAX_LOST_SECTORS`] offsets describes.
    pub fn listed(sectors: BTreeSet<u64>) -> Option<Self> {
        let is_complete = sectors.len() < MAX_LOST_SECTORS;
        (!sectors.is_empty()).then_some(Self { sectors, is_complete })
    }

    /// Whether data with this loss has every good sector of data with the `other` loss.
    pub fn is_within(&self, other: &Self) -> bool {
        self.is_complete && self.sectors.is_subset(&other.sectors)
    }

    /// What no replica of a snapshot has. `inherited` was lost when it was taken, and `found` has the check of each.
    pub(crate) fn of_snapshot(inherited: &BTreeSet<u64>, found: &[&CheckState]) -> Option<Self> {
        let known = Self::listed(inherited.clone());
        let each: Option<Vec<Self>> = found.iter().map(|check| check.loss()).collect();
        let common = each.into_iter().flatten().reduce(|one, other| Self {
            sectors: &one.sectors & &other.sectors,
            is_complete: one.is_complete && other.is_complete,
        });
        let Some(common) = common else { return known };
        let sectors = &common.sectors | inherited;
        let is_counted = found.iter().any(|check| check.damaged <= sectors.len() as u64);
        let is_complete = known.is_none_or(|known| known.is_complete) && (common.is_complete || is_counted);
        (!is_complete || !sectors.is_empty()).then_some(Self { sectors, is_complete })
    }
}

/// Formats a number of sectors for a message.
pub fn format_sectors(count: u64) -> String {
    format!("{count} sector{}", if count == 1 { "" } else { "s" })
}
