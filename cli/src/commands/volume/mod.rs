//! The `storctl volume` commands.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use attach::{AttachArgs, DetachArgs};
use clap::Subcommand;
use placement::PlacementArgs;
use stor_api::client::{Client, Error, Filter};
use stor_api::objects::{Checksums, Replica, ReplicaState, RestoreSpec, Volume, VolumeDetails, VolumeState};
use stor_api::{calls, size};
use stor_encryption::DataKey;

use crate::commands::{completion, snapshot};
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::existing::{Existing, IfExists};
use crate::key_file::KeyFile;
use crate::parse::{self, VolumeSize};
use crate::wait::{self, PollResult};

mod adopt;
mod attach;
mod clone;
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
        if_exists: IfExists,
    },
    /// List volumes
    List(list::ListArgs),
    /// Show the details of a volume: replicas, attachments and I/O counters
    Describe {
        /// Volume name or id
        #[arg(add = completion::volumes(), value_parser = parse::existing)]
        name: String,
    },
    /// Delete a volume and its data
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
    /// Increase the size of a volume; the volume may be in use
    Resize {
        /// Volume name
        #[arg(add = completion::volumes(), value_parser = parse::existing)]
        name: String,
        /// New size, such as 20Gi, or an increase, such as +5Gi; must not be smaller than the current size. Replaces the target of a
        /// pending resize
        #[arg(value_parser = resize::NewSize::parse, required_unless_present = "cancel")]
        size: Option<resize::NewSize>,
        /// Cancel a pending resize: the volume keeps its size
        #[arg(long, conflicts_with = "size")]
        cancel: bool,
    },
    /// Change the minimum in-sync replicas, rate limits, properties, class, checksums or protection of a volume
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

/// Arguments of `volume create`.
#[derive(Debug, Default, clap::Args)]
pub(crate) struct CreateArgs {
    /// Volume name
    #[arg(value_parser = parse::volume_name)]
    name: String,
    /// Size, such as 10Gi, 500Mi or 1T; from 1Mi to 64Ti, rounded up to a multiple of 4096 bytes [default:
    /// the size of the source snapshot or volume]
    #[arg(value_parser = parse::volume_size, allow_negative_numbers = true,
        required_unless_present_any = ["size_flag", "from_snapshot", "from_volume"])]
    size: Option<VolumeSize>,
    /// The size, as an option
    #[arg(long = "size", value_name = "SIZE", value_parser = parse::volume_size, conflicts_with = "size")]
    size_flag: Option<VolumeSize>,
    /// Create the volume from a snapshot, on the nodes that hold the snapshot; instant where the pool can
    /// share blocks
    #[arg(long, value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = snapshot::existing,
        conflicts_with_all = ["from_volume", "near"])]
    from_snapshot: Option<snapshot::Name>,
    /// Create the volume as a clone of another volume's current contents
    #[arg(long, value_name = "VOLUME", add = completion::volumes(), value_parser = parse::existing,
        conflicts_with = "near")]
    from_volume: Option<String>,
    #[command(flatten)]
    placement: PlacementArgs,
    /// Logical sector size: 512 for disk images and file systems made on ordinary disks, or 4096 [default: from the
    /// class, otherwise 4096]
    #[arg(long, value_name = "BYTES", value_parser = size::parse_sector, conflicts_with_all = ["from_snapshot", "from_volume"])]
    sector_size: Option<u32>,
    /// Check every read against checksums, and repair damage [default: from the class, otherwise on]
    #[arg(long, value_name = "on|off", conflicts_with_all = ["from_snapshot", "from_volume"])]
    checksums: Option<Checksums>,
    /// Encrypt the volume on the nodes that use it; a clone is encrypted if its source is
    #[arg(long, requires = "key_file", conflicts_with_all = ["from_snapshot", "from_volume"])]
    encrypt: bool,
    /// With --encrypt: file with the passphrase or key. It is not sent to the cluster, and the data is lost
    /// without it
    #[arg(long, value_name = "FILE", requires = "encrypt", value_hint = clap::ValueHint::FilePath,
        conflicts_with_all = ["from_snapshot", "from_volume"])]
    key_file: Option<PathBuf>,
    /// Tenant that owns the volume [default: the tenant of your token, if any]
    #[arg(long, add = completion::tenants(), value_parser = parse::existing, conflicts_with_all = ["from_snapshot", "from_volume"])]
    tenant: Option<String>,
    #[command(flatten)]
    if_exists: IfExists,
}

/// Runs a `storctl volume` subcommand.
pub(crate) async fn run(context: &Context, verb: VolumeVerb) -> Result<(), Failure> {
    let client = &context.client;
    match verb {
        VolumeVerb::Create(args) => create(context, *args).await,
        VolumeVerb::List(args) => list::list(context, args).await,
        VolumeVerb::Describe { name } => context.out.object(&find(client, &name).await?, render::describe),
        VolumeVerb::Resize {
            name,
            size: Some(size),
            ..
        } => resize::resize(context, &name, size).await,
        VolumeVerb::Resize { name, size: None, .. } => resize::cancel(context, &name).await,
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
        VolumeVerb::Clone {
            source,
            name,
            if_exists,
        } => {
            let from_volume = Some(source);
            restore(
                context,
                CreateArgs {
                    name,
                    from_volume,
                    if_exists,
                    ..CreateArgs::default()
                },
            )
            .await
        }
        VolumeVerb::Adopt(args) => adopt::adopt(context, args).await,
        VolumeVerb::Import(args) => Box::pin(transfer::import::import(context, *args)).await,
        VolumeVerb::Export(args) => Box::pin(transfer::export::export(context, args)).await,
        VolumeVerb::Attach(args) => attach::attach(context, args).await,
        VolumeVerb::Detach(args) => attach::detach(context, args).await,
    }
}

/// Creates the volume `name` from a snapshot, with the settings of the snapshot's volume.
pub(crate) async fn restore_snapshot(
    context: &Context,
    from: snapshot::Name,
    name: String,
    if_exists: IfExists,
) -> Result<(), Failure> {
    let from_snapshot = Some(from);
    restore(
        context,
        CreateArgs {
            name,
            from_snapshot,
            if_exists,
            ..CreateArgs::default()
        },
    )
    .await
}

/// Finds a volume by name or, since logs and directories use it, by id.
async fn find(client: &Client, name: &str) -> Result<VolumeDetails, Failure> {
    let is_id = name.len() == 36 && name.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-');
    match client.volume_details(name).await {
        Err(error @ Error::NotFound { .. }) if is_id => {
            let mut volumes = client.volumes_with_details(&Filter::default()).await?.into_iter();
            Ok(volumes
                .find(|volume| volume.id.eq_ignore_ascii_case(name))
                .ok_or(error)?)
        }
        result => Ok(result?),
    }
}

/// Applies `--if-exists` to the name of a new volume.
pub(crate) async fn check_existing(
    context: &Context,
    name: &str,
    if_exists: IfExists,
) -> Result<Option<Existing>, Failure> {
    let lookup = context.client.volume(name).await;
    if_exists.check_lookup(&format!("volume {name}"), lookup, |volume| Some(&volume.created))
}

/// Creates a volume from a snapshot, or as a clone of another volume.
async fn restore(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    let existing = check_existing(context, &args.name, args.if_exists).await?;
    let spec = RestoreSpec {
        name: args.name,
        size_bytes: args.size.map(|size| size.bytes),
        class: args.placement.class,
        replicas: args.placement.replicas,
        pool: args.placement.pool,
        tags: args.placement.tag,
        spread: args.placement.spread,
        together: args.placement.together,
        min_in_sync: args.placement.min_in_sync,
    };
    let from = match (args.from_snapshot, args.from_volume) {
        (Some(from), _) => from,
        (None, Some(volume)) => return clone::clone(context, &volume, &spec, existing).await,
        (None, None) => return Err(Failure::new(Exit::Usage, "no volume size specified")),
    };
    let request = context
        .prepare(calls::restore(&from.volume, &from.name, &spec.clone().into()))
        .await?;
    if existing.is_none() {
        snapshot::warn_of_copying(context, &[from.volume.as_str()]).await?;
    }
    let mut volume = request.send().await?;
    if !context.no_wait {
        volume = wait_until_created(context, &spec.name).await?;
        clone::warn_of_loss(context, &spec.name).await;
    }
    context.out.created(existing, &volume, |volume| {
        created_from_message(volume, &from.to_string(), !context.no_wait)
    })
}

/// Formats the result message for a volume created from a snapshot, a backup or another volume.
pub(crate) fn created_from_message(volume: &Volume, source: &str, done: bool) -> String {
    let nodes: Vec<&str> = volume.replicas.iter().map(|r| r.node.as_str()).collect();
    let (name, size) = (&volume.name, size::format(volume.size_bytes));
    let outcome = if done { "created" } else { "is being created" };
    format!(
        "volume {name} {outcome} from {source}: {size} on {}\n",
        nodes.join(", ")
    )
}

async fn create(context: &Context, mut args: CreateArgs) -> Result<(), Failure> {
    args.size = args.size.or(args.size_flag);
    let requested = match args.size {
        Some(requested) if args.from_snapshot.is_none() && args.from_volume.is_none() => requested,
        _ => return restore(context, args).await,
    };
    let mut spec = args.placement.request(args.name, requested.bytes, args.tenant)?;
    spec.sector_size = args.sector_size;
    spec.checksums = args.checksums;
    let key_file = args.key_file.as_deref().map(KeyFile::read).transpose()?;
    if let Some(key_file) = &key_file {
        spec.wrapped_key = Some(key_file.wrap(&DataKey::generate()?)?);
    }
    if let Some(requested) = requested.rounded_from {
        context.out.remark(&format!(
            "size rounded up from {requested} to {} bytes, a multiple of {}",
            spec.size_bytes,
            size::BLOCK
        ));
    }
    let existing = check_existing(context, &spec.name, args.if_exists).await?;
    let mut volume = context.send(calls::create_volume(&spec)).await?;
    if let Some(key_file) = key_file.filter(|_| volume.wrapped_key != spec.wrapped_key) {
        let existing = format!("the existing volume {}", spec.name);
        let opened = key_file.open(&existing, volume.wrapped_key.as_deref());
        opened.map_err(|failure| Failure::new(Exit::Conflict, failure.title).help("choose another name"))?;
    }
    if !context.no_wait {
        volume.volume = wait_until_created(context, &spec.name).await?;
    }
    context.out.created(existing, &volume, |volume| {
        let nodes: Vec<&str> = volume.replicas.iter().map(|r| r.node.as_str()).collect();
        let (name, size) = (&volume.name, size::format(volume.size_bytes));
        let state = if volume.state == VolumeState::Creating {
            "is being created"
        } else {
            "created"
        };
        format!("volume {name} {state}: {size} on {}\n", nodes.join(", "))
    })
}

/// Waits until a volume can be attached.
pub(crate) async fn wait_until_created(context: &Context, name: &str) -> Result<Volume, Failure> {
    let mut failing_since = None;
    wait::until(context, &format!("creation of volume {name}"), async || {
        poll_creation(&context.client, name, &mut failing_since).await
    })
    .await
}

/// How long a replica may stay failed before the creation is reported as failed. A failure that lasts this
/// long, such as a full pool or a broken disk, is unlikely to resolve soon.
const REPLICA_FAILURE_TIMEOUT: Duration = Duration::from_secs(5);

async fn poll_creation(
    client: &Client,
    name: &str,
    failing_since: &mut Option<Instant>,
) -> Result<PollResult<Volume>, Failure> {
    let volume = client.volume(name).await?;
    if !volume
        .replicas
        .iter()
        .any(|replica| replica.state == ReplicaState::Failed)
    {
        *failing_since = None;
    } else if failing_since.get_or_insert_with(Instant::now).elapsed() >= REPLICA_FAILURE_TIMEOUT
        && volume.state == VolumeState::Creating
    {
        return Err(Failure::failed(format!(
            "cannot create the replicas of volume {name} on the selected nodes"
        ))
        .detail(volume.reason)
        .help(format!(
            "fix the cause and the creation resumes automatically; or delete the volume and create it \
                 again to place it elsewhere: storctl volume delete {name}"
        )));
    }
    Ok(match volume.state {
        VolumeState::Creating => {
            let ready = volume
                .replicas
                .iter()
                .filter(|replica| is_created(replica))
                .count();
            let mut status = format!("creating replicas, {ready} of {} ready", volume.replicas.len());
            if !volume.reason.is_empty() {
                status = format!("{status}; {}", volume.reason);
            }
            let copied = volume
                .replicas
                .iter()
                .filter(|candidate| candidate.resync_left_bytes.is_some());
            let copied = copied
                .filter_map(|candidate| candidate.resync_percent)
                .min_by(f64::total_cmp);
            if copied.is_some() {
                status = format!("{status}; copying the snapshot");
            }
            PollResult::Pending(status, copied)
        }
        VolumeState::Failed => {
            return Err(Failure::failed(format!("cannot create volume {name}"))
                .detail(volume.reason)
                .help(format!(
                    "fix the cause, or delete the volume with `storctl volume delete {name}`"
                )));
        }
        VolumeState::Unknown => PollResult::Pending("no node has reported the volume yet".to_owned(), None),
        VolumeState::Healthy
        | VolumeState::Degraded
        | VolumeState::Suspended
        | VolumeState::CatalogueBehind => PollResult::Done(volume),
        VolumeState::Deleting => return Err(Failure::failed(format!("volume {name} is being deleted"))),
    })
}

/// Whether the replica's node has reported that the replica exists.
fn is_created(replica: &Replica) -> bool {
    match replica.state {
        ReplicaState::InSync | ReplicaState::Stale | ReplicaState::Syncing => true,
        ReplicaState::Creating | ReplicaState::Offline | ReplicaState::Failed | ReplicaState::Deleting => {
            false
        }
    }
}

pub(crate) use attach::{wait_until_attached, wait_until_detached};
pub(crate) use delete::{table as left_behind, tombstones, wait_until_deleted};
pub(crate) use render::{replica_table, volume_and_replicas};
