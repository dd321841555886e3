//! The `storctl backup` commands.

mod decrypting_sink;
mod direct;
pub(crate) mod fill;
mod job;
mod render;
mod restore;
mod trash;

use clap::{Args, Subcommand};
use stor_api::client::{BackupRef, Filter};
use stor_api::objects::{Backup, BackupPin, BackupSpec};
use stor_api::{calls, size};

use crate::commands::completion;
use crate::commands::remote::access::AccessArgs;
use crate::context::Context;
use crate::duration::short_time;
use crate::error::{Exit, Failure};
use crate::existing::{Existing, IfExists, found};
use crate::snapshot_name::{self, Name};
use crate::wait::through_outage;
use crate::{parse, watch};

pub(crate) use direct::run as run_without_cluster;
pub(crate) use job::warn_of_unverified;

/// Subcommands of `storctl backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupVerb {
    /// Back a snapshot up to a remote; the snapshot is taken if it does not exist
    Create(CreateArgs),
    /// List the backups in a remote
    List(Box<ListArgs>),
    /// Show the details of a backup
    Describe(OneBackup),
    /// Restore a backup as a new volume, or into an existing one
    Restore(Box<restore::RestoreArgs>),
    /// Look into a backup: make a read-only volume that downloads only what is read
    Open(fill::OpenArgs),
    /// Download a backup on a storage node and check every chunk
    Verify(OneBackup),
    /// Write a backup to a raw image file; needs no cluster
    Export(Box<direct::ExportArgs>),
    /// Keep a backup from being pruned or deleted
    Pin(PinArgs),
    /// Allow a backup to be pruned or deleted again
    Unpin(PinArgs),
    /// Move a backup to the trash; other backups are not affected
    Delete(trash::Backups),
    /// Take a backup out of the trash
    Undelete(trash::Backups),
    /// Remove a backup in the trash from its remote
    Purge(trash::Backups),
    /// List the running and recent backup, restore, import, verify and delete jobs
    Jobs {
        /// Show only the job with this ID
        #[arg(add = completion::backup_jobs(), value_parser = parse::existing)]
        job: Option<String>,
        /// Show only the jobs for backups of this volume
        #[arg(long, conflicts_with = "job", add = completion::volumes(), value_parser = parse::existing)]
        volume: Option<String>,
    },
    /// Cancel a job; a restore loses its new volume, or only its damaged data if that volume has been attached
    Cancel {
        /// Job ID
        #[arg(add = completion::backup_jobs(), value_parser = parse::existing)]
        job: String,
    },
}

impl BackupVerb {
    /// Whether the command reads the remote itself.
    pub(crate) fn needs_no_cluster(&self) -> bool {
        matches!(self, Self::Export(_)) || matches!(self, Self::List(args) if args.from.is_some())
    }
}

/// The options that say where an existing backup is.
#[derive(Debug, Args)]
pub(crate) struct Location {
    /// Remote that has the backup [default: the only remote]
    #[arg(long, add = completion::remotes(), value_parser = parse::existing)]
    remote: Option<String>,
    /// Tenant that owns the backup, if several have one of this name
    #[arg(long, add = completion::tenants(), value_parser = parse::existing)]
    tenant: Option<String>,
}

impl Location {
    /// The options as a command line has them.
    fn options(&self, remote: &str) -> String {
        match &self.tenant {
            Some(tenant) => format!("--remote {remote} --tenant {tenant}"),
            None => format!("--remote {remote}"),
        }
    }

    fn of<'a>(&'a self, remote: &'a str, backup: &'a Name) -> BackupRef<'a> {
        let mut reference = BackupRef::new(remote, &backup.volume, &backup.name);
        reference.tenant = self.tenant.as_deref();
        reference
    }
}

/// The arguments that select one backup.
#[derive(Debug, Args)]
pub(crate) struct OneBackup {
    /// Backup name
    #[arg(value_name = "VOLUME@NAME", value_parser = backup_name)]
    backup: Name,
    #[command(flatten)]
    location: Location,
}

/// Arguments of `storctl backup pin` and `unpin`.
#[derive(Debug, Args)]
pub(crate) struct PinArgs {
    #[command(flatten)]
    source: OneBackup,
    /// Include all backups of that instant
    #[arg(long)]
    group: bool,
}

/// Arguments of `storctl backup create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Snapshot to back up; without @NAME, a new one that is named after the time
    #[arg(value_name = "VOLUME[@NAME]", add = completion::snapshots(), value_parser = snapshot_name::new_snapshot)]
    backup: Name,
    /// Remote to upload to [default: the only remote]
    #[arg(long, add = completion::remotes(), value_parser = parse::existing)]
    remote: Option<String>,
    /// Read and upload all data, instead of the changes since an earlier backup
    #[arg(long)]
    full: bool,
    #[command(flatten)]
    if_exists: IfExists,
}

/// Arguments of `storctl backup list`.
#[derive(Debug, Args)]
#[command(mut_group("access", |group| group.requires("from").conflicts_with("remote")))]
pub(crate) struct ListArgs {
    /// Remote to list [default: the only remote]
    #[arg(long, add = completion::remotes(), value_parser = parse::existing)]
    remote: Option<String>,
    /// Show only the backups of this volume
    #[arg(long, add = completion::volumes(), value_parser = parse::existing)]
    volume: Option<String>,
    /// Show only the backups of this tenant
    #[arg(long, add = completion::tenants(), value_parser = parse::existing)]
    tenant: Option<String>,
    /// List the deleted backups that can still be undeleted
    #[arg(long, conflicts_with = "from")]
    deleted: bool,
    /// Read `s3://BUCKET/PREFIX` or `file:///PATH` from this machine, without a cluster
    #[arg(long, value_name = "URL", conflicts_with_all = ["remote", watch::FLAG])]
    from: Option<String>,
    #[command(flatten)]
    access: AccessArgs,
}

fn backup_name(text: &str) -> Result<Name, String> {
    snapshot_name::existing(text).map_err(|_| format!("invalid backup name {text:?}; expected VOLUME@NAME"))
}

/// Runs a `storctl backup` subcommand that needs a cluster.
pub(crate) async fn run(context: &Context, verb: BackupVerb) -> Result<(), Failure> {
    let (client, out) = (&context.client, &context.out);
    match verb {
        BackupVerb::Create(args) => create(context, &args).await,
        BackupVerb::List(args) => {
            let remote = select_remote(context, args.remote.as_deref()).await?;
            let of_volume = args
                .volume
                .as_ref()
                .map_or_default(|name| format!(" of a volume named {name}"));
            let empty = format!("no backups{of_volume} found in remote {remote}");
            let filter = Filter {
                node: None,
                volume: args.volume,
                tenant: args.tenant,
            };
            let backups = if args.deleted {
                client.deleted_backups(&remote, &filter).await?
            } else {
                client.backups(&remote, &filter).await?
            };
            out.list(backups, &empty, render::table)
        }
        BackupVerb::Describe(OneBackup { backup, location }) => {
            let remote = select_remote(context, location.remote.as_deref()).await?;
            out.object(
                &client.describe_backup(location.of(&remote, &backup)).await?,
                render::describe,
            )
        }
        BackupVerb::Restore(args) => restore::run(context, *args).await,
        BackupVerb::Open(args) => fill::open(context, args).await,
        BackupVerb::Verify(args) => verify(context, &args).await,
        BackupVerb::Export(_) => Err(Failure::failed("`backup export` does not use a cluster")),
        BackupVerb::Pin(args) => pin(context, &args, true).await,
        BackupVerb::Unpin(args) => pin(context, &args, false).await,
        BackupVerb::Delete(args) => trash::delete(context, &args, "delete", calls::delete_backup).await,
        BackupVerb::Purge(args) => trash::delete(context, &args, "purge", calls::purge_backup).await,
        BackupVerb::Undelete(args) => trash::undelete(context, &args).await,
        BackupVerb::Jobs { job: Some(id), .. } => {
            out.object(&client.backup_job(&id).await?, render::describe_job)
        }
        BackupVerb::Jobs { job: None, volume } => {
            let filter = Filter {
                volume,
                ..Filter::default()
            };
            out.list(
                client.backup_jobs(&filter).await?,
                "no backup jobs found",
                render::job_table,
            )
        }
        BackupVerb::Cancel { job } => job::cancel(context, &job).await,
    }
}

/// The remote that was named, or else the only one that the caller may use.
pub(super) async fn select_remote(context: &Context, named: Option<&str>) -> Result<String, Failure> {
    if let Some(name) = named {
        return Ok(name.to_owned());
    }
    let remotes = context.client.remotes().await?;
    let names: Vec<&str> = remotes.iter().map(|remote| remote.name.as_str()).collect();
    match names[..] {
        [only] => Ok(only.to_owned()),
        [] => Err(Failure::new(Exit::NotFound, "no remotes found").help(
            "an administrator creates one with `storctl remote create`, and grants it to a tenant with \
             `storctl remote grant`",
        )),
        _ => Err(Failure::new(Exit::Usage, "there are several remotes")
            .help(format!("pass --remote with one of: {}", names.join(", ")))),
    }
}

async fn pin(context: &Context, args: &PinArgs, pinned: bool) -> Result<(), Failure> {
    let (OneBackup { backup, location }, group) = (&args.source, args.group);
    let remote = select_remote(context, location.remote.as_deref()).await?;
    let call = calls::pin_backup(location.of(&remote, backup), BackupPin { pinned, group });
    let rest = if group { " and its group" } else { "" };
    let result = if pinned { "pinned" } else { "unpinned" };
    context.out.object(&context.send(call).await?, |_| {
        format!("backup {backup}{rest} {result}\n")
    })
}

/// Applies `--if-exists` to the name of a new backup.
async fn check_existing(
    context: &Context,
    remote: &str,
    args: &CreateArgs,
) -> Result<Option<(Existing, Backup)>, Failure> {
    let (client, name) = (&context.client, &args.backup);
    let owner = found(client.volume(&name.volume).await)?.map(|volume| volume.tenant);
    let mut reference = BackupRef::new(remote, &name.volume, &name.name);
    reference.tenant = owner.as_ref().and_then(Option::as_deref);
    // Only a backup of the volume's owner counts. A conflict means that several other tenants have one.
    match found(client.describe_backup(reference).await) {
        Ok(Some(backup)) if owner.is_none_or(|owner| owner == backup.tenant) => {
            let since = backup.error.is_none().then_some(&*backup.finished);
            let existing = args.if_exists.of_copy().check(&format!("backup {name}"), since)?;
            Ok(Some((existing, backup)))
        }
        Err(failure) if failure.exit != Exit::Conflict => Err(failure),
        Ok(_) | Err(_) => Ok(None),
    }
}

async fn create(context: &Context, args: &CreateArgs) -> Result<(), Failure> {
    let (client, name) = (&context.client, &args.backup);
    let remote = select_remote(context, args.remote.as_deref()).await?;
    let existing = match check_existing(context, &remote, args).await? {
        // It is stored under a former name of the volume, so the API would refuse to repeat it.
        Some((existing, backup)) if backup.volume != name.volume => {
            return context.out.created(Some(existing), &backup, |_| String::new());
        }
        other => other.map(|(existing, _)| existing),
    };
    if existing.is_none()
        && let Some(snapshot) = found(client.snapshot(&name.volume, &name.name).await)?
    {
        let taken = short_time(&snapshot.created);
        context
            .out
            .remark(&format!("using the existing snapshot {name} from {taken}"));
    }
    let mut spec = BackupSpec::new(&name.volume, &name.name);
    spec.full = args.full;
    let job = context.send(calls::create_backup(&remote, &spec)).await?;
    if context.no_wait {
        return context.out.created(existing, &job, render::started);
    }
    let mut reference = BackupRef::new(&remote, &name.volume, &name.name);
    reference.tenant = job.tenant.as_deref();
    let backup = job::interruptible(async |follower| {
        follower.wait(context, job.clone()).await?;
        through_outage(|_| {}, async || client.describe_backup(reference).await).await
    })
    .await?;
    context.out.created(existing, &backup, |backup| {
        let [read, uploaded] = [backup.read_bytes, backup.uploaded_bytes].map(size::format);
        let name = stor_api::kubernetes::label(&name.to_string(), job.claim.as_deref());
        format!("backup {name} created in remote {remote}: {read} read, {uploaded} uploaded\n")
    })
}

async fn verify(context: &Context, OneBackup { backup, location }: &OneBackup) -> Result<(), Failure> {
    let remote = select_remote(context, location.remote.as_deref()).await?;
    let reference = location.of(&remote, backup);
    let job = context.send(calls::verify_backup(reference)).await?;
    if context.no_wait {
        return context.out.object(&job, render::started);
    }
    let job = job::interruptible(async |follower| follower.wait(context, job).await).await?;
    context
        .out
        .object(&job, |_| format!("backup {backup} is intact\n"))
}
