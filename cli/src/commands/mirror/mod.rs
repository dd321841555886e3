//! The `storctl mirror` commands.

mod render;
mod switch;
mod wait;

use std::time::Duration;

use clap::{Args, Subcommand};
use stor_api::calls;
use stor_api::objects::{MirrorSpec, MirrorState};
use switch::Volumes;

use crate::commands::backup::select_remote;
use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::existing::IfExists;
use crate::output::Done;
use crate::parse;

/// Subcommands of `storctl mirror`.
#[derive(Debug, Subcommand)]
pub(crate) enum MirrorVerb {
    /// Create a standby volume that follows the backups of a volume in another cluster
    Create(CreateArgs),
    /// List mirrors, and how old the data of each standby is
    List,
    /// Show the details of a mirror
    Describe {
        /// Mirror name
        #[arg(add = completion::mirrors(), value_parser = parse::existing)]
        name: String,
        /// Print only the Kubernetes PersistentVolume and claim
        #[arg(long, conflicts_with = "output")]
        manifests: bool,
    },
    /// Upload the final backups of detached volumes and make them standbys, so that another cluster can promote
    Demote {
        #[command(flatten)]
        volumes: Volumes,
        /// Remote that the clusters share [default: that of the volume's mirror or schedules, or the only one]
        #[arg(long, add = completion::remotes(), value_parser = parse::existing)]
        remote: Option<String>,
        /// ID of the only other cluster that may promote without --force [default: any]
        #[arg(long, value_name = "CLUSTER-ID")]
        successor: Option<String>,
    },
    /// Make standbys the primaries, and print their Kubernetes PersistentVolumes and claims
    Promote {
        #[command(flatten)]
        volumes: Volumes,
        /// Continue from the last complete copy, without a demotion or the remote; newer writes will be missing
        #[arg(long)]
        force: bool,
    },
    /// Make former primaries standbys after a forced promotion elsewhere; their diverged data is kept
    Rejoin {
        #[command(flatten)]
        volumes: Volumes,
        /// Remote that the clusters share [default: that of the volume's mirror or schedules, or the only one]
        #[arg(long, add = completion::remotes(), value_parser = parse::existing)]
        remote: Option<String>,
    },
    /// Stop mirroring a volume; the volume and its backups are kept
    Delete {
        /// Mirror names
        #[arg(required = true, value_name = "NAME", add = completion::mirrors(), value_parser = parse::existing)]
        names: Vec<String>,
    },
}

/// Arguments of `storctl mirror create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Name of the mirror and of its new volume
    #[arg(value_parser = parse::volume_name)]
    name: String,
    /// Remote to which the other cluster backs up [default: the only remote]
    #[arg(long, add = completion::remotes(), value_parser = parse::existing)]
    remote: Option<String>,
    /// Name of the volume in the other cluster; if several had that name, one of its backups as VOLUME@NAME
    #[arg(long, value_name = "VOLUME", value_parser = parse::existing)]
    source: String,
    /// Tenant that owns the source, if several have a volume of this name
    #[arg(long, add = completion::tenants(), value_parser = parse::existing)]
    tenant: Option<String>,
    /// Class of the standby [default: the source's, if this cluster has it]
    #[arg(long, add = completion::classes(), value_parser = parse::existing)]
    class: Option<String>,
    /// Number of replicas [default: from the class, otherwise from the source]
    #[arg(long, value_parser = clap::value_parser!(u8).range(1..=8))]
    replicas: Option<u8>,
    /// Warn if the standby's data is older than this, such as 1h [default: after two missed runs of the source's
    /// schedule]
    #[arg(long, value_name = "AGE", value_parser = parse::age)]
    max_age: Option<Duration>,
    #[command(flatten)]
    if_exists: IfExists,
}

/// Runs a `storctl mirror` subcommand.
pub(crate) async fn run(context: &Context, verb: MirrorVerb) -> Result<(), Failure> {
    let (client, out) = (&context.client, &context.out);
    match verb {
        MirrorVerb::Create(args) => create(context, args).await,
        MirrorVerb::List => {
            let empty = "no mirrors found; see `storctl mirror create --help`";
            out.list(client.mirrors().await?, empty, render::table)
        }
        MirrorVerb::Describe { name, manifests } => out.object(&client.mirror(&name).await?, |mirror| {
            if manifests {
                mirror.manifests()
            } else {
                render::describe(mirror)
            }
        }),
        MirrorVerb::Demote {
            volumes,
            remote,
            successor,
        } => switch::demote(context, volumes, remote, successor).await,
        MirrorVerb::Promote { volumes, force } => switch::promote(context, volumes, force).await,
        MirrorVerb::Rejoin { volumes, remote } => switch::rejoin(context, volumes, remote).await,
        MirrorVerb::Delete { names } => {
            context
                .for_each(&names, async |context, name| delete(context, name).await)
                .await
        }
    }
}

async fn create(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    let lookup = context.client.mirror(&args.name).await;
    let previous_max_age = lookup.as_ref().ok().and_then(|one| one.max_age_seconds);
    let mut existing = args
        .if_exists
        .check_lookup(&format!("mirror {}", args.name), lookup, |one| Some(&one.created))?;
    let mut spec = MirrorSpec::default();
    spec.remote = select_remote(context, args.remote.as_deref()).await?;
    spec.name = args.name;
    spec.source = args.source;
    spec.tenant = args.tenant;
    spec.class = args.class;
    spec.replicas = args.replicas;
    spec.max_age_seconds = args.max_age.map(|age| age.as_secs());
    let mut mirror = context.send(calls::create_mirror(&spec)).await?;
    // A repeated command does change something if it has another limit, or finds the first copy unfinished.
    if existing
        .take_if(|_| mirror.max_age_seconds != previous_max_age)
        .is_some()
    {
        context
            .out
            .remark("the mirror already exists; its --max-age was changed");
    }
    if mirror.state == MirrorState::Syncing {
        existing = None;
        wait::finish(context, &wait::CREATION, std::slice::from_mut(&mut mirror)).await?;
    }
    render::warn(&mirror);
    context.out.created(existing, &mirror, render::outcome)
}

async fn delete(context: &Context, name: &str) -> Result<(), Failure> {
    let request = context.prepare(calls::delete_mirror(name)).await?;
    let warning = format!("Volume {name} will be kept, but no longer mirrored.");
    let command = format!("storctl mirror delete {name}");
    request.confirm_plan(&warning, &command).await?;
    request.send().await?;
    context.out.done(
        &Done::new("mirror", name, "deleted"),
        &format!("mirror {name} deleted; its volume is kept"),
    )
}
