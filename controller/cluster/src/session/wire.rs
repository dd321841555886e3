//! Conversion between catalogue rows and the messages of `satellite.proto`.

use std::collections::BTreeMap;
use std::str::FromStr;

use stor_catalogue::node::{Probe, ReportedNodeInfo};
use stor_catalogue::volume::eject_reason;
use stor_proto::satellite as proto;
use stor_replication::ids::{ConfigSeq, Epoch, Milestone, ReplicaId, ScrubRun, SnapshotId, View, VolumeId};
use stor_replication::scrub::{Finding, ScrubEnd, ScrubReport};
use stor_replication::volume_row::{
    Change, MAX_REPLICAS, Rejection, SnapshotFailReason, SyncState, VolumeRow,
};
use thiserror::Error;
use uuid::Uuid;

/// The `host:port` of each node's replica server.
pub type Addresses = BTreeMap<String, String>;

/// A protocol violation in a message from a satellite.
#[derive(Debug, Error, PartialEq, Eq)]
pub enum Malformed {
    /// The volume id is not a valid UUID.
    #[error("invalid volume id {0:?}")]
    VolumeId(String),
    /// The snapshot id is not a valid UUID.
    #[error("invalid snapshot id {0:?}")]
    SnapshotId(String),
    /// The reason for an ejection, a snapshot failure or the end of a scrub is unknown.
    #[error("unknown reason {0:?}")]
    Reason(String),
    /// A scrub report exceeds the limit for findings or for replicas per finding.
    #[error("the scrub report has too many findings")]
    TooManyFindings,
    /// The request has no payload that this version can decode.
    #[error("the request is empty or not supported by this version")]
    Empty,
}

/// Encodes a volume row for an engine.
pub fn volume(row: &VolumeRow, name: &str, addresses: &Addresses) -> proto::Volume {
    let members = row
        .replicas
        .iter()
        .map(|(replica, member)| {
            let (in_sync, since, reason) = match member.state {
                SyncState::InSync => (true, None, String::new()),
                SyncState::Stale { since, reason } => (false, since, reason.to_string()),
            };
            proto::VolumeReplica {
                replica: replica.0,
                node: member.node.clone(),
                address: addresses.get(&member.node).cloned().unwrap_or_default(),
                in_sync,
                ever_in_sync: member.joined.is_some(),
                since_config: since.map_or(0, |config| config.0),
                reason,
                joined_config: member.joined.map_or(0, |config| config.0),
                leaving: member.pending_removal,
                milestone: member.milestone.0,
            }
        })
        .collect();
    proto::Volume {
        volume_id: row.volume.to_string(),
        name: name.to_owned(),
        size_bytes: row.size,
        revision: row.revision,
        epoch: row.view.epoch.0,
        config: row.view.config.0,
        owner: row.owner.clone().unwrap_or_default(),
        clean: row.clean,
        clean_before: row.clean_before,
        lineage: row.lineage.to_string(),
        min_in_sync: u32::from(row.min_in_sync),
        members,
        // The caller fills in the attach token and the `blank` flag.
        attach_token: Vec::new(),
        blank: false,
    }
}

/// Parses a volume id.
pub(crate) fn volume_id(text: &str) -> Result<VolumeId, Malformed> {
    Uuid::from_str(text)
        .map(VolumeId)
        .map_err(|_| Malformed::VolumeId(text.chars().take(80).collect()))
}

/// Parses a snapshot id.
pub(crate) fn snapshot_id(text: &str) -> Result<SnapshotId, Malformed> {
    Uuid::from_str(text)
        .map(SnapshotId)
        .map_err(|_| Malformed::SnapshotId(truncate(text)))
}

fn truncate(text: &str) -> String {
    text.chars().take(80).collect()
}

fn snapshot_failure(word: &str) -> Option<SnapshotFailReason> {
    use SnapshotFailReason::{DiskFailed, Interrupted, NoSpace, NotSupported, Stopped, TimedOut};
    [TimedOut, Interrupted, NotSupported, NoSpace, DiskFailed, Stopped]
        .into_iter()
        .find(|failure| failure.to_string() == word)
}

/// Decodes the change that a node requests. `caller` is the node of the session, so no node can act for
/// another.
pub fn change(request: &proto::ChangeView, caller: &str) -> Result<(VolumeId, Change), Malformed> {
    use proto::change_view::Change as Proposal;
    let view = |epoch, config| View {
        epoch: Epoch(epoch),
        config: ConfigSeq(config),
    };
    let change = match request.change.as_ref().ok_or(Malformed::Empty)? {
        Proposal::Restart(restart) => Change::Restart {
            owner: caller.to_owned(),
            expect: Epoch(restart.expect_epoch),
        },
        Proposal::Detach(detach) => Change::Detach {
            expect: Epoch(detach.expect_epoch),
            clean: detach.clean,
            milestone: Milestone(detach.milestone),
        },
        Proposal::Remove(remove) => Change::Remove {
            expect: view(remove.expect_epoch, remove.expect_config),
            milestone: Milestone(remove.milestone),
            members: remove
                .members
                .iter()
                .map(|member| {
                    let reason = eject_reason(&member.reason)
                        .ok_or_else(|| Malformed::Reason(member.reason.chars().take(80).collect()))?;
                    Ok((ReplicaId(member.replica), reason))
                })
                .collect::<Result<_, Malformed>>()?,
        },
        Proposal::Add(add) => Change::Add {
            expect: view(add.expect_epoch, add.expect_config),
            member: ReplicaId(add.replica),
            size: add.size_bytes,
        },
        Proposal::SnapshotReady(ready) => Change::SnapshotReady {
            expect: view(ready.expect_epoch, ready.expect_config),
            snapshot: snapshot_id(&ready.snapshot_id)?,
            members: ready.replicas.iter().copied().map(ReplicaId).collect(),
            copying: ready.copying.iter().copied().map(ReplicaId).collect(),
        },
        Proposal::SnapshotFailed(failed) => Change::SnapshotFailed {
            expect: Epoch(failed.expect_epoch),
            snapshot: snapshot_id(&failed.snapshot_id)?,
            reason: snapshot_failure(&failed.reason)
                .ok_or_else(|| Malformed::Reason(truncate(&failed.reason)))?,
            replica: failed.replica.map(ReplicaId),
        },
        Proposal::Scrubbed(scrubbed) => Change::Scrubbed {
            expect: Epoch(scrubbed.expect_epoch),
            report: scrub_report(scrubbed)?,
        },
    };
    Ok((volume_id(&request.volume_id)?, change))
}

/// Maximum number of findings in one report: the number of sectors in a block.
const MAX_FINDINGS: usize = 16;

fn scrub_report(scrubbed: &proto::Scrubbed) -> Result<ScrubReport, Malformed> {
    let saturate = |number: u32| u8::try_from(number).unwrap_or(u8::MAX);
    let numbers = |replicas: &[u32]| replicas.iter().copied().map(ReplicaId).collect();
    let finding = |one: &proto::ScrubFinding| Finding {
        offset: one.offset,
        length: one.length,
        mismatched: numbers(&one.wrong),
        unreadable: numbers(&one.unreadable),
        authoritative: one.authoritative.map(ReplicaId),
        agreeing: saturate(one.agree),
        readable: saturate(one.compared),
    };
    let within_limit = |one: &proto::ScrubFinding| one.wrong.len().max(one.unreadable.len()) <= MAX_REPLICAS;
    if scrubbed.findings.len() > MAX_FINDINGS || !scrubbed.findings.iter().all(within_limit) {
        return Err(Malformed::TooManyFindings);
    }
    Ok(ScrubReport {
        run: ScrubRun(scrubbed.run),
        reports: scrubbed.reports,
        cursor: scrubbed.cursor,
        findings: scrubbed.findings.iter().map(finding).collect(),
        repaired: scrubbed.repaired,
        unrepaired: scrubbed.unrepaired,
        end: match scrubbed.end.as_str() {
            "" => None,
            end => Some(ScrubEnd::from_name(end).ok_or_else(|| Malformed::Reason(truncate(end)))?),
        },
    })
}

/// The wire code of a rejection.
pub fn rejection_code(rejection: &Rejection) -> &'static str {
    match rejection {
        Rejection::Attached { .. } => "attached",
        Rejection::NotAttached => "not-attached",
        Rejection::NotOwner { .. } => "not-owner",
        Rejection::ViewChanged { .. } => "view-changed",
        Rejection::TooFewInSync { .. } => "too-few-in-sync",
        Rejection::NoSuchReplica { .. } => "no-such-replica",
        Rejection::SnapshotIncomplete { .. } => "snapshot-incomplete",
        Rejection::NoSuchSnapshot { .. } => "no-such-snapshot",
        Rejection::NoSuchScrub { .. } => "no-such-scrub",
        Rejection::NothingToDo { .. } => "nothing-to-do",
        Rejection::TooManyReplicas { .. } => "too-many-replicas",
        Rejection::TooSmall { .. } => "too-small",
        Rejection::CannotShrink { .. } => "smaller",
    }
}

/// Maximum stored lengths of the strings in a hello, in characters: an address with a DNS name, a short
/// identifier, and a remedy.
const MAX_FIELD_LENGTHS: (usize, usize, usize) = (300, 64, 1000);
/// Maximum number of stored transports. Four exist.
const MAX_TRANSPORTS: usize = 8;

/// The registration data in a node's hello, truncated to the limits for the catalogue.
pub fn registration_data(hello: &proto::Hello) -> ReportedNodeInfo {
    let (address, word, sentence) = MAX_FIELD_LENGTHS;
    let truncated = |text: &str, max_chars| text.chars().take(max_chars).collect::<String>();
    ReportedNodeInfo {
        data_address: (!hello.data_address.is_empty()).then(|| truncated(&hello.data_address, address)),
        version: truncated(&hello.version, word),
        boot_id: truncated(&hello.boot_id, word),
        rejoins: stor_proto::Features::shared_with(hello.features).contains(stor_proto::Features::REJOIN),
        transports: hello
            .transports
            .iter()
            .take(MAX_TRANSPORTS)
            .map(|probe| Probe {
                name: truncated(&probe.name, word),
                available: probe.available,
                remedy: truncated(&probe.remedy, sentence),
            })
            .collect(),
    }
}
