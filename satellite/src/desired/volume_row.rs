//! Conversion of a volume's catalogue row between the wire format ([`proto::Volume`]) and the replication
//! core's type ([`VolumeRow`]). All validation of incoming rows happens here.

use std::collections::BTreeMap;

use serde_json::Value;
use stor_attach_token::AttachToken;
use stor_proto::satellite as proto;
use stor_replication::ids::{ConfigSeq, Epoch, Lineage, Milestone, ReplicaId, SnapshotId, View, VolumeId};
use stor_replication::range::{MAX_VOLUME, SECTOR};
use stor_replication::scrub::{Finding, ScrubReport};
use stor_replication::volume_row::{
    Change, EjectReason, MAX_REPLICAS, Rejection, ReplicaEntry, SyncState, VolumeRow, decide,
};
use thiserror::Error;
use uuid::Uuid;

/// A volume's row and the addresses of its replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Volume {
    /// The volume's name.
    pub name: String,
    /// The catalogue row.
    pub row: VolumeRow,
    /// `host:port` of each replica's server, where known.
    pub addresses: Vec<(ReplicaId, String)>,
    /// The attach token for the row's epoch. Empty unless the volume is attached on this node.
    pub attach_token: AttachToken,
    /// The volume was unformatted when the row was sent, and may have been used since. Once false, it stays
    /// false for the epoch.
    pub blank: bool,
}

/// An invalid value in a controller's message.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum RowError {
    /// A field is not a valid UUID.
    #[error("{field} {text:?} is not a UUID")]
    NotAUuid {
        /// The name of the field.
        field: &'static str,
        /// The invalid value.
        text: String,
    },
    /// A required field is missing.
    #[error("{field} is missing")]
    Absent {
        /// The name of the field.
        field: &'static str,
    },
    /// The row has too many replicas, or lists a replica twice.
    #[error("volume {volume} lists {count} replicas; at most {MAX_REPLICAS} are allowed, without duplicates")]
    Replicas {
        /// The volume.
        volume: VolumeId,
        /// The number of replicas in the message.
        count: usize,
    },
    /// A signing key has the wrong length.
    #[error("a controller's signing key has {bytes} bytes, but an Ed25519 key must have 32")]
    Key {
        /// The key's length in bytes.
        bytes: usize,
    },
    /// A number is out of range.
    #[error("{field} has the invalid value {number}")]
    OutOfRange {
        /// The name of the field.
        field: &'static str,
        /// The invalid value.
        number: u64,
    },
    /// An unrecognized value, probably from a newer release.
    #[error("{field} {text:?} is not supported by this satellite")]
    Unknown {
        /// The name of the field.
        field: &'static str,
        /// The unrecognized value.
        text: String,
    },
}

/// Parses a volume ID.
pub fn volume_id(text: &str) -> Result<VolumeId, RowError> {
    uuid("volume id", text).map(VolumeId)
}

/// Parses a snapshot ID.
pub fn snapshot_id(text: &str) -> Result<SnapshotId, RowError> {
    uuid("snapshot id", text).map(SnapshotId)
}

/// Parses a lineage.
pub fn lineage(text: &str) -> Result<Lineage, RowError> {
    uuid("lineage", text).map(Lineage)
}

fn uuid(field: &'static str, text: &str) -> Result<Uuid, RowError> {
    Uuid::parse_str(text).map_err(|_| RowError::NotAUuid {
        field,
        text: text.to_owned(),
    })
}

/// Validates a volume size.
pub fn size(bytes: u64) -> Result<u64, RowError> {
    if bytes == 0 || bytes > MAX_VOLUME || !bytes.is_multiple_of(SECTOR) {
        return Err(RowError::OutOfRange {
            field: "the volume size",
            number: bytes,
        });
    }
    Ok(bytes)
}

impl TryFrom<proto::Volume> for Volume {
    type Error = RowError;

    fn try_from(from: proto::Volume) -> Result<Self, RowError> {
        let volume = volume_id(&from.volume_id)?;
        let count = from.members.len();
        let mut replicas = BTreeMap::new();
        let mut addresses = Vec::new();
        for member in from.members {
            let replica = ReplicaId(member.replica);
            if !member.address.is_empty() {
                addresses.push((replica, member.address.clone()));
            }
            replicas.insert(replica, self::member(member)?);
        }
        if replicas.len() != count || count > MAX_REPLICAS {
            return Err(RowError::Replicas { volume, count });
        }
        let row = VolumeRow {
            volume,
            size: size(from.size_bytes)?,
            revision: from.revision,
            view: View {
                epoch: Epoch(from.epoch),
                config: ConfigSeq(from.config),
            },
            owner: (!from.owner.is_empty()).then_some(from.owner),
            clean: from.clean,
            clean_before: from.clean_before,
            lineage: lineage(&from.lineage)?,
            min_in_sync: u8::try_from(from.min_in_sync).map_err(|_| RowError::OutOfRange {
                field: "min_in_sync",
                number: from.min_in_sync.into(),
            })?,
            replicas,
        };
        Ok(Self {
            name: from.name,
            row,
            addresses,
            attach_token: AttachToken::new(from.attach_token),
            blank: from.blank,
        })
    }
}

fn member(from: proto::VolumeReplica) -> Result<ReplicaEntry, RowError> {
    let state = if from.in_sync {
        SyncState::InSync
    } else {
        SyncState::Stale {
            since: from.ever_in_sync.then_some(ConfigSeq(from.since_config)),
            reason: eject_reason(&from.reason)?,
        }
    };
    Ok(ReplicaEntry {
        node: from.node,
        joined: from.ever_in_sync.then_some(ConfigSeq(from.joined_config)),
        state,
        pending_removal: from.leaving,
        milestone: Milestone(from.milestone),
    })
}

fn eject_reason(text: &str) -> Result<EjectReason, RowError> {
    serde_json::from_value(Value::String(text.to_owned())).map_err(|_| RowError::Unknown {
        field: "the out-of-sync reason",
        text: text.to_owned(),
    })
}

/// Encodes a change as a request message.
pub fn change_message(volume: VolumeId, change: &Change) -> Result<proto::ChangeView, RowError> {
    use proto::change_view::Change as Message;
    let change = match change {
        Change::Restart { expect, .. } => Message::Restart(proto::Restart {
            expect_epoch: expect.0,
        }),
        Change::Detach {
            expect,
            clean,
            milestone,
        } => Message::Detach(proto::Detach {
            expect_epoch: expect.0,
            milestone: milestone.0,
            clean: *clean,
        }),
        Change::Remove {
            expect,
            members,
            milestone,
        } => Message::Remove(proto::Remove {
            milestone: milestone.0,
            expect_epoch: expect.epoch.0,
            expect_config: expect.config.0,
            members: members
                .iter()
                .map(|(replica, reason)| proto::Ejected {
                    replica: replica.0,
                    reason: reason.to_string(),
                })
                .collect(),
        }),
        Change::Add { expect, member, size } => Message::Add(proto::Add {
            expect_epoch: expect.epoch.0,
            expect_config: expect.config.0,
            replica: member.0,
            size_bytes: *size,
        }),
        Change::SnapshotReady {
            expect,
            snapshot,
            members,
            copying,
        } => Message::SnapshotReady(proto::SnapshotReady {
            expect_epoch: expect.epoch.0,
            expect_config: expect.config.0,
            snapshot_id: snapshot.to_string(),
            replicas: members.iter().map(|replica| replica.0).collect(),
            copying: copying.iter().map(|replica| replica.0).collect(),
        }),
        Change::SnapshotFailed {
            expect,
            snapshot,
            reason: why,
            replica,
        } => Message::SnapshotFailed(proto::SnapshotFailed {
            expect_epoch: expect.0,
            snapshot_id: snapshot.to_string(),
            reason: why.to_string(),
            replica: replica.map(|replica| replica.0),
        }),
        Change::Scrubbed { expect, report } => Message::Scrubbed(scrubbed(expect.0, report)),
        Change::Attach { .. }
        | Change::Place { .. }
        | Change::RequestRemoval { .. }
        | Change::Grow { .. } => {
            return Err(RowError::Unknown {
                field: "the change",
                text: "controller-only change".to_owned(),
            });
        }
    };
    Ok(proto::ChangeView {
        volume_id: volume.to_string(),
        change: Some(change),
        lost_offsets: Vec::new(),
    })
}

fn scrubbed(expect_epoch: u64, report: &ScrubReport) -> proto::Scrubbed {
    let numbers = |replicas: &[ReplicaId]| replicas.iter().map(|replica| replica.0).collect();
    let finding = |one: &Finding| proto::ScrubFinding {
        offset: one.offset,
        length: one.length,
        wrong: numbers(&one.mismatched),
        unreadable: numbers(&one.unreadable),
        authoritative: one.authoritative.map(|replica| replica.0),
        agree: u32::from(one.agreeing),
        compared: u32::from(one.readable),
    };
    proto::Scrubbed {
        expect_epoch,
        run: report.run.0,
        reports: report.reports,
        cursor: report.cursor,
        findings: report.findings.iter().map(finding).collect(),
        repaired: report.repaired,
        unrepaired: report.unrepaired,
        end: match report.end {
            None => "",
            Some(end) => end.as_str(),
        }
        .to_owned(),
    }
}

/// Reconstructs why a change was rejected from the row in the response. The response carries only a code. The
/// controller runs the same decision function, so running it again yields the same rejection with all its
/// fields.
pub fn rejection(row: &VolumeRow, change: &Change) -> Rejection {
    match decide(row, change) {
        Err(reason) => reason,
        // The row in the response is newer than the row on which the change was rejected.
        Ok(_) => Rejection::ViewChanged {
            expected: expected_view(row, change),
            current: row.view,
        },
    }
}

fn expected_view(row: &VolumeRow, change: &Change) -> View {
    match change {
        Change::Remove { expect, .. } | Change::Add { expect, .. } | Change::SnapshotReady { expect, .. } => {
            *expect
        }
        Change::Attach { expect, .. }
        | Change::Restart { expect, .. }
        | Change::Detach { expect, .. }
        | Change::SnapshotFailed { expect, .. }
        | Change::Scrubbed { expect, .. } => View {
            epoch: *expect,
            config: row.view.config,
        },
        Change::Place { .. } | Change::RequestRemoval { .. } | Change::Grow { .. } => row.view,
    }
}
