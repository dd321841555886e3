//! The node's desired state, as last sent by the controllers.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use stor_attach_token::{Keyring, PublicKey, TrustedKey};
use stor_name::TransportKind;
use stor_proto::satellite as proto;
use stor_replication::engine::{SnapshotTask, Timeouts};
use stor_replication::ids::{Lineage, ReplicaId, ScrubRun, VolumeId};
use stor_replication::metadata_format::DataFormat;
use stor_replication::pool_queue::Terms;
use stor_replication::scrub::ScrubTask;
use stor_satellite_control::engine_control::{Limits, SecondaryAttachment};
use stor_satellite_storage::pool::disk::fingerprint::{Fingerprint, WipeConfirmation};
use stor_satellite_storage::pool::disk::identity::Identity;
use stor_satellite_storage::pool::lvm::growth::Extension;
use stor_satellite_storage::pool::lvm::{Device, ThinSpec};
use stor_satellite_storage::pool::snapshots::SnapshotReplicaKey;
use stor_satellite_storage::pool::staged::Base;
use stor_satellite_storage::pool::{Kind, PoolSpec};
use uuid::Uuid;

use crate::gateway::DesiredTarget;
use snapshots::{DesiredSnapshotReplica, Source};
use volume_row::{RowError, Volume};

pub(crate) mod by_volume;
mod retained;
pub mod snapshots;
mod stale;
mod store;
pub mod volume_row;

pub use store::{Accepted, Store, StoreError};

/// The complete desired state of a node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Desired {
    /// The catalogue revision.
    pub revision: u64,
    /// The pools, by name.
    pub pools: BTreeMap<String, PoolSpec>,
    /// The revision of each pool's spec, so that a status report can name the spec that it refers to.
    pub pool_revisions: BTreeMap<String, u64>,
    /// Pools whose previous storage is to be abandoned.
    pub replaced_pools: BTreeSet<String>,
    /// Pools that have been ready before, each with its ID if the catalogue has one.
    pub established_pools: BTreeMap<String, Option<Uuid>>,
    /// The extensions to perform, by pool name.
    pub pool_extensions: BTreeMap<String, Extension>,
    /// Replicas to serve, create or delete.
    pub replicas: BTreeMap<(VolumeId, ReplicaId), DesiredReplica>,
    /// Snapshot replicas to keep or delete.
    pub snapshot_replicas: BTreeMap<SnapshotReplicaKey, DesiredSnapshotReplica>,
    /// Engines to run or stop.
    pub engines: BTreeMap<VolumeId, DesiredEngine>,
    /// The keys with which replicas verify attach tokens.
    pub keys: Keyring,
    /// The catalogue's timeline. Revisions from different timelines are not comparable.
    pub timeline: String,
    /// The catalogue was restored or has unverified rows, so the node reports the full contents of its pools.
    pub recovering: bool,
    /// The cluster ID, or empty in a state that an old release has saved.
    pub cluster: String,
    /// Data connections may be unencrypted.
    pub plain: bool,
}

/// A replica that the node should hold or delete.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DesiredReplica {
    /// The volume's name.
    pub volume_name: String,
    /// The pool that holds the replica.
    pub pool: String,
    /// The size in bytes.
    pub size: u64,
    /// The lineage that the replica must belong to.
    pub lineage: Lineage,
    /// What the node should do with the replica.
    pub action: ReplicaAction,
    /// The snapshot that a new replica is cloned from. Without one, it starts empty.
    pub source: Option<Source>,
    /// Data in its pool with which the replica may share blocks during its first resync.
    pub relative: Option<Base>,
    /// A backup job or an import provides the data of the new replica.
    pub awaits_data: bool,
    /// A replica that such a job fills is ready before it is full.
    pub serves_early: bool,
    /// The phase of that import.
    pub import: Option<ImportPhase>,
    /// The format to record in the superblock.
    pub format: Option<DataFormat>,
    /// Whether the replica should have checksums. With `None`, it keeps its mode.
    pub checksums: Option<bool>,
    /// Its volume's share of the pool, and its limits.
    pub terms: Terms,
}

/// The phase of the import that fills a replica.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum ImportPhase {
    /// The client is sending data.
    Receiving,
    /// The client has sent all data.
    Sent {
        /// The content checksum that the replica must have.
        checksum: String,
    },
}

/// What the node should do with a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplicaAction {
    /// Serve the replica, which must already exist.
    Serve,
    /// Serve the replica, and create it first if it has never existed. With `in_sync`, it starts in the
    /// in-sync set.
    Create {
        /// The volume is new, so all of its replicas are empty and therefore identical.
        in_sync: bool,
    },
    /// Delete the replica.
    Delete,
}

/// An engine that the node should run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DesiredEngine {
    /// How clients access the volume.
    pub transport: TransportKind,
    /// Reject writes.
    pub read_only: bool,
    /// The rate limits for this node's clients.
    pub limits: Limits,
    /// How long the engine waits for a replica.
    pub timeouts: Timeouts,
    /// The logical sector size in bytes.
    pub sector_size: u32,
    /// The wrapped data key, if the volume is encrypted and the engine has clients.
    pub wrapped_key: Option<String>,
    /// See [`Desired::plain`].
    pub plain: bool,
    /// Drain, flush, exit and release the attachment.
    pub stop: bool,
    /// The snapshot to create now.
    pub snapshot: Option<SnapshotTask>,
    /// The request to freeze the file system for a snapshot.
    pub freeze: Option<proto::Freeze>,
    /// The scrub to run or continue.
    pub scrub: Option<ScrubTask>,
    /// The permanent ID of the attachment.
    pub attachment: u64,
    /// This is a secondary attachment: the engine forwards its I/O to the primary on another node.
    pub forwards: bool,
    /// The secondary attachments that this engine serves as primary.
    pub secondaries: Vec<SecondaryAttachment>,
    /// A request to replace the engine with one of another build.
    pub change: Option<EngineChange>,
    /// The name of the device's DRBD link. It is a LINSTOR name of the volume.
    pub drbd_name: Option<String>,
    /// The type of file system to create if the volume has never been used. Set only with `drbd_name`.
    pub filesystem: Option<String>,
    /// The target that exports the device.
    pub target: Option<DesiredTarget>,
    /// The volume to serve.
    pub volume: Volume,
}

/// A request to hand an attachment over to an engine of another build.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EngineChange {
    /// Identifies the request, which is handled once.
    pub serial: u64,
    /// The build to run.
    pub target: Target,
}

/// The build that an [`EngineChange`] selects.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Target {
    /// The satellite's own build: an upgrade.
    Current,
    /// The build that the engine ran before its upgrade: a rollback.
    Previous,
}

impl TryFrom<proto::Desired> for Desired {
    type Error = RowError;

    fn try_from(from: proto::Desired) -> Result<Self, RowError> {
        let mut desired = Self {
            revision: from.revision,
            timeline: from.timeline,
            recovering: from.keep,
            cluster: from.cluster,
            plain: from.plain_data,
            ..Self::default()
        };
        for mut pool in from.pools {
            if !pool.create {
                desired
                    .established_pools
                    .insert(pool.name.clone(), pool.id.parse().ok());
            }
            let extension = pool.extension.take().map(|extension| Extension {
                revision: extension.revision,
                devices: extension.devices.into_iter().map(device).collect(),
                size: extension.capacity_bytes,
            });
            desired
                .pool_extensions
                .extend(extension.map(|extension| (pool.name.clone(), extension)));
            desired
                .replaced_pools
                .extend(pool.replaces.then(|| pool.name.clone()));
            desired.pool_revisions.insert(pool.name.clone(), pool.revision);
            desired.pools.insert(pool.name.clone(), decode_pool(pool)?);
        }
        for replica in from.replicas {
            let key = (
                volume_row::volume_id(&replica.volume_id)?,
                ReplicaId(replica.replica),
            );
            desired.replicas.insert(key, decode_replica(replica)?);
        }
        for copy in from.snapshots {
            let (key, copy) = snapshots::decode(copy)?;
            desired.snapshot_replicas.insert(key, copy);
        }
        for engine in from.engines {
            let engine = decode_engine(engine, from.plain_data)?;
            desired.engines.insert(engine.volume.row.volume, engine);
        }
        let keys: Result<_, RowError> = from.keys.into_iter().map(trusted_key).collect();
        desired.keys = Keyring::new(keys?);
        Ok(desired)
    }
}

fn decode_pool(from: proto::Pool) -> Result<PoolSpec, RowError> {
    let (path, kind) = match from.kind.as_str() {
        "file" => (PathBuf::from(from.path), Kind::File),
        "lvm-thin" => {
            let Some((group, pool)) = from.path.split_once('/') else {
                return Err(RowError::Unknown {
                    field: "the volume group and thin pool",
                    text: from.path,
                });
            };
            let thin = ThinSpec {
                group: lvm_name(group)?,
                pool: lvm_name(pool)?,
                devices: from.devices.into_iter().map(device).collect(),
                create: from.create,
                adopt: from.adopt,
            };
            (Path::new("/dev").join(group).join(pool), Kind::Thin(thin))
        }
        _ => {
            return Err(RowError::Unknown {
                field: "the pool kind",
                text: from.kind,
            });
        }
    };
    Ok(PoolSpec {
        name: from.name,
        path,
        kind,
    })
}

/// Validates an LVM name. A valid name cannot be mistaken for a command-line option or a path.
fn lvm_name(text: &str) -> Result<String, RowError> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"+_.-".contains(&byte);
    let valid = !text.is_empty() && text.len() <= 127 && text.bytes().all(is_allowed);
    if !valid || text.starts_with(['-', '.']) {
        return Err(RowError::Unknown {
            field: "the volume group or thin pool name",
            text: text.to_owned(),
        });
    }
    Ok(text.to_owned())
}

fn device(from: proto::PoolDevice) -> Device {
    Device {
        path: from.path,
        size: from.size_bytes,
        model: from.model,
        serial: from.serial,
        identity: from.identity.map(|identity| Identity {
            wwid: identity.wwid,
            boot: identity.boot_id,
            number: identity.number,
        }),
        wipe_confirmation: from.wipe_confirmation.map(|consent| WipeConfirmation {
            description: consent.confirmed_reason,
            fingerprint: Fingerprint::from_text(consent.fingerprint),
        }),
    }
}

fn trusted_key(from: proto::SigningKey) -> Result<TrustedKey, RowError> {
    let bytes = from.public.len();
    let key = from.public.try_into().map_err(|_| RowError::Key { bytes })?;
    Ok(TrustedKey {
        key: PublicKey(key),
        retired: from.retired,
    })
}

fn decode_replica(from: proto::Replica) -> Result<DesiredReplica, RowError> {
    let source = from.source.as_ref().map(snapshots::source).transpose()?;
    Ok(DesiredReplica {
        source,
        relative: from.relative.as_ref().map(snapshots::relative).transpose()?,
        awaits_data: from.awaits_data && !from.delete,
        serves_early: from.serves_early,
        import: from
            .import
            .filter(|_| from.awaits_data && !from.delete)
            .map(|proto::Import { checksum }| {
                if checksum.is_empty() {
                    ImportPhase::Receiving
                } else {
                    ImportPhase::Sent { checksum }
                }
            }),
        format: from
            .format
            .and_then(|format| DataFormat::new(format.sector_size, format.wrapped_key)),
        checksums: from.checksums,
        terms: from.terms.map_or_default(|terms| Terms {
            tenant: (!terms.tenant.is_empty()).then(|| terms.tenant.into()),
            total: [terms.total_iops, terms.total_bytes_per_second],
            ceiling: [terms.ceiling_iops, terms.ceiling_bytes_per_second],
            copies: terms.copies,
            is_resyncing: terms.is_resyncing,
        }),
        volume_name: from.volume_name,
        pool: from.pool,
        size: volume_row::size(from.size_bytes)?,
        lineage: volume_row::lineage(&from.lineage)?,
        action: match (from.delete, from.create || from.awaits_data) {
            (true, _) => ReplicaAction::Delete,
            (false, true) => ReplicaAction::Create {
                in_sync: from.in_sync,
            },
            (false, false) => ReplicaAction::Serve,
        },
    })
}

fn decode_engine(from: proto::Engine, plain: bool) -> Result<DesiredEngine, RowError> {
    let Some(transport) = TransportKind::from_name(&from.transport) else {
        return Err(RowError::Unknown {
            field: "the transport",
            text: from.transport,
        });
    };
    let volume = from.volume.ok_or(RowError::Absent {
        field: "the volume of an engine",
    })?;
    let snapshot = match from.snapshot_id.as_str() {
        "" => None,
        id => Some(SnapshotTask {
            snapshot: volume_row::snapshot_id(id)?,
            hold: from.snapshot_hold,
        }),
    };
    let scrub = from.scrub.map(|scrub| ScrubTask {
        run: ScrubRun(scrub.run),
        from: scrub.from,
        reports: scrub.reports,
        found: scrub.found,
        rate: scrub.rate,
        repair: scrub.repair,
        accept: scrub.accept,
        prefer: scrub.prefer.map(ReplicaId),
    });
    let secondary = |secondary: proto::Secondary| SecondaryAttachment {
        node: secondary.node,
        attachment: secondary.attachment,
        read_only: secondary.read_only,
    };
    // A target of a later release is ignored, so that the rest of the desired state still applies.
    let change = from.change.and_then(|change| {
        let target = match change.target() {
            proto::EngineTarget::Unspecified => return None,
            proto::EngineTarget::Current => Target::Current,
            proto::EngineTarget::Previous => Target::Previous,
        };
        let serial = change.serial;
        Some(EngineChange { serial, target })
    });
    // Any other name could take the link of another volume, or leave the directory.
    let drbd_name = Some(from.drbd_name).filter(|name| stor_name::linstor::is_name_of(name, &volume.name));
    Ok(DesiredEngine {
        filesystem: Some(from.filesystem).filter(|kind| !kind.is_empty() && drbd_name.is_some()),
        drbd_name,
        change,
        attachment: from.attachment,
        forwards: from.forwards,
        secondaries: from.secondaries.into_iter().map(secondary).collect(),
        transport,
        snapshot,
        freeze: from.freeze,
        target: from.target.map(DesiredTarget::decode),
        scrub,
        read_only: from.read_only,
        limits: Limits {
            requests: Some(from.max_iops).filter(|limit| *limit > 0),
            bytes: Some(from.max_bytes_per_second).filter(|limit| *limit > 0),
        },
        timeouts: Timeouts::from_millis(from.silence_timeout_ms, from.request_timeout_ms),
        sector_size: match from.sector_size {
            0 | 4096 => 4096,
            512 => 512,
            other => {
                return Err(RowError::Unknown {
                    field: "the sector size",
                    text: other.to_string(),
                });
            }
        },
        wrapped_key: Some(from.wrapped_key).filter(|key| !key.is_empty()),
        plain,
        stop: from.stop,
        volume: volume.try_into()?,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drbd_name_and_file_system_count_only_if_the_name_is_the_volumes() {
        for (name, is_valid) in [("DB_1", true), ("db2", false), ("../db.1", false), ("", false)] {
            let engine = proto::Engine {
                transport: "fuse".into(),
                drbd_name: name.into(),
                filesystem: "ext4".into(),
                volume: Some(proto::Volume {
                    volume_id: VolumeId::default().to_string(),
                    lineage: VolumeId::default().to_string(),
                    name: "db.1".into(),
                    size_bytes: 1 << 20,
                    min_in_sync: 1,
                    ..Default::default()
                }),
                ..Default::default()
            };
            let engine = decode_engine(engine, false).unwrap();
            assert_eq!(engine.drbd_name.as_deref(), is_valid.then_some(name));
            assert_eq!(engine.filesystem.is_some(), is_valid);
        }
    }
}
