//! The cluster feature version (`level` in the schema and the log): which apply rules are in effect.
//!
//! All controllers must apply the log identically during a rolling upgrade. New apply behaviour is therefore
//! gated by this version, which the leader raises through the log ([`crate::Action::RaiseFeatureVersion`]) once every
//! controller supports it. To add a command or change what one does: raise [`NEWEST`], name the new version
//! below, and put it in the command's row in `command.rs`. New behaviour of an existing command also compares the
//! version where the command is applied.

/// The newest feature version that this release supports.
pub const NEWEST: u32 = CLUSTER_NAMES;
/// A node holds at most one replica of a volume, except during a move between its pools. A replaced replica
/// is removed when all remaining replicas are in sync, and a replica is not moved while it has mismatches
/// with another. Replica moves in progress survive a rollback.
pub const ORDERED_REPLACEMENT: u32 = 1;
/// Mismatches between replicas count until a scrub completes without finding any, instead of until the next
/// scrub starts. An unreadable extent is not a mismatch.
pub const PERSISTENT_MISMATCHES: u32 = 2;
/// A clean detach records its milestone. Replicas on a failed pool are rebuilt, a pending resize can be cancelled, a
/// snapshot can be restored on other nodes, and a node's address can be changed.
pub const FAULT_RECOVERY: u32 = 3;
/// Denied requests have their own limit in the audit log, and do not displace changes.
pub const DENIAL_RETENTION: u32 = 4;
/// A node can be cordoned, and a class and a volume's replica count can be changed. A volume records whether its
/// minimum of in-sync replicas is explicit.
pub const PLACEMENT_CONTROLS: u32 = 5;
/// Snapshot schedules can be created.
pub const SCHEDULES: u32 = 6;
/// Remotes and backup jobs can be created, and a volume can join a schedule through a property.
pub const BACKUPS: u32 = 7;
/// A volume can have 512-byte sectors, be encrypted, and be imported.
pub const VOLUME_FORMATS: u32 = 8;
/// A class can set the silence timeout and the request timeout of its volumes.
pub const CLASS_TIMEOUTS: u32 = 9;
/// The engines of attached volumes can be upgraded and rolled back.
pub const ENGINE_ROLLOUTS: u32 = 10;
/// A node records whether it can rejoin, and a tenant's offline node can expire.
pub const NODE_EXPIRY: u32 = 10;
/// Clients can store annotations.
pub const ANNOTATIONS: u32 = 11;
/// An API token can have source networks.
pub const SOURCE_NETWORKS: u32 = 11;
/// A damaged replica can be replaced in its own pool, and a rekey reaches the replicas.
pub const REPLICA_REPAIR: u32 = 12;
/// A remote records the ID of its repository, damaged backups are recorded, and a backup can be full. A schedule's
/// selector backs up a tenant's volume only to a remote that was granted to the tenant.
pub const BACKUP_CHECKS: u32 = 12;
/// A volume can be protected, deleted together with its snapshots, and continued from a stale replica. A detach can
/// be withdrawn. Only the leader removes a replaced replica, and a new replica takes part in pending snapshots.
pub const DATA_GUARDS: u32 = 12;
/// A volume can have checksums, and damage is recorded. A volume inherits the mismatches of its source snapshot.
pub const CHECKSUMS: u32 = 13;
/// A slow replica is recorded as an event.
pub const SLOW_REPLICAS: u32 = 14;
/// A file system can be frozen for a snapshot.
pub const FREEZE: u32 = 14;
/// A class can have data locality.
pub const LOCALITY: u32 = 14;
/// A volume can be exported as a block target.
pub const TARGETS: u32 = 15;
/// A schedule can be changed, paused and run on request, and can have a time zone, groups and periodic checks. A
/// remote can have a proxy. The last backup of each volume is recorded, and routine work records no events.
pub const SCHEDULE_CONTROLS: u32 = 16;
/// Sessions are stored, and users can log in through an OpenID provider.
pub const LOGINS: u32 = 17;
/// A backup can be restored into an existing volume, and a volume can be mirrored.
pub const MIRRORS: u32 = 16;
/// A tenant or class can have an I/O ceiling, and webhooks can be created.
pub const TEAMS: u32 = 17;
/// Damage passes to snapshots, to retention and to all backups that share it. A replica is suspect until a scrub has
/// checked it to the end, and a snapshot replica can be checked before a volume is made from it.
pub const VERDICTS: u32 = 18;
/// A deleted volume can stay in the trash, and a volume can be renamed. The removal of a replica never waits for
/// more replicas than will remain.
pub const TRASH: u32 = 19;
/// Snapshots have sequence numbers, and backups carry the configuration of their volumes. Mirrors form groups, and a
/// schedule can be rewound.
pub const SITES: u32 = 20;
/// A session records its user's subject ID, and a token its creator. A webhook can have a format, and a new volume
/// can have properties.
pub const INTEGRATIONS: u32 = 21;
/// An adoption can replace the wrapped key of a volume.
pub const ADOPTED_KEYS: u32 = 22;
/// A pool has an identity, and a thin pool can be extended.
pub const POOL_DISKS: u32 = 23;
/// The names that have had scheduled backups are recorded, a retention can be confirmed, and a move can replace another
/// replica. A mirror's own snapshots do not count for a quota.
pub const PROTECTION: u32 = 24;
/// Replicas can keep a checksum log, once no storage node runs an older release.
pub const CHECKSUM_LOG: u32 = 24;
/// Clusters can have names.
pub const CLUSTER_NAMES: u32 = 25;
/// After a restore of the catalogue, a scrub does not get the number of a forgotten one.
pub const TIMELINE_SCRUBS: u32 = 25;
/// When a volume is unlocked, its nodes are asked for the snapshot replicas that the catalogue may have missed.
pub const TIMELINE_SNAPSHOTS: u32 = 25;
/// A forced promotion and a rejoin take the highest generation from the remote, without waiting for a poll.
pub const FRESH_GENERATIONS: u32 = 25;

/// `version` if a command uses the feature, and otherwise 0.
pub(crate) fn when(is_used: bool, version: u32) -> u32 {
    if is_used { version } else { 0 }
}
