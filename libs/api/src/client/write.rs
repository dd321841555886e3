//! Mutating API calls. Each call sends a [`Wish`].

use super::{Client, Error, Wish};
use crate::maintenance::{PoolReplacement, Rebalance, RebalanceSpec};
use crate::objects::{
    Attachment, AttachmentSpec, Class, ClassSpec, JoinToken, JoinTokenSpec, NewToken, Node, NodeChange,
    NodeSpec, OrphanRemoval, Page, Plan, Pool, PoolChange, PoolSpec, ReplicaSpec, RestoreSpec, ScrubSpec,
    Snapshot, SnapshotsSpec, Tenant, TenantChange, TenantSpec, TokenRenewed, TokenSpec, Volume,
    VolumeAdoption, VolumeChange, VolumeSpec,
};

impl Client {
    /// Starts the resyncs of a volume that are delayed after repeated failures. Returns one step for each.
    pub async fn resync_now(&self, volume: &str, dry_run: bool) -> Result<Plan, Error> {
        let path = format!(
            "/api/v1/volumes/{}/resync?dry_run={dry_run}",
            super::mutation::segment(volume)
        );
        self.exchange(reqwest::Method::POST, &path, None).await
    }

    /// Returns what `mutation` would do, without applying it (dry run).
    pub async fn plan(&self, mutation: &Wish<'_>) -> Result<Plan, Error> {
        self.send(mutation, true).await
    }

    /// Creates a join token for a node or controller.
    pub async fn create_join_token(&self, spec: &JoinTokenSpec) -> Result<JoinToken, Error> {
        self.send(&Wish::CreateJoinToken(spec), false).await
    }

    /// Creates a tenant.
    pub async fn create_tenant(&self, spec: &TenantSpec) -> Result<Tenant, Error> {
        self.send(&Wish::CreateTenant(spec), false).await
    }

    /// Changes a tenant's quotas and allowed pools.
    pub async fn change_tenant(&self, name: &str, change: &TenantChange) -> Result<Tenant, Error> {
        self.send(&Wish::ChangeTenant { name, change }, false).await
    }

    /// Deletes a tenant that owns no objects.
    pub async fn delete_tenant(&self, name: &str) -> Result<(), Error> {
        self.send_delete(&Wish::DeleteTenant { name }).await
    }

    /// Creates the join token that all diskless nodes of a tenant use. The previous token is revoked.
    pub async fn tenant_join_token(&self, name: &str) -> Result<JoinToken, Error> {
        self.send(&Wish::TenantJoinToken { name }, false).await
    }

    /// Creates an API token.
    pub async fn create_token(&self, spec: &TokenSpec) -> Result<NewToken, Error> {
        // The nonce makes a retry return the same token, in case the first response is lost.
        let mut spec = spec.clone();
        if spec.nonce.is_none() {
            spec.nonce = stor_pki::nonce().ok();
        }
        self.send(&Wish::CreateToken(&spec), false).await
    }

    /// Revokes an API token.
    pub async fn delete_token(&self, name: &str) -> Result<(), Error> {
        self.send_delete(&Wish::DeleteToken { name }).await
    }

    /// Registers a node.
    pub async fn create_node(&self, spec: &NodeSpec) -> Result<Node, Error> {
        self.send(&Wish::CreateNode(spec), false).await
    }

    /// Changes a node.
    pub async fn change_node(&self, name: &str, change: &NodeChange) -> Result<Node, Error> {
        self.send(&Wish::ChangeNode { name, change }, false).await
    }

    /// Deletes a node. With `force`, also deletes its pools that have no replicas and drops its pending
    /// cleanup.
    pub async fn delete_node(&self, name: &str, force: bool) -> Result<(), Error> {
        self.send_delete(&Wish::DeleteNode { name, force }).await
    }

    /// Creates a pool on one node.
    pub async fn create_pool(&self, spec: &PoolSpec) -> Result<Pool, Error> {
        self.send(&Wish::CreatePool(spec), false).await
    }

    /// Changes a pool on one node.
    pub async fn change_pool(&self, name: &str, node: &str, change: &PoolChange) -> Result<Pool, Error> {
        self.send(&Wish::ChangePool { name, node, change }, false).await
    }

    /// Deletes a pool from one node. With `force`, even if the node has cleanup pending in the pool.
    pub async fn delete_pool(&self, name: &str, node: &str, force: bool) -> Result<(), Error> {
        self.send_delete(&Wish::DeletePool { name, node, force }).await
    }

    /// Replaces the storage of a failed pool. With `force`, even if the old storage holds the last replica of
    /// a volume or snapshot.
    pub async fn replace_pool(
        &self,
        name: &str,
        node: &str,
        storage: &PoolReplacement,
        force: bool,
    ) -> Result<Pool, Error> {
        let mutation = Wish::ReplacePool {
            name,
            node,
            storage,
            force,
        };
        self.send(&mutation, false).await
    }

    /// Requests the removal of orphaned data. The removal is complete when [`Client::orphans`] no longer
    /// lists it.
    pub async fn remove_orphans(&self, name: &str, node: &str, removal: &OrphanRemoval) -> Result<(), Error> {
        self.send_unit(&Wish::RemoveOrphans { name, node, removal })
            .await
            .map(drop)
    }

    /// Creates a class.
    pub async fn create_class(&self, spec: &ClassSpec) -> Result<Class, Error> {
        self.send(&Wish::CreateClass(spec), false).await
    }

    /// Deletes a class. Its volumes are not changed.
    pub async fn delete_class(&self, name: &str) -> Result<(), Error> {
        self.send_delete(&Wish::DeleteClass { name }).await
    }

    /// Creates a volume. It is in state `creating` until its replicas exist.
    pub async fn create_volume(&self, spec: &VolumeSpec) -> Result<Volume, Error> {
        self.send(&Wish::CreateVolume(spec), false).await
    }

    /// Starts to delete a volume. The deletion is complete when the volume is no longer found. With `force`,
    /// the volume is deleted immediately and [`Client::tombstones`] lists the replicas that nodes still have
    /// to remove.
    pub async fn delete_volume(&self, name: &str, force: bool) -> Result<(), Error> {
        self.send_delete(&Wish::DeleteVolume { name, force }).await
    }

    /// Marks a volume for deletion but keeps its snapshots. The volume is deleted with its last snapshot.
    pub async fn retire_volume(&self, name: &str) -> Result<(), Error> {
        self.send_unit(&Wish::RetireVolume { name }).await.map(drop)
    }

    /// Starts to create snapshots at the same instant. Poll them until they are ready or have failed.
    pub async fn create_snapshots(&self, spec: &SnapshotsSpec) -> Result<Page<Snapshot>, Error> {
        self.send(&Wish::CreateSnapshots(spec), false).await
    }

    /// Starts to delete a snapshot. The deletion is complete when the snapshot is no longer found.
    pub async fn delete_snapshot(&self, volume: &str, name: &str) -> Result<(), Error> {
        self.send_delete(&Wish::DeleteSnapshot { volume, name }).await
    }

    /// Creates a volume from a snapshot. It is in state `creating` until its first replicas exist.
    pub async fn restore(&self, volume: &str, name: &str, spec: &RestoreSpec) -> Result<Volume, Error> {
        self.send(&Wish::Restore { volume, name, spec }, false).await
    }

    /// Creates a volume from the current content of another volume. Poll until the new volume exists and has
    /// left the state `creating`. If the clone fails, the snapshot named by [`crate::name::of_clone`] reports
    /// the reason.
    pub async fn clone_volume(&self, volume: &str, spec: &RestoreSpec) -> Result<(), Error> {
        self.send_unit(&Wish::Clone { volume, spec }).await.map(drop)
    }

    /// Rolls a detached volume back to a snapshot. It is in state `creating` until the rollback completes.
    pub async fn roll_back(&self, volume: &str, name: &str) -> Result<Volume, Error> {
        self.send(&Wish::RollBack { volume, name }, false).await
    }

    /// Cancels a rollback in progress and returns the volume to its previous state.
    pub async fn undo_roll_back(&self, volume: &str, name: &str) -> Result<Volume, Error> {
        self.send(&Wish::UndoRollBack { volume, name }, false).await
    }

    /// Updates a volume's catalogue entry from its replicas, after the catalogue was restored from an old
    /// backup.
    pub async fn adopt_volume(&self, name: &str, adoption: &VolumeAdoption) -> Result<Volume, Error> {
        self.send(&Wish::AdoptVolume { name, adoption }, false).await
    }

    /// Changes a volume. A resize is complete when the volume has the requested size.
    pub async fn change_volume(&self, name: &str, change: &VolumeChange) -> Result<Volume, Error> {
        self.send(&Wish::ChangeVolume { name, change }, false).await
    }

    /// Cancels a pending resize; does nothing if there is none.
    pub async fn cancel_resize(&self, name: &str) -> Result<Volume, Error> {
        self.send(&Wish::CancelResize { name }, false).await
    }

    /// Starts to compare all replicas of a volume. The scrub has finished when [`Volume::scrub`] is no longer
    /// running.
    pub async fn scrub(&self, volume: &str, spec: &ScrubSpec) -> Result<Volume, Error> {
        self.send(&Wish::Scrub { volume, spec }, false).await
    }

    /// Cancels the running scrub.
    pub async fn cancel_scrub(&self, volume: &str) -> Result<Volume, Error> {
        self.send(&Wish::CancelScrub { volume }, false).await
    }

    /// Acknowledges the findings of scrubs.
    pub async fn acknowledge_scrub(&self, volume: &str) -> Result<Volume, Error> {
        self.send(&Wish::AcknowledgeScrub { volume }, false).await
    }

    /// Adds a replica to a volume. Complete when the new replica is in sync and any replica that it replaces
    /// has been removed.
    pub async fn create_replica(&self, volume: &str, spec: &ReplicaSpec) -> Result<Volume, Error> {
        self.send(&Wish::CreateReplica { volume, spec }, false).await
    }

    /// Removes a replica. Complete when the volume no longer lists it.
    pub async fn delete_replica(&self, volume: &str, replica: u32, force: bool) -> Result<(), Error> {
        let mutation = Wish::DeleteReplica {
            volume,
            replica,
            force,
        };
        self.send_delete(&mutation).await
    }

    /// Starts to rebalance the pools. Complete when [`Client::rebalance`] is no longer running.
    pub async fn start_rebalance(&self, spec: &RebalanceSpec) -> Result<Rebalance, Error> {
        self.send(&Wish::Rebalance(spec), false).await
    }

    /// Stops the rebalance; moves that have started are completed.
    pub async fn cancel_rebalance(&self) -> Result<Rebalance, Error> {
        self.send(&Wish::CancelRebalance, false).await
    }

    /// Drains a node. Complete when no volume has a replica on it.
    pub async fn drain_node(&self, name: &str) -> Result<Node, Error> {
        self.send(&Wish::DrainNode { name }, false).await
    }

    /// Allows replicas on a drained node again.
    pub async fn undrain_node(&self, name: &str) -> Result<Node, Error> {
        self.send(&Wish::UndrainNode { name }, false).await
    }

    /// Declares a node lost.
    pub async fn lose_node(&self, name: &str) -> Result<Node, Error> {
        self.send(&Wish::LoseNode { name }, false).await
    }

    /// Starts to attach a volume to a node.
    pub async fn attach(&self, volume: &str, spec: &AttachmentSpec) -> Result<Attachment, Error> {
        self.send(&Wish::Attach { volume, spec }, false).await
    }

    /// Starts to detach a volume from a node. Complete when the volume no longer lists the attachment.
    pub async fn detach(&self, volume: &str, node: &str, force: bool) -> Result<(), Error> {
        self.send_delete(&Wish::Detach { volume, node, force }).await
    }

    /// Removes a controller from the cluster.
    pub async fn remove_controller(&self, name: &str) -> Result<(), Error> {
        self.send_delete(&Wish::RemoveController { name }).await
    }

    /// Starts a CA rotation: a new CA issues certificates.
    pub async fn succeed_authority(&self) -> Result<(), Error> {
        self.send_unit(&Wish::SucceedAuthority).await.map(|_| ())
    }

    /// Finishes a CA rotation: the previous CA is no longer trusted. With `force`, even if nodes, controllers
    /// or tokens still depend on it.
    pub async fn drop_former_authority(&self, force: bool) -> Result<(), Error> {
        self.send_unit(&Wish::DropFormerAuthority { force })
            .await
            .map(|_| ())
    }

    /// Pins this client's API token to the current CA.
    pub async fn renew_token(&self) -> Result<TokenRenewed, Error> {
        self.send(&Wish::RenewToken, false).await
    }

    /// Transfers leadership to another controller.
    pub async fn transfer_leader(&self, name: &str) -> Result<(), Error> {
        self.send_unit(&Wish::TransferLeader { name }).await.map(|_| ())
    }
}
