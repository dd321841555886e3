//! What the node should hold, as the controllers said last.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use stor_attach_token::{Keyring, PublicKey, TrustedKey};
use stor_proto::satellite as proto;
use stor_replication::engine::SnapshotAsk;
use stor_replication::ids::{Lineage, ReplicaId, ScrubRun, VolumeId};
use stor_replication::scrub::ScrubAsk;

use crate::engine_control::Guest;
use crate::engine_control::Limits;
use crate::pool::disk::fingerprint::{Consent, Content};
use crate::pool::disk::identity::Identity;
use crate::pool::lvm::{Device, Thin};
use crate::pool::{Kind, PoolSpec};
use snapshots::{CopyKey, Source, WantedCopy};
use volume_row::{RowError, Volume};

mod retained;
pub mod snapshots;
mod store;
pub mod volume_row;

pub use store::{Accepted, Store, StoreError};

/// All the node should hold.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Desired {
    /// Of the catalogue.
    pub revision: u64,
    /// By name.
    pub pools: BTreeMap<String, PoolSpec>,
    /// Which wish each of them is, for whoever is told what was found.
    pub pool_revisions: BTreeMap<String, u64>,
    /// Pools whose previous storage is to be abandoned.
    pub replaced_pools: BTreeSet<String>,
    /// Replicas to serve, make or delete.
    pub replicas: BTreeMap<(VolumeId, ReplicaId), WantedReplica>,
    /// Copies for snapshots to keep or delete.
    pub copies: BTreeMap<CopyKey, WantedCopy>,
    /// Engines to run or end.
    pub engines: BTreeMap<VolumeId, WantedEngine>,
    /// What replicas check rights with.
    pub keys: Keyring,
    /// Of the catalogue: revisions of different ones can't be compared.
    pub history: String,
    /// The catalogue was restored or doubts some of its rows: it is told all that is in the pools.
    pub keep: bool,
    /// Identity of the cluster; empty when it was not told.
    pub cluster: String,
    /// Data connections need not be encrypted.
    pub plain: bool,
}

/// A replica the node should hold, or have no more.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WantedReplica {
    /// The volume's name.
    pub volume_name: String,
    /// Pool it is in.
    pub pool: String,
    /// Bytes.
    pub size: u64,
    /// History it must belong to.
    pub lineage: Lineage,
    /// What should become of it.
    pub wish: Wish,
    /// What it holds at first, if it is to be made; otherwise it is empty.
    pub source: Option<Source>,
}

/// What should become of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Wish {
    /// Serve it; it must be there.
    Serve,
    /// Serve it, make it first if it was never there; with `in_sync` as a member of the in-sync set.
    Make {
        /// The volume is new: all its replicas are equal, being empty.
        in_sync: bool,
    },
    /// Remove it.
    Delete,
}

/// An engine the node should run.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct WantedEngine {
    /// How its device is reached.
    pub transport: TransportKind,
    /// Refuse writes.
    pub read_only: bool,
    /// What its clients get.
    pub limits: Limits,
    /// See [`Desired::plain`].
    pub plain: bool,
    /// Drain, flush, end, give up the right.
    pub stop: bool,
    /// The snapshot to be made now.
    pub snapshot: Option<SnapshotAsk>,
    /// The scrub that is to go on.
    pub scrub: Option<ScrubAsk>,
    /// Names the attachment for good.
    pub attachment: u64,
    /// Another node serves the volume: this one is its guest.
    pub forwards: bool,
    /// Of the volume's engine.
    pub guests: Vec<Guest>,
    /// Its volume.
    pub volume: Volume,
}

/// See [`crate::engine_control::Transport`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TransportKind {
    /// A device of the kernel's ublk driver.
    Ublk,
    /// A device of the kernel's nbd driver.
    Nbd,
    /// FUSE file and loop device.
    Fuse,
    /// NBD on a unix socket.
    Socket,
    /// No device.
    None,
}

impl TransportKind {
    /// As it is told.
    pub fn word(self) -> &'static str {
        match self {
            Self::Ublk => "ublk",
            Self::Nbd => "nbd",
            Self::Fuse => "fuse",
            Self::Socket => "socket",
            Self::None => "none",
        }
    }
}

impl TryFrom<proto::Desired> for Desired {
    type Error = RowError;

    fn try_from(from: proto::Desired) -> Result<Self, RowError> {
        let mut desired = Self {
            revision: from.revision,
            history: from.history,
            keep: from.keep,
            cluster: from.cluster,
            plain: from.plain_data,
            ..Self::default()
        };
        for pool in from.pools {
            desired
                .replaced_pools
                .extend(pool.replaces.then(|| pool.name.clone()));
            desired.pool_revisions.insert(pool.name.clone(), pool.revision);
            desired.pools.insert(pool.name.clone(), wanted_pool(pool)?);
        }
        for replica in from.replicas {
            let key = (
                volume_row::volume_id(&replica.volume_id)?,
                ReplicaId(replica.replica),
            );
            desired.replicas.insert(key, wanted_replica(replica)?);
        }
        for copy in from.snapshots {
            let (key, copy) = snapshots::wanted(copy)?;
            desired.copies.insert(key, copy);
        }
        for engine in from.engines {
            let engine = wanted_engine(engine, from.plain_data)?;
            desired.engines.insert(engine.volume.row.volume, engine);
        }
        let keys: Result<_, RowError> = from.keys.into_iter().map(trusted_key).collect();
        desired.keys = Keyring::new(keys?);
        Ok(desired)
    }
}

fn wanted_pool(from: proto::Pool) -> Result<PoolSpec, RowError> {
    let (path, kind) = match from.kind.as_str() {
        "file" => (PathBuf::from(from.path), Kind::File),
        "lvm-thin" => {
            let Some((group, pool)) = from.path.split_once('/') else {
                return Err(RowError::Unknown {
                    what: "the volume group and thin pool",
                    text: from.path,
                });
            };
            let thin = Thin {
                group: lvm_name(group)?,
                pool: lvm_name(pool)?,
                devices: from.devices.into_iter().map(device).collect(),
                make: from.make,
                adopt: from.adopt,
            };
            (Path::new("/dev").join(group).join(pool), Kind::Thin(thin))
        }
        _ => {
            return Err(RowError::Unknown {
                what: "the kind of a pool",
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

/// What LVM takes for a name, and no command line for anything else.
fn lvm_name(text: &str) -> Result<String, RowError> {
    let good = |byte: u8| byte.is_ascii_alphanumeric() || b"+_.-".contains(&byte);
    let whole = !text.is_empty() && text.len() <= 127 && text.bytes().all(good);
    if !whole || text.starts_with(['-', '.']) {
        return Err(RowError::Unknown {
            what: "the name of a volume group or thin pool",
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
        consent: from.consent.map(|consent| Consent {
            shown: consent.shown,
            content: Content::told(consent.content),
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

fn wanted_replica(from: proto::Replica) -> Result<WantedReplica, RowError> {
    let source = from.source.as_ref().map(snapshots::source).transpose()?;
    Ok(WantedReplica {
        source,
        volume_name: from.volume_name,
        pool: from.pool,
        size: volume_row::size(from.size_bytes)?,
        lineage: volume_row::lineage(&from.lineage)?,
        wish: match (from.delete, from.create) {
            (true, _) => Wish::Delete,
            (false, true) => Wish::Make {
                in_sync: from.in_sync,
            },
            (false, false) => Wish::Serve,
        },
    })
}

fn wanted_engine(from: proto::Engine, plain: bool) -> Result<WantedEngine, RowError> {
    let transport = match from.transport.as_str() {
        "ublk" => TransportKind::Ublk,
        "nbd" => TransportKind::Nbd,
        "fuse" => TransportKind::Fuse,
        "socket" => TransportKind::Socket,
        "none" => TransportKind::None,
        _ => {
            return Err(RowError::Unknown {
                what: "the transport",
                text: from.transport,
            });
        }
    };
    let volume = from.volume.ok_or(RowError::Absent {
        what: "the volume of an engine",
    })?;
    let snapshot = match from.snapshot_id.as_str() {
        "" => None,
        id => Some(SnapshotAsk {
            snapshot: volume_row::snapshot_id(id)?,
            hold: from.snapshot_hold,
        }),
    };
    let scrub = from.scrub.map(|scrub| ScrubAsk {
        run: ScrubRun(scrub.run),
        from: scrub.from,
        reports: scrub.reports,
        found: scrub.found,
        rate: scrub.rate,
        mend: scrub.mend,
        prefer: scrub.prefer.map(ReplicaId),
    });
    let guest = |guest: proto::Guest| Guest {
        node: guest.node,
        attachment: guest.attachment,
        read_only: guest.read_only,
    };
    Ok(WantedEngine {
        attachment: from.attachment,
        forwards: from.forwards,
        guests: from.guests.into_iter().map(guest).collect(),
        transport,
        snapshot,
        scrub,
        read_only: from.read_only,
        limits: Limits {
            requests: Some(from.most_requests).filter(|most| *most > 0),
            bytes: Some(from.most_bytes).filter(|most| *most > 0),
        },
        plain,
        stop: from.stop,
        volume: volume.try_into()?,
    })
}
