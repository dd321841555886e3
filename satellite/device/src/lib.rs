//! Safe wrappers for the system calls of Stor's data path.
//!
//! This is the only crate in the workspace that may contain `unsafe`, so the engine, the replica server and
//! the transports are all safe Rust. It handles files, sockets, and loop, nbd, ublk and FUSE devices, and
//! has the vector instructions for checksums. It knows nothing about volumes, replicas or protocols.

pub mod blockdev;
pub mod buffer;
pub mod clock;
pub mod crc;
pub mod device_mapper;
mod devnode;
pub mod extent_map;
pub mod fd_passing;
pub mod file;
pub mod freeze;
pub mod fusemount;
pub mod interface;
pub mod kernel_version;
pub mod loopdev;
pub mod nbddev;
pub mod neighbour;
mod netlink;
pub mod process;
pub mod reactor;
mod thin_volume;
pub mod ublk;
mod zeroing;

pub use buffer::{Buf, BufPool, Shared};
pub use reactor::{
    BackendChoice, Completion, Fd, Held, Outcome, Reactor, ReactorError, Segment, Sync, Waker,
};
