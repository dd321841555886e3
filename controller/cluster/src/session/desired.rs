//! The desired state of a node, built from the catalogue.

use std::collections::{BTreeMap, BTreeSet};

use sqlx::SqliteConnection;
use stor_api::name::TransportKind;
use stor_catalogue::attachment::{Attachment, Purpose};
use stor_catalogue::node::{self, data_addresses};
use stor_catalogue::pool::{self, Device, Extension, NodePool};
use stor_catalogue::replica::{self, ReplicaPhase, Tombstone};
use stor_catalogue::scrub::Scrub;
use stor_catalogue::signing_key::{self, TokenSigningKey};
use stor_catalogue::snapshot::{self, Snapshot, SnapshotFilter, SnapshotPhase, SnapshotReplicaPhase};
use stor_catalogue::volume::{self, Volume, VolumeFilter};
use stor_catalogue::{backup, cluster, recovery};
use stor_decisions::{drbd_device, freeze};
use stor_proto::satellite as proto;
use stor_replication::volume_row::{SyncState, VolumeRow};

use super::snapshot_sources::others;
use super::wire::{self, Addresses};
use crate::security::attach_tokens::Issuer;

/// A node's desired state, or a part of it.
pub(super) struct Loaded {
    pub(super) desired: proto::Desired,
    /// The IDs of the volumes that it covers, or `None` for all.
    pub(super) scope: Option<Vec<String>>,
    /// The volumes whose entries depend on tables that the log of changed volumes does not cover.
    pub(super) volatile: BTreeSet<String>,
    /// The nodes whose addresses the entries need, and those addresses that are known.
    pub(super) peers: Vec<String>,
    pub(super) addresses: Addresses,
}

/// Loads the desired state of a node, including its attach tokens. Returns `None` if the node is not
/// registered.
pub async fn load(
    conn: &mut SqliteConnection,
    node: &str,
    issuer: Issuer<'_>,
) -> Result<Option<proto::Desired>, sqlx::Error> {
    let loaded = load_volumes(conn, node, issuer, None).await?;
    Ok(loaded.map(|loaded| loaded.desired))
}

/// Like [`load`]. With `scope`, loads only the entries of these volumes and of those with a tombstone on the node.
pub(super) async fn load_volumes(
    conn: &mut SqliteConnection,
    node: &str,
    issuer: Issuer<'_>,
    scope: Option<BTreeSet<String>>,
) -> Result<Option<Loaded>, sqlx::Error> {
    let Some(row) = node::node(conn, node).await? else {
        return Ok(None);
    };
    let pools = pool::pools_on(conn, node).await?;
    let tombstones = replica::tombstones(conn, Some(node)).await?;
    let mut volatile: BTreeSet<_> = tombstones.iter().map(|one| one.volume.to_string()).collect();
    let scope: Option<Vec<_>> = scope.map(|scope| scope.union(&volatile).cloned().collect());
    let (mut volumes, snapshots) = match &scope {
        Some(ids) => (volume::volumes(conn, ids).await?, SnapshotFilter::Volumes(ids)),
        None => (
            volume::volumes_matching(conn, VolumeFilter::Node(node)).await?,
            SnapshotFilter::Node(node),
        ),
    };
    let snapshots = snapshot::snapshots(conn, snapshots).await?;
    if scope.is_none() {
        // A snapshot replica can outlive the node's replica of its volume.
        let mut others: BTreeSet<_> = snapshots.iter().map(|one| one.volume).collect();
        for volume in &volumes {
            others.remove(&volume.row.volume);
        }
        volumes.extend(volume::volumes(conn, &crate::cluster::ids(others)).await?);
    }
    let peers = peers(node, &volumes, &snapshots);
    let addresses = data_addresses(conn, &peers).await?;
    let mut desired = desired(node, row.desired, pools, &volumes, &addresses);
    add_initial_data(conn, &mut desired, node, &volumes).await?;
    super::sharing::add_relatives(conn, &mut desired, &volumes).await?;
    super::engine_changes::add(conn, &mut desired, node).await?;
    super::targets::add(conn, &mut desired, node, &volumes).await?;
    desired.replicas.extend(tombstones.iter().map(removal));

    let by_id: BTreeMap<_, _> = volumes
        .iter()
        .map(|one| (one.row.volume.to_string(), one))
        .collect();
    add_snapshots(&mut desired, &snapshots, &by_id, (node, &addresses), issuer);
    for entry in desired
        .engines
        .iter_mut()
        .filter_map(|engine| engine.volume.as_mut())
    {
        if let Some(volume) = by_id.get(&entry.volume_id) {
            entry.attach_token = attach_token(volume, &volume.row, issuer);
        }
    }
    let new = desired
        .replicas
        .iter()
        .filter(|one| one.create || one.awaits_data);
    volatile.extend(new.map(|one| one.volume_id.clone()));
    desired.keys = signing_key::signing_keys(conn).await?.iter().map(key).collect();
    let timeline = recovery::timeline(conn).await?;
    desired.timeline = timeline.map_or_default(|timeline| timeline.id.to_string());
    desired.keep = recovery::must_retain(conn).await?;
    desired.checksum_log = node::allows_checksum_log(conn).await?;
    desired.cluster = cluster::cluster_id(conn)
        .await?
        .map_or_default(|id| id.to_string());
    Ok(Some(Loaded {
        desired,
        scope,
        volatile,
        peers,
        addresses,
    }))
}

/// The nodes to which the node's engines, snapshot rebuilds and checks connect.
fn peers(node: &str, volumes: &[Volume], snapshots: &[Snapshot]) -> Vec<String> {
    let attached = volumes
        .iter()
        .filter(|one| one.row.owner.as_deref() == Some(node) || one.secondaries.contains_key(node));
    let members = attached.flat_map(|one| one.row.replicas.values().map(|member| &member.node));
    let checks = volumes.iter().flat_map(|one| &one.snapshot_checks);
    let checked: BTreeSet<_> = checks.map(|check| check.snapshot).collect();
    let rebuilt = snapshots.iter().filter(|one| {
        checked.contains(&one.id)
            || one
                .replicas
                .values()
                .any(|copy| copy.phase == SnapshotReplicaPhase::Creating)
    });
    let sources = rebuilt.flat_map(|one| one.replicas.values().map(|copy| &copy.node));
    let peers: BTreeSet<_> = members.chain(sources).collect();
    peers.into_iter().cloned().collect()
}

/// Adds the source of each new replica that is filled from an import, a backup or a snapshot.
async fn add_initial_data(
    conn: &mut SqliteConnection,
    desired: &mut proto::Desired,
    node: &str,
    volumes: &[Volume],
) -> Result<(), sqlx::Error> {
    let mut locations = volumes.iter().flat_map(|one| one.locations.values());
    if !locations.any(|location| location.phase == ReplicaPhase::Creating) {
        return Ok(());
    }
    let mut restoring = BTreeSet::from_iter(backup::restore_targets(conn).await?);
    // The job of a volume that is in use may outlast a rollback, whose new replicas come from a snapshot.
    for volume in volumes.iter().filter(|one| one.rolling_back) {
        restoring.remove(&volume.row.volume.to_string());
    }
    let transfers = stor_catalogue::transfer::transfers(conn).await?;
    let import_of = |volume: &Volume| {
        let transfer = transfers.iter().find(|one| one.imports(volume.row.volume))?;
        let checksum = transfer.checksum.clone().unwrap_or_default();
        Some((volume.row.volume.to_string(), proto::Import { checksum }))
    };
    let imports: BTreeMap<_, _> = volumes
        .iter()
        .filter(|one| one.is_importing())
        .filter_map(import_of)
        .collect();
    let sources = snapshot::sources_on(conn, node).await?.into_iter();
    let sources: BTreeMap<_, _> = sources
        .map(|one| ((one.target.0.to_string(), one.target.1.0), one))
        .collect();
    for replica in &mut desired.replicas {
        let source = sources.get(&(replica.volume_id.clone(), replica.replica));
        replica.source = source.map(|source| proto::SnapshotSource {
            volume_id: source.volume.to_string(),
            snapshot_id: source.snapshot.to_string(),
            replica: source.replica.0,
        });
        if replica.create && replica.in_sync {
            replica.import = imports.get(&replica.volume_id).cloned();
            if replica.import.is_some()
                || restoring.contains(&replica.volume_id)
                || source.is_some_and(|source| source.awaits_check)
            {
                (replica.create, replica.awaits_data) = (false, true);
            }
        }
    }
    Ok(())
}

/// Adds the node's snapshot replicas, and the next snapshot for each of its engines.
fn add_snapshots(
    desired: &mut proto::Desired,
    snapshots: &[Snapshot],
    volumes: &BTreeMap<String, &Volume>,
    (node, addresses): (&str, &Addresses),
    issuer: Issuer<'_>,
) {
    let mut next = BTreeMap::new();
    for one in snapshots {
        let creating = one.phase == SnapshotPhase::Creating;
        let volume = volumes.get(&one.volume.to_string());
        // A rebuild replaces the existing file. For a stale row, that may be the last complete snapshot replica.
        let may_rebuild =
            one.phase == SnapshotPhase::Ready && !volume.is_some_and(|volume| volume.maybe_stale);
        for (replica, copy) in one.replicas.iter().filter(|(_, copy)| copy.node == node) {
            let is_new = copy.phase == SnapshotReplicaPhase::Creating;
            let check = volume.and_then(|volume| volume.snapshot_check(one.id, *replica));
            desired.snapshots.push(proto::SnapshotReplica {
                volume_id: one.volume.to_string(),
                snapshot_id: one.id.to_string(),
                replica: replica.0,
                pool: copy.pool.clone(),
                may_create: creating && is_new,
                delete: copy.phase == SnapshotReplicaPhase::Deleting,
                rebuild: (is_new && may_rebuild).then(|| others(one, *replica, addresses, issuer)),
                repair: check.map(|_| others(one, *replica, addresses, issuer)),
                verify: volume
                    .zip(check)
                    .map(|(volume, check)| super::sharing::verification(volume, check, copy)),
                damage_recorded: check.is_some_and(|check| check.state.loss().is_some()),
                checksums: volume.is_some_and(|volume| volume.has_checksums()),
                size_bytes: one.size,
            });
        }
        // Snapshots are sorted by request time, so the oldest is taken first.
        if one.is_being_taken() {
            next.entry(one.volume.to_string()).or_insert(one);
        }
    }
    for engine in &mut desired.engines {
        let id = engine.volume.as_ref().map(|volume| &volume.volume_id);
        let Some((one, volume)) = id.and_then(|id| next.get(id).zip(volumes.get(id))) else {
            continue;
        };
        engine.freeze = freeze::request(one, volume, node);
        // An engine that stops would fail the snapshot. Without clients it stops at once, and the next one takes it.
        let is_ending = engine.stop
            && volume
                .attachment
                .as_ref()
                .is_some_and(|one| one.purpose != Purpose::User);
        if !engine.forwards && !is_ending && one.phase == SnapshotPhase::Creating && !one.awaits_freeze() {
            engine.snapshot_id = one.id.to_string();
            engine.snapshot_hold = one.awaits_commit();
        }
    }
}

/// The encoded attach token for the epoch of `row`, or the token of a secondary. Empty if the node is neither
/// the primary nor a secondary.
pub(super) fn attach_token(volume: &Volume, row: &VolumeRow, issuer: Issuer<'_>) -> Vec<u8> {
    let read_only = volume
        .attachment
        .as_ref()
        .is_some_and(|attachment| attachment.read_only);
    let token = issuer
        .attach_token(row, read_only)
        .or_else(|| issuer.secondary_token(volume));
    token.unwrap_or_default().bytes().to_vec()
}

fn key(signer: &TokenSigningKey) -> proto::SigningKey {
    proto::SigningKey {
        public: signer.key.0.to_vec(),
        retired: signer.retired,
    }
}

/// Loads the addresses of a volume's replicas.
pub(super) async fn addresses(
    conn: &mut SqliteConnection,
    row: &VolumeRow,
) -> Result<Addresses, sqlx::Error> {
    let nodes: Vec<_> = row.replicas.values().map(|member| member.node.clone()).collect();
    data_addresses(conn, &nodes).await
}

/// Builds the desired state of `node` from its rows.
pub fn desired(
    node: &str,
    revision: u64,
    pools: Vec<NodePool>,
    volumes: &[Volume],
    addresses: &Addresses,
) -> proto::Desired {
    proto::Desired {
        revision,
        pools: pools.into_iter().map(pool).collect(),
        replicas: volumes.iter().flat_map(|volume| replicas(node, volume)).collect(),
        engines: volumes
            .iter()
            .filter_map(|volume| engine(node, volume, addresses))
            .collect(),
        // `load` adds the signing keys together with the attach tokens.
        ..proto::Desired::default()
    }
}

fn devices(devices: Vec<Device>) -> Vec<proto::PoolDevice> {
    let devices = devices.into_iter().map(|device| proto::PoolDevice {
        path: device.path,
        size_bytes: device.size,
        model: device.model,
        serial: device.serial,
        identity: device.identity.map(|identity| proto::DiskIdentity {
            wwid: identity.wwid,
            boot_id: identity.boot_id,
            number: identity.number,
        }),
        wipe_confirmation: device.wipe_confirmation.map(|consent| proto::WipeConfirmation {
            confirmed_reason: consent.in_use_reason,
            fingerprint: consent.fingerprint,
        }),
    });
    devices.collect()
}

fn pool(row: NodePool) -> proto::Pool {
    let extension = row.extension.filter(Extension::is_running);
    proto::Pool {
        name: row.name,
        kind: row.kind.word().to_owned(),
        path: row.dir,
        devices: devices(row.devices),
        create: !row.ready,
        adopt: row.adopt,
        revision: if row.ready { 0 } else { row.revision },
        replaces: row.replaced && !row.ready,
        id: row.identity.map_or_default(|identity| identity.id.to_string()),
        extension: extension.map(|extension| proto::PoolExtension {
            revision: extension.revision,
            devices: devices(extension.spec.devices),
            capacity_bytes: extension.spec.capacity,
        }),
    }
}

fn replicas<'a>(node: &'a str, volume: &'a Volume) -> impl Iterator<Item = proto::Replica> + 'a {
    volume
        .row
        .replicas
        .iter()
        .filter(move |(_, member)| member.node == node)
        .filter_map(|(id, member)| {
            let location = volume.locations.get(id)?;
            Some(proto::Replica {
                volume_id: volume.row.volume.to_string(),
                volume_name: volume.name.clone(),
                replica: id.0,
                pool: location.pool.clone(),
                // Replicas grow before the volume does.
                size_bytes: volume.row.size.max(volume.grow_to.unwrap_or(0)),
                lineage: volume.row.lineage.to_string(),
                // After a catalogue restore, a replica recorded as being created may since have been created,
                // used and deleted.
                create: location.phase == ReplicaPhase::Creating && !volume.maybe_stale,
                in_sync: location.phase == ReplicaPhase::Creating
                    && !volume.maybe_stale
                    && member.state == SyncState::InSync,
                delete: location.phase == ReplicaPhase::Deleting,
                source: None,
                relative: None,
                awaits_data: false,
                serves_early: volume.is_filling(*id),
                terms: terms(volume),
                // A possibly stale row may be older than a change of the setting, or than a rekey.
                checksums: (volume.checksums.is_some() && !volume.maybe_stale)
                    .then(|| volume.has_checksums()),
                format: (!volume.maybe_stale).then(|| proto::DataFormat {
                    sector_size: volume.format.sector_bytes(),
                    wrapped_key: volume.format.wrapped_key.clone().unwrap_or_default(),
                }),
                import: None,
            })
        })
}

fn terms(volume: &Volume) -> Option<proto::Terms> {
    let copies = volume.row.in_sync().count();
    // Only the nodes of such a volume are told when its in-sync set changes.
    volume.is_metered().then(|| proto::Terms {
        tenant: volume.spec.tenant.clone().unwrap_or_default(),
        total_iops: volume.tenant_total.requests.unwrap_or(0),
        total_bytes_per_second: volume.tenant_total.bytes.unwrap_or(0),
        ceiling_iops: volume.ceiling.requests.unwrap_or(0),
        ceiling_bytes_per_second: volume.ceiling.bytes.unwrap_or(0),
        copies: copies.try_into().unwrap_or(1),
        is_resyncing: copies < volume.row.replicas.len(),
    })
}

/// The desired state for a tombstone. The replica is deleted, unless it is held because its volume may need
/// it again. A held replica is served as before.
fn removal(tombstone: &Tombstone) -> proto::Replica {
    proto::Replica {
        volume_id: tombstone.volume.to_string(),
        volume_name: tombstone.name.clone(),
        replica: tombstone.replica.0,
        pool: tombstone.pool.clone(),
        size_bytes: tombstone.size,
        lineage: tombstone.lineage.to_string(),
        create: false,
        in_sync: false,
        delete: !tombstone.held,
        source: None,
        relative: None,
        awaits_data: false,
        serves_early: false,
        terms: None,
        format: None,
        checksums: None,
        import: None,
    }
}

fn engine(node: &str, volume: &Volume, addresses: &Addresses) -> Option<proto::Engine> {
    let owns = volume.row.owner.as_deref() == Some(node);
    let attachment = if owns {
        volume.attachment.as_ref()?
    } else {
        volume.secondaries.get(node)?
    };
    let secondary = |(node, attached): (&String, &Attachment)| proto::Secondary {
        node: node.clone(),
        attachment: attached.number,
        read_only: attached.read_only,
    };
    // An engine without clients only copies and compares stored blocks.
    let has_clients = TransportKind::from_name(&attachment.transport).is_none_or(TransportKind::has_clients);
    let format = has_clients.then_some(&volume.format);
    let for_user = (attachment.purpose == Purpose::User).then_some(volume);
    // The limits of a standby are meant for the workload after a promotion, and must not delay its updates.
    let limits = if volume.standby {
        volume.ceiling
    } else {
        volume.effective_limits()
    };
    Some(proto::Engine {
        target: None,
        attachment: attachment.number,
        forwards: !owns,
        secondaries: if owns {
            volume.secondaries.iter().map(secondary).collect()
        } else {
            Vec::new()
        },
        transport: attachment.transport.clone(),
        read_only: attachment.read_only,
        stop: attachment.detaching && !volume.maybe_stale,
        snapshot_id: String::new(),
        change: None,
        snapshot_hold: false,
        freeze: None,
        scrub: volume
            .scrub
            .as_ref()
            .filter(|_| owns)
            .and_then(Scrub::request)
            .map(|request| proto::Scrub {
                run: request.run.0,
                from: request.from,
                reports: request.reports,
                found: request.found,
                rate: request.rate,
                repair: request.repair,
                accept: request.accept,
                prefer: request.prefer.map(|replica| replica.0),
            }),
        volume: Some(proto::Volume {
            blank: volume.unformatted,
            ..wire::volume(&volume.row, &volume.name, addresses)
        }),
        sector_size: format.and_then(|format| format.sector_size).unwrap_or(0),
        wrapped_key: format
            .and_then(|format| format.wrapped_key.clone())
            .unwrap_or_default(),
        silence_timeout_ms: volume.timeouts.silence_ms,
        request_timeout_ms: volume.timeouts.request_ms,
        max_iops: limits.requests.unwrap_or(0),
        max_bytes_per_second: limits.bytes.unwrap_or(0),
        drbd_name: for_user
            .and_then(drbd_device::name)
            .unwrap_or_default()
            .to_owned(),
        filesystem: for_user
            .and_then(drbd_device::filesystem)
            .unwrap_or_default()
            .to_owned(),
    })
}
