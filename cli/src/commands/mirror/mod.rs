//! The `storctl mirror` commands.

mod group;
mod render;
mod switch;
mod wait;

use std::time::Duration;

use clap::{Args, Subcommand};
use stor_api::calls;
use stor_api::objects::{DrillSpec, MirrorGroupSpec, MirrorSpec, MirrorState};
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
    /// Create standby volumes that follow the backups of a volume or a group in another cluster
    Create(CreateArgs),
    /// List mirrors, and how old the data of each standby is
    List,
    /// List the groups, their members, and how this cluster differs from their primaries
    Groups,
    /// Clone the standbys of a group from one instant, and print their Kubernetes PersistentVolumes and claims
    Drill {
        /// Group name
        #[arg(long, value_parser = parse::existing)]
        group: String,
        /// End of the names of the clones and of their namespaces [default: drill]
        #[arg(long)]
        suffix: Option<String>,
    },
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
        /// Name or ID of the only other cluster that may promote without --force [default: any]
        #[arg(long, value_name = "CLUSTER")]
        successor: Option<String>,
        /// Demote even if the other clusters report that they cannot take over
        #[arg(long)]
        force: bool,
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
        #[arg(required_unless_present = "group", value_name = "NAME", add = completion::mirrors(), value_parser = parse::existing)]
        names: Vec<String>,
        /// Stop following this group, and delete the mirrors of all its members
        #[arg(long, conflicts_with = "names", value_parser = parse::existing)]
        group: Option<String>,
    },
}

/// Arguments of `storctl mirror create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Name of the mirror and of its new volume
    #[arg(required_unless_present = "group", value_parser = parse::volume_name)]
    name: Option<String>,
    /// Follow all present and later volumes of this group schedule in the other cluster, under their own names
    #[arg(long, value_name = "SCHEDULE", conflicts_with_all = ["name", "source", "tenant"], value_parser = parse::existing)]
    group: Option<String>,
    /// Remote to which the other cluster backs up [default: the only remote]
    #[arg(long, add = completion::remotes(), value_parser = parse::existing)]
    remote: Option<String>,
    /// Name of the volume in the other cluster; if several had that name, one of its backups as VOLUME@NAME
    #[arg(long, required_unless_present = "group", value_name = "VOLUME", value_parser = parse::existing)]
    source: Option<String>,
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
        MirrorVerb::Groups => {
            let empty = "no mirror groups found; see `storctl mirror create --help`";
            out.list(client.mirror_groups().await?, empty, render::group_table)
        }
        MirrorVerb::Drill { group, suffix } => {
            let spec = DrillSpec { group, suffix };
            group::drill(context, &spec).await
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
            force,
        } => switch::demote(context, volumes, remote, successor, force).await,
        MirrorVerb::Promote { volumes, force } => switch::promote(context, volumes, force).await,
        MirrorVerb::Rejoin { volumes, remote } => switch::rejoin(context, volumes, remote).await,
        MirrorVerb::Delete {
            group: Some(name), ..
        } => group::delete(context, &name).await,
        MirrorVerb::Delete { names, .. } => context.for_each(&names, delete).await,
    }
}

async fn create(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    let max_age_seconds = args.max_age.map(|age| age.as_secs());
    if let Some(name) = args.group {
        let spec = MirrorGroupSpec {
            name,
            remote: select_remote(context, args.remote.as_deref()).await?,
            class: args.class,
            replicas: args.replicas,
            max_age_seconds,
        };
        return group::create(context, &spec, args.if_exists).await;
    }
    let mut spec = MirrorSpec::default();
    (spec.name, spec.source) = args.name.zip(args.source).unwrap_or_default();
    let lookup = context.client.mirror(&spec.name).await;
    let previous_max_age = lookup.as_ref().ok().and_then(|one| one.max_age_seconds);
    let mut existing = args
        .if_exists
        .check_lookup(&format!("mirror {}", spec.name), lookup, |one| Some(&one.created))?;
    spec.remote = select_remote(context, args.remote.as_deref()).await?;
    spec.tenant = args.tenant;
    (spec.class, spec.replicas, spec.max_age_seconds) = (args.class, args.replicas, max_age_seconds);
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
