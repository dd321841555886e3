//! The cluster feature version (`level` in the schema and the log): which apply rules are in effect.
//!
//! All controllers must apply the log identically during a rolling upgrade. New apply behaviour is therefore
//! gated by this version, which the leader raises through the log ([`crate::Action::RaiseFeatureVersion`]) once every
//! controller supports it. To add a command or change what one does: raise [`NEWEST`], name the new version
//! below, and put it in the command's row in `command.rs`. New behaviour of an existing command also compares the
//! version where the command is applied.
//!
//! A gate lives for one release. The next one deletes it, and raises [`OLDEST`].

/// The newest feature version that this release supports.
pub const NEWEST: u32 = 26;
/// The feature version of the previous release, and the oldest whose rules this release has. An older catalogue is
/// converted before Raft starts.
pub const OLDEST: u32 = 25;

/// Deletions and rollbacks can be undone by default, and copies stay out of the schedules of their class.
pub const DEFAULT_TRASH: u32 = 26;
/// Tenants have IDs, revocations outlast a restore, and a token can have the role `join`.
pub const GRANTED_ACCESS: u32 = 26;
/// The checks of snapshots follow the scrub of their volume.
pub const ORDERED_SCRUBS: u32 = 26;
/// A refused peer causes an event, and a demoted mirror or an unfinished snapshot says what to wait for.
pub const NAMED_CAUSES: u32 = 26;
/// The commands of one change are applied together or not at all.
pub const ATOMIC_CHANGES: u32 = 26;
/// A snapshot records that another one of its group was deleted.
pub const INCOMPLETE_GROUPS: u32 = 26;
/// A restored volume serves while it fills.
pub const FILLS: u32 = 26;
/// A tenant has a limit on the sum of its I/O.
pub const TENANT_TOTALS: u32 = 26;
/// The usage of tenants is recorded.
pub const USAGE: u32 = 26;
/// A snapshot can be granted to tenants, and a volume can change its tenant.
pub const SHARED_IMAGES: u32 = 26;
/// The key of a volume has a name and a time.
pub const NAMED_KEYS: u32 = 26;
