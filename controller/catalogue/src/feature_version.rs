//! The cluster feature version (`level` in the schema and the log): which apply rules are in effect.
//!
//! All controllers must apply the log identically during a rolling upgrade. New apply behaviour is therefore
//! gated by this version, which the leader raises through the log ([`crate::Action::RaiseLevel`]) once every
//! controller supports it. To add a command or change what one does: raise [`NEWEST`], name the new version
//! below, and check for it where the command is applied.

/// What this version knows.
pub const NEWEST: u32 = FAULT_RECOVERY;

/// A node holds one replica of a volume at most, except on the way from one pool to another. One that was replaced goes when all that stay
/// are in sync, and not while its copy says something else than another one's. Rolled back, a volume knows what replaces what.
pub const REPLACED_IN_ORDER: u32 = 1;

/// Copies differ until a scrub has come to its end without a difference, not until one begins; what can't be read is no difference.
pub const DIFFERENCES_KEPT: u32 = 2;

/// A clean detach records its milestone. Replicas on a failed pool are rebuilt, a pending resize can be cancelled, a
/// snapshot can be restored on other nodes, and a node's address can be changed.
pub const FAULT_RECOVERY: u32 = 3;
