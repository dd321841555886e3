//! Stor's replication protocol, which keeps identical replicas of a volume on several nodes.
//!
//! The crate contains two state machines, [`replica`] and [`engine`] (the single writer), the pure decision
//! function of [`volume_row`], the [`wire`] format and the on-disk [`metadata_format`]. It has no I/O, clock
//! or async runtime: a driver calls `step(now, event, &mut commands)` and executes the commands. The
//! simulation and the daemons run the same code. The rules are in `docs/dev/replication.md`.

// Must be declared first, because the other modules use its macro.
#[macro_use]
pub mod mutations;

pub mod authorization;
pub mod bitmap;
pub mod body;
pub mod checksum;
pub mod congestion;
pub mod digest;
pub mod engine;
pub mod extents;
pub mod ids;
pub mod latency;
pub mod log_bounds;
pub mod metadata_format;
pub mod pool_queue;
pub mod range;
mod reader;
pub mod replica;
pub mod resync_queue;
pub mod scrub;
pub mod sector_runs;
pub mod snapshot_rebuild;
pub mod time;
pub mod volume_row;
pub mod wire;

/// Whether mutations are compiled in. Every binary that serves data asserts at compile time that this is
/// false.
pub const MUTATIONS_ENABLED: bool = cfg!(feature = "mutations");
