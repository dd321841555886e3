//! The gRPC messages between Stor's daemons, generated from the `.proto` files of this folder.

pub mod delta;
mod features;

pub use features::Features;

/// Maximum size of a satellite session message in either direction, in bytes. The desired state and the
/// status are sent in full at the start of a session. The limit allows about 100,000 replicas, or 500,000 snapshot replicas.
pub const MAX_SESSION_MESSAGE_BYTES: usize = 64 << 20;

/// Maximum size of a session message from a tenant's node, in bytes. Such a node reports only its
/// attachments: about 400 bytes per volume, without the latency histograms.
pub const MAX_TENANT_MESSAGE_BYTES: usize = 512 << 10;

/// Maximum number of storage nodes to which one node check tests the data path.
pub const MAX_CHECK_TARGETS: usize = 16;

/// Nodes and controllers treat a pool as full when it has fewer free bytes than this. The reserve is enough
/// for the metadata that existing replicas still have to write, but not for a new replica.
pub const MIN_POOL_FREE_BYTES: u64 = 16 << 20;

/// Inclusive upper bounds of the buckets of a [`satellite::LatencyHistogram`], in microseconds. A last bucket
/// counts the higher latencies. The bounds are part of the protocol and never change.
pub const LATENCY_BOUNDS_US: [u64; 10] = [
    100, 300, 1_000, 3_000, 10_000, 30_000, 100_000, 300_000, 1_000_000, 10_000_000,
];

/// The protocol between controllers.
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

/// The protocol between a satellite and the controller.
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

    impl std::fmt::Debug for Initiator {
        fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
            f.debug_struct("Initiator")
                .field("name", &self.name)
                .finish_non_exhaustive()
        }
    }
}

/// Enrollment of nodes and controllers in the cluster.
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

/// The satellite's local API, for processes that mount volumes on its node.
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

/// The Container Storage Interface: <https://github.com/container-storage-interface/spec>.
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

/// The gRPC metadata key for the leader's address, `https://host:port`.
pub const LEADER_KEY: &str = "stor-leader";
