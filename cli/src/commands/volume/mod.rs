//! The `storctl volume` commands.

use attach::{AttachArgs, DetachArgs};
use clap::Subcommand;
use create::CreateArgs;
use stor_api::calls;
use stor_api::client::{Client, Error, Filter};
use stor_api::objects::Volume;

use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;

mod adopt;
mod attach;
mod clone;
mod create;
mod delete;
mod list;
mod placement;
mod protection;
mod rekey;
mod render;
mod replica_count;
mod resize;
mod scrub;
mod set;
mod transfer;
mod trash;
mod unclaimed;

/// Subcommands of `storctl volume`.
#[derive(Debug, Subcommand)]
pub(crate) enum VolumeVerb {
    /// Create a volume
    Create(Box<CreateArgs>),
    /// Create a volume from the current contents of another; `volume create --from-volume` has more options
    Clone {
        /// Volume to clone
        #[arg(add = completion::volumes(), value_parser = parse::existing)]
        source: String,
        /// Name of the new volume
        #[arg(value_parser = parse::volume_name)]
        name: String,
        #[command(flatten)]
        copy: CopyArgs,
    },
    /// List volumes
    List(list::ListArgs),
    /// Show the details of a volume: replicas, attachments and I/O counters
    Describe {
        /// Volume name or id
        #[arg(add = completion::volumes(), value_parser = parse::existing)]
        name: String,
    },
    /// Delete a volume and its data, or move it to the trash if its class says so
    Delete {
        /// Volume names
        #[arg(required = true, value_name = "NAME", add = completion::volumes(), value_parser = parse::existing)]
        names: Vec<String>,
        /// Delete immediately, without waiting for nodes that are offline or cannot remove their replicas.
        /// The name can be reused at once; remaining replicas are listed and removed when their nodes
        /// recover. If the volume is attached on such a node, that node is fenced
        #[arg(long)]
        force: bool,
        /// Also delete the volume's snapshots
        #[arg(long)]
        snapshots: bool,
        /// Keep the snapshots. The volume can no longer be attached and is deleted with its last snapshot
        #[arg(long, conflicts_with_all = ["force", "snapshots"])]
        keep_snapshots: bool,
    },
    /// Take a volume and its snapshots out of the trash; for a Kubernetes claim, print its manifests
    Undelete(trash::UndeleteArgs),
    /// Delete a volume in the trash and its snapshots for good
    Purge(trash::PurgeArgs),
    /// Rename a detached volume; its snapshots, schedules and backups follow it
    Rename {
        /// Volume name
        #[arg(value_name = "OLD", add = completion::volumes(), value_parser = parse::existing)]
        name: String,
        /// New name
        #[arg(value_parser = parse::volume_name)]
        new: String,
    },
    /// Give a detached volume and its snapshots to another tenant; its backups stay with the previous one
    Give {
        /// Volume name
        #[arg(value_name = "VOLUME", add = completion::volumes(), value_parser = parse::existing)]
        volume: String,
        /// The new tenant
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        tenant: String,
        /// New name [default: its name, with the new tenant's prefix in place of the previous one's]
        #[arg(long, value_parser = parse::volume_name)]
        name: Option<String>,
    },
    /// Increase the size of a volume; the volume may be in use
    Resize {
        /// Volume name
        #[arg(add = completion::volumes(), value_parser = parse::existing)]
        name: String,
        /// New size, such as 20Gi, or an increase, such as +5Gi; must not be smaller than the current size. Replaces a
        /// pending resize
        #[arg(value_parser = resize::NewSize::parse, required_unless_present = "cancel")]
        size: Option<resize::NewSize>,
        /// Cancel a pending resize: the volume keeps its size
        #[arg(long, conflicts_with = "size")]
        cancel: bool,
    },
    /// Change the replica count, minimum in-sync replicas, rate limits, properties, class, checksums or protection of a volume
    Set(set::SetArgs),
    /// Change the passphrase of an encrypted volume; no data is rewritten, and the volume may be in use
    Rekey(rekey::RekeyArgs),
    /// Compare a tenant's volumes with the PersistentVolumes of its Kubernetes cluster
    Unclaimed(unclaimed::UnclaimedArgs),
    /// Verify all replicas and snapshots block by block and repair damage; the volume may be in use
    Scrub(scrub::ScrubArgs),
    /// Recover a volume from its replicas after a catalogue restore, or from a stale replica if no other is left
    Adopt(adopt::AdoptArgs),
    /// Create a volume from a raw, qcow2 or VMDK image, a block device or a pipe
    Import(Box<transfer::import::ImportArgs>),
    /// Write a volume or a snapshot to a raw, qcow2 or VMDK image, a block device or a pipe
    Export(transfer::export::ExportArgs),
    /// Attach a volume to a node as a block device
    Attach(AttachArgs),
    /// Detach a volume from a node
    Detach(DetachArgs),
}

/// Runs a `storctl volume` subcommand.
pub(crate) async fn run(context: &Context, verb: VolumeVerb) -> Result<(), Failure> {
    let client = &context.client;
    match verb {
        VolumeVerb::Create(args) => create::create(context, *args).await,
        VolumeVerb::List(args) => list::list(context, args).await,
        VolumeVerb::Describe { name } => context.out.object(&find(client, &name).await?, render::describe),
        VolumeVerb::Resize {
            name,
            size: Some(size),
            ..
        } => resize::resize(context, &name, size).await,
        VolumeVerb::Resize { name, size: None, .. } => resize::cancel(context, &name).await,
        VolumeVerb::Undelete(args) => trash::undelete(context, args).await,
        VolumeVerb::Purge(args) => trash::purge(context, args).await,
        VolumeVerb::Rename { name, new } => {
            // The controller takes a volume that had this name last for a repeated request.
            client.volume(&name).await?;
            let volume = context.send(calls::rename_volume(&name, &new)).await?;
            context
                .out
                .object(&volume, |_| format!("volume {name} renamed to {new}\n"))
        }
        VolumeVerb::Give { volume, tenant, name } => {
            let owner = stor_api::objects::NewOwner { tenant, name };
            let given = context.send(calls::give_volume(&volume, &owner)).await?;
            context.out.object(&given, |given| {
                format!(
                    "volume {volume} belongs to tenant {}, as {}\n",
                    owner.tenant, given.name
                )
            })
        }
        VolumeVerb::Set(args) => set::set(context, args).await,
        VolumeVerb::Rekey(args) => rekey::rekey(context, args).await,
        VolumeVerb::Unclaimed(args) => unclaimed::unclaimed(context, args).await,
        VolumeVerb::Scrub(args) => scrub::scrub(context, args).await,
        VolumeVerb::Delete {
            names,
            force,
            snapshots,
            keep_snapshots,
        } => {
            let delete = async |context: &Context, name: &String| {
                if keep_snapshots {
                    delete::delete_deferred(context, name).await
                } else {
                    delete::delete(context, name, force, snapshots).await
                }
            };
            context.for_each(&names, delete).await
        }
        VolumeVerb::Clone { source, name, copy } => clone::clone(context, &source, name, copy).await,
        VolumeVerb::Adopt(args) => adopt::adopt(context, args).await,
        VolumeVerb::Import(args) => Box::pin(transfer::import::import(context, *args)).await,
        VolumeVerb::Export(args) => Box::pin(transfer::export::export(context, args)).await,
        VolumeVerb::Attach(args) => attach::attach(context, args).await,
        VolumeVerb::Detach(args) => attach::detach(context, args).await,
    }
}

/// Finds a volume by name or, since logs and directories use it, by id.
async fn find(client: &Client, name: &str) -> Result<Volume, Failure> {
    let is_id = name.len() == 36 && name.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    match client.volume(name).await {
        Err(error @ Error::NotFound { .. }) if is_id => {
            let mut volumes = client.volumes(&Filter::default()).await?.into_iter();
            Ok(volumes
                .find(|volume| volume.id.eq_ignore_ascii_case(name))
                .ok_or(error)?)
        }
        result => Ok(result?),
    }
}

pub(crate) use clone::created_from_message;
pub(crate) use create::{check_existing, restore_snapshot};
pub(crate) use delete::{table as left_behind, tombstones};
pub(crate) use placement::CopyArgs;
pub(crate) use render::{replica_table, volume_and_replicas};
