//! `storctl volume create`.

use std::path::PathBuf;

use stor_api::objects::{RestoreSpec, Volume, VolumeState};
use stor_api::{calls, size};
use stor_encryption::DataKey;

use super::clone::{self, created_from_message};
use super::placement::{CopyArgs, PlacementArgs};
use crate::commands::completion;
use crate::commands::members::Members;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::existing::{Existing, IfExists};
use crate::key_file::KeyFile;
use crate::parse::{self, VolumeSize};
use crate::snapshot_name::{self, Name};
use crate::wait::snapshot::warn_of_copying;
use crate::wait::volume::wait_until_created;

/// Arguments of `volume create`.
#[derive(Debug, clap::Args)]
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
    #[arg(long, value_name = "VOLUME@NAME", add = completion::snapshots(), value_parser = snapshot_name::existing,
        conflicts_with_all = ["from_volume", "near", "sector_size", "checksums"])]
    from_snapshot: Option<Name>,
    /// Create the volume as a clone of another volume's current contents
    #[arg(long, value_name = "VOLUME", add = completion::volumes(), value_parser = parse::existing,
        conflicts_with_all = ["near", "sector_size", "checksums", "tenant"])]
    from_volume: Option<String>,
    #[command(flatten)]
    placement: PlacementArgs,
    /// Encrypt the volume on the nodes that use it; a clone is encrypted if its source is
    #[arg(long, requires = "key_file", conflicts_with_all = ["from_snapshot", "from_volume"])]
    encrypt: bool,
    /// With --encrypt: file with the passphrase or key. It is not sent to the cluster, and the data is lost
    /// without it
    #[arg(long, value_name = "FILE", requires = "encrypt", value_hint = clap::ValueHint::FilePath,
        conflicts_with_all = ["from_snapshot", "from_volume"])]
    key_file: Option<PathBuf>,
    /// What `volume describe` calls the key [default: the name of the file]
    #[arg(long, value_name = "TEXT", requires = "encrypt")]
    key_name: Option<String>,
    #[command(flatten)]
    if_exists: IfExists,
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

/// Creates the volume `name` from a snapshot, and with `is_group` one from each other snapshot of its instant.
pub(crate) async fn restore_snapshot(
    context: &Context,
    (from, is_group): (Name, bool),
    (name, tenant): (String, Option<String>),
    args: CopyArgs,
) -> Result<(), Failure> {
    let existing = check_existing(context, &name, args.if_exists.of_copy()).await?;
    let spec = RestoreSpec {
        tenant,
        ..args.request(name)?
    };
    let (call, source) = if is_group {
        let call = calls::restore_group(&from.volume, &from.name, &spec);
        (call.returning(), format!("the group of {from}"))
    } else {
        (
            calls::restore(&from.volume, &from.name, &spec).returning(),
            from.to_string(),
        )
    };
    let request = context.prepare(call).await?;
    if existing.is_none() {
        warn_of_copying(context, &[from.volume.as_str()]).await?;
    }
    let mut volumes: Members<Volume> = request.send().await?;
    for volume in volumes.all().iter_mut().filter(|_| !context.no_wait) {
        *volume = wait_until_created(context, &volume.name).await?;
        clone::warn_of_loss(context, &volume.name).await;
    }
    context.out.created(existing, &volumes, |volumes| {
        volumes.lines(|volume| created_from_message(volume, &source, !context.no_wait))
    })
}

pub(super) async fn create(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    let (size, if_exists) = (args.size.or(args.size_flag), args.if_exists);
    let copy = |rules| CopyArgs {
        size,
        rules,
        if_exists,
    };
    let requested = match (args.from_snapshot, args.from_volume, size) {
        (Some(from), ..) => {
            let new = (args.name, args.placement.tenant());
            return restore_snapshot(context, (from, false), new, copy(args.placement.rules)).await;
        }
        (_, Some(source), _) => {
            return clone::clone(context, &source, args.name, copy(args.placement.rules)).await;
        }
        (.., size) => size.ok_or_else(|| Failure::new(Exit::Usage, "no volume size specified"))?,
    };
    let mut spec = args.placement.request(args.name, requested.bytes)?;
    let key_file = args.key_file.as_deref().map(KeyFile::read).transpose()?;
    if let Some(key_file) = &key_file {
        spec.wrapped_key = Some(key_file.wrap(&DataKey::generate()?)?);
        spec.key_name = key_file.name(args.key_name);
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
        volume = wait_until_created(context, &spec.name).await?;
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
