//! Stor's replication protocol: how one volume is kept as equal copies on several nodes.
//!
//! Two state machines, [`replica`] (one copy) and [`engine`] (the one writer), the pure decisions of the
//! [`volume_row`], and the formats of the [`wire`] and of the disk ([`metadata_format`]). No I/O, no clock, no async
//! runtime: `step(now, event, &mut commands)`; a shell executes the commands. The simulation and the
//! daemons run this same code. The rules (R1 to R16, S1 to S7, G1 to G3, C1 to C5) are in `docs/replication.md`.

// First, because the other modules use its macro.
#[macro_use]
pub mod mutations;

pub mod authorization;
pub mod bitmap;
pub mod body;
pub mod digest;
pub mod engine;
pub mod extents;
pub mod ids;
pub mod metadata_format;
pub mod range;
mod reader;
pub mod replica;
pub mod scrub;
pub mod snapshot_rebuild;
pub mod time;
pub mod volume_row;
pub mod wire;

/// Deliberate defects are compiled in. Whatever serves data asserts at compile time that they are not.
pub const DEFECTS: bool = cfg!(feature = "defects");
