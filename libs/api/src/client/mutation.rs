//! Mutating API calls and the HTTP request for each. A mutation and its dry run are built from one table, so
//! they differ only in `?dry_run=true`.

use std::fmt::Write as _;

use reqwest::Method;
use serde::Serialize;

use crate::maintenance::{PoolReplacement, RebalanceSpec};
use crate::objects::{
    AttachmentSpec, ClassSpec, JoinTokenSpec, NodeChange, NodeSpec, OrphanRemoval, PoolChange, PoolSpec,
    ReplicaSpec, RestoreSpec, ScrubSpec, SnapshotsSpec, TenantChange, TenantSpec, TokenSpec, VolumeAdoption,
    VolumeChange, VolumeSpec,
};

/// A mutating API call.
#[derive(Clone, Copy, Debug)]
#[expect(
    missing_docs,
    reason = "the fields are the path parameters and request bodies of the API"
)]
pub enum Wish<'a> {
    /// Create a join token.
    CreateJoinToken(&'a JoinTokenSpec),
    /// Start a CA rotation: a new CA issues certificates.
    SucceedAuthority,
    /// Finish a CA rotation: stop trusting the previous CA.
    DropFormerAuthority { force: bool },
    /// Pin the client's own API token to the current CA.
    RenewToken,
    /// Create a tenant.
    CreateTenant(&'a TenantSpec),
    /// Change a tenant's quotas and allowed pools.
    ChangeTenant { name: &'a str, change: &'a TenantChange },
    /// Delete a tenant.
    DeleteTenant { name: &'a str },
    /// Create the join token for a tenant's nodes.
    TenantJoinToken { name: &'a str },
    /// Create an API token.
    CreateToken(&'a TokenSpec),
    /// Revoke an API token.
    DeleteToken { name: &'a str },
    /// Register a node.
    CreateNode(&'a NodeSpec),
    /// Change a node.
    ChangeNode { name: &'a str, change: &'a NodeChange },
    /// Delete a node.
    DeleteNode { name: &'a str, force: bool },
    /// Create a pool on a node.
    CreatePool(&'a PoolSpec),
    /// Change a pool on a node.
    ChangePool {
        name: &'a str,
        node: &'a str,
        change: &'a PoolChange,
    },
    /// Delete a pool from a node.
    DeletePool {
        name: &'a str,
        node: &'a str,
        force: bool,
    },
    /// Replace the storage of a failed pool.
    ReplacePool {
        name: &'a str,
        node: &'a str,
        storage: &'a PoolReplacement,
        force: bool,
    },
    /// Remove orphaned data from a pool.
    RemoveOrphans {
        name: &'a str,
        node: &'a str,
        removal: &'a OrphanRemoval,
    },
    /// Create a class.
    CreateClass(&'a ClassSpec),
    /// Delete a class.
    DeleteClass { name: &'a str },
    /// Create a volume.
    CreateVolume(&'a VolumeSpec),
    /// Delete a volume.
    DeleteVolume { name: &'a str, force: bool },
    /// Defer the deletion of a volume until its last snapshot is deleted.
    RetireVolume { name: &'a str },
    /// Create snapshots of one or more volumes at the same instant.
    CreateSnapshots(&'a SnapshotsSpec),
    /// Delete a snapshot.
    DeleteSnapshot { volume: &'a str, name: &'a str },
    /// Create a volume from a snapshot.
    Restore {
        volume: &'a str,
        name: &'a str,
        spec: &'a RestoreSpec,
    },
    /// Create a volume from the current content of another volume.
    Clone { volume: &'a str, spec: &'a RestoreSpec },
    /// Roll a volume back to a snapshot.
    RollBack { volume: &'a str, name: &'a str },
    /// Cancel a rollback in progress and return the volume to its previous state.
    UndoRollBack { volume: &'a str, name: &'a str },
    /// Update a volume's catalogue entry from the state of its replicas.
    AdoptVolume {
        name: &'a str,
        adoption: &'a VolumeAdoption,
    },
    /// Change a volume.
    ChangeVolume { name: &'a str, change: &'a VolumeChange },
    /// Cancel a pending resize.
    CancelResize { name: &'a str },
    /// Start a scrub, which compares all replicas of a volume.
    Scrub { volume: &'a str, spec: &'a ScrubSpec },
    /// Cancel the running scrub.
    CancelScrub { volume: &'a str },
    /// Acknowledge the findings of scrubs.
    AcknowledgeScrub { volume: &'a str },
    /// Add a replica to a volume.
    CreateReplica { volume: &'a str, spec: &'a ReplicaSpec },
    /// Remove a replica from a volume.
    DeleteReplica {
        volume: &'a str,
        replica: u32,
        force: bool,
    },
    /// Start to rebalance the pools.
    Rebalance(&'a RebalanceSpec),
    /// Cancel the running rebalance.
    CancelRebalance,
    /// Drain a node: move its replicas to other nodes.
    DrainNode { name: &'a str },
    /// Allow replicas on a drained node again.
    UndrainNode { name: &'a str },
    /// Declare a node lost.
    LoseNode { name: &'a str },
    /// Attach a volume to a node.
    Attach {
        volume: &'a str,
        spec: &'a AttachmentSpec,
    },
    /// Detach a volume from a node.
    Detach {
        volume: &'a str,
        node: &'a str,
        force: bool,
    },
    /// Remove a controller from the cluster.
    RemoveController { name: &'a str },
    /// Transfer leadership to a controller.
    TransferLeader { name: &'a str },
}

pub(super) struct Request {
    pub(super) method: Method,
    pub(super) path: String,
    pub(super) body: Option<Vec<u8>>,
}

impl Wish<'_> {
    pub(super) fn request(&self, dry_run: bool) -> Request {
        let (method, path, body, force) = match self {
            Self::CreateJoinToken(spec) => (Method::POST, "join-tokens".to_owned(), body(spec), false),
            Self::SucceedAuthority => (Method::POST, "authority/succeed".to_owned(), None, false),
            Self::DropFormerAuthority { force } => {
                (Method::POST, "authority/drop-former".to_owned(), None, *force)
            }
            Self::RenewToken => (Method::POST, "own-token/renew".to_owned(), None, false),
            Self::CreateTenant(spec) => (Method::POST, "tenants".to_owned(), body(spec), false),
            Self::ChangeTenant { name, change } => (
                Method::PATCH,
                format!("tenants/{}", segment(name)),
                body(change),
                false,
            ),
            Self::DeleteTenant { name } => {
                (Method::DELETE, format!("tenants/{}", segment(name)), None, false)
            }
            Self::TenantJoinToken { name } => (
                Method::POST,
                format!("tenants/{}/join-token", segment(name)),
                None,
                false,
            ),
            Self::CreateToken(spec) => (Method::POST, "tokens".to_owned(), body(spec), false),
            Self::DeleteToken { name } => (Method::DELETE, format!("tokens/{}", segment(name)), None, false),
            Self::CreateNode(spec) => (Method::POST, "nodes".to_owned(), body(spec), false),
            Self::ChangeNode { name, change } => (
                Method::PATCH,
                format!("nodes/{}", segment(name)),
                body(change),
                false,
            ),
            Self::DeleteNode { name, force } => {
                (Method::DELETE, format!("nodes/{}", segment(name)), None, *force)
            }
            Self::CreatePool(spec) => (Method::POST, "pools".to_owned(), body(spec), false),
            Self::ChangePool { name, node, change } => (
                Method::PATCH,
                format!("pools/{}/nodes/{}", segment(name), segment(node)),
                body(change),
                false,
            ),
            Self::DeletePool { name, node, force } => (
                Method::DELETE,
                format!("pools/{}/nodes/{}", segment(name), segment(node)),
                None,
                *force,
            ),
            Self::ReplacePool {
                name,
                node,
                storage,
                force,
            } => (
                Method::POST,
                format!("pools/{}/nodes/{}/replace", segment(name), segment(node)),
                body(storage),
                *force,
            ),
            Self::RemoveOrphans { name, node, removal } => (
                Method::POST,
                format!("pools/{}/nodes/{}/remove-orphans", segment(name), segment(node)),
                body(removal),
                false,
            ),
            Self::CreateClass(spec) => (Method::POST, "classes".to_owned(), body(spec), false),
            Self::DeleteClass { name } => (Method::DELETE, format!("classes/{}", segment(name)), None, false),
            Self::CreateVolume(spec) => (Method::POST, "volumes".to_owned(), body(spec), false),
            Self::DeleteVolume { name, force } => {
                (Method::DELETE, format!("volumes/{}", segment(name)), None, *force)
            }
            Self::RetireVolume { name } => (
                Method::POST,
                format!("volumes/{}/retire", segment(name)),
                None,
                false,
            ),
            Self::CreateSnapshots(spec) => (Method::POST, "snapshots".to_owned(), body(spec), false),
            Self::DeleteSnapshot { volume, name } => (Method::DELETE, snapshot(volume, name), None, false),
            Self::Restore { volume, name, spec } => (
                Method::POST,
                format!("{}/restore", snapshot(volume, name)),
                body(spec),
                false,
            ),
            Self::Clone { volume, spec } => (
                Method::POST,
                format!("volumes/{}/clone", segment(volume)),
                body(spec),
                false,
            ),
            Self::RollBack { volume, name } => (
                Method::POST,
                format!("{}/rollback", snapshot(volume, name)),
                None,
                false,
            ),
            Self::UndoRollBack { volume, name } => (
                Method::DELETE,
                format!("{}/rollback", snapshot(volume, name)),
                None,
                false,
            ),
            Self::AdoptVolume { name, adoption } => (
                Method::POST,
                format!("volumes/{}/adopt", segment(name)),
                body(adoption),
                false,
            ),
            Self::ChangeVolume { name, change } => (
                Method::PATCH,
                format!("volumes/{}", segment(name)),
                body(change),
                false,
            ),
            Self::CancelResize { name } => (
                Method::DELETE,
                format!("volumes/{}/resize", segment(name)),
                None,
                false,
            ),
            Self::Scrub { volume, spec } => (
                Method::POST,
                format!("volumes/{}/scrub", segment(volume)),
                body(spec),
                false,
            ),
            Self::CancelScrub { volume } => (
                Method::DELETE,
                format!("volumes/{}/scrub", segment(volume)),
                None,
                false,
            ),
            Self::AcknowledgeScrub { volume } => (
                Method::POST,
                format!("volumes/{}/scrub/acknowledge", segment(volume)),
                None,
                false,
            ),
            Self::CreateReplica { volume, spec } => (
                Method::POST,
                format!("volumes/{}/replicas", segment(volume)),
                body(spec),
                false,
            ),
            Self::DeleteReplica {
                volume,
                replica,
                force,
            } => {
                let path = format!("volumes/{}/replicas/{replica}", segment(volume));
                (Method::DELETE, path, None, *force)
            }
            Self::Rebalance(spec) => (Method::POST, "rebalance".to_owned(), body(spec), false),
            Self::CancelRebalance => (Method::DELETE, "rebalance".to_owned(), None, false),
            Self::DrainNode { name } => (
                Method::POST,
                format!("nodes/{}/drain", segment(name)),
                None,
                false,
            ),
            Self::UndrainNode { name } => (
                Method::POST,
                format!("nodes/{}/undrain", segment(name)),
                None,
                false,
            ),
            Self::LoseNode { name } => (Method::POST, format!("nodes/{}/lost", segment(name)), None, false),
            Self::Attach { volume, spec } => (
                Method::POST,
                format!("volumes/{}/attachments", segment(volume)),
                body(spec),
                false,
            ),
            Self::Detach { volume, node, force } => {
                let path = format!("volumes/{}/attachments/{}", segment(volume), segment(node));
                (Method::DELETE, path, None, *force)
            }
            Self::RemoveController { name } => (
                Method::DELETE,
                format!("controllers/{}", segment(name)),
                None,
                false,
            ),
            Self::TransferLeader { name } => (
                Method::POST,
                format!("controllers/{}/transfer-leader", segment(name)),
                None,
                false,
            ),
        };
        let query = match (dry_run, force) {
            (false, false) => "",
            (true, false) => "?dry_run=true",
            (false, true) => "?force=true",
            (true, true) => "?dry_run=true&force=true",
        };
        Request {
            method,
            path: format!("/api/v1/{path}{query}"),
            body,
        }
    }
}

pub(super) fn snapshot(volume: &str, name: &str) -> String {
    format!("snapshots/{}/{}", segment(volume), segment(name))
}

pub(super) fn body<T: Serialize>(value: &T) -> Option<Vec<u8>> {
    // Serialization cannot fail, because API objects have only string keys and finite numbers. If it did, the
    // server would reject the request for its missing body.
    serde_json::to_vec(value).ok()
}

/// Percent-encodes user input so that it remains a single path segment or query value.
pub(super) fn segment(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric()
            || matches!(byte, b'-' | b'_' | b'~')
            || (byte == b'.' && text.len() > 2)
        {
            out.push(char::from(byte));
        } else if write!(out, "%{byte:02X}").is_err() {
            break; // writing to a String cannot fail
        }
    }
    out
}
