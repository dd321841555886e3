//! The gRPC messages between Stor's daemons, generated from the `.proto` files of this folder.

mod features;

pub use features::Features;

/// Largest message of a satellite's session, in bytes, either way: what a node should hold and what it does are told whole every
/// time. Room for some 100,000 replicas, or 500,000 copies of snapshots.
pub const LARGEST_SESSION_MESSAGE: usize = 64 << 20;

/// Below so many free bytes a pool counts as full, for its node and for the controllers: enough for the metadata that the replicas
/// in it still have to write, too little for another one.
pub const FULL_BELOW: u64 = 16 << 20;

/// Controller to controller.
#[allow(
    missing_docs,
    clippy::pedantic,
    clippy::clone_on_ref_ptr,
    unused_qualifications,
    unreachable_pub,
    missing_debug_implementations
)]
pub mod peer {
    tonic::include_proto!("stor.peer.v1");
}

/// Satellite to controller.
#[allow(
    missing_docs,
    clippy::pedantic,
    clippy::clone_on_ref_ptr,
    unused_qualifications,
    unreachable_pub,
    missing_debug_implementations
)]
pub mod satellite {
    tonic::include_proto!("stor.satellite.v1");
}

/// Joining the cluster.
#[allow(
    missing_docs,
    clippy::pedantic,
    clippy::clone_on_ref_ptr,
    unused_qualifications,
    unreachable_pub,
    missing_debug_implementations
)]
pub mod trust {
    tonic::include_proto!("stor.trust.v1");
}

/// A satellite to who mounts volumes on its node.
#[allow(
    missing_docs,
    clippy::pedantic,
    clippy::clone_on_ref_ptr,
    unused_qualifications,
    unreachable_pub,
    missing_debug_implementations
)]
pub mod local {
    tonic::include_proto!("stor.local.v1");
}

/// Kubernetes to storage drivers: <https://github.com/container-storage-interface/spec>.
#[allow(
    missing_docs,
    clippy::pedantic,
    clippy::clone_on_ref_ptr,
    unused_qualifications,
    unreachable_pub,
    missing_debug_implementations
)]
pub mod csi {
    tonic::include_proto!("csi.v1");
}
