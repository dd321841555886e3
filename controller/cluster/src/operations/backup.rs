//! Finds backups in a remote, and queues the jobs that create, restore, verify and delete them.

use futures_util::future::{BoxFuture, try_join_all};
use stor_api::name;
use stor_api::objects::{
    BackupJobKind, BackupSpec, CATALOGUE_VOLUME, ConsequenceKind, PlanDetails, RestoreRequest, RestoreSpec,
};
use stor_backup::job::Deletion;
use stor_backup::{BackupName, Entry, Listing, Query, Record};
use stor_catalogue::backup::{self, BackupRestore, Job, NewJob};
use stor_catalogue::outcome::{Kind, Object};
use stor_catalogue::remote::StoredRemoteSpec;
use stor_catalogue::snapshot::{self, NewSnapshot};
use stor_catalogue::volume::{self, NewVolume, Volume};
use stor_catalogue::{Action, Outcome, Rejected, class, tenant};
use stor_decisions::drbd_device;
use stor_replication::ids::SnapshotId;
use stor_replication::volume_row::MAX_REPLICAS;
use uuid::Uuid;

use super::remote_request::{self, MAX_PAGE};
use super::restore_targets::exclude_if_filled;
use super::volume_create::{self, Needs};
use super::{Done, Draft, Explanation, OperationError, Options, Result, remote, restore, submit};
use crate::cluster::Context;

/// The names in a request for one backup.
#[derive(Clone, Copy, Debug)]
pub struct Address<'a> {
    /// Remote name.
    pub remote: &'a str,
    /// Volume name.
    pub volume: &'a str,
    /// Backup name.
    pub name: &'a str,
    /// The owner, if the request names one.
    pub tenant: Option<&'a str>,
}

/// The result of a request for a job.
#[derive(Debug)]
pub enum Queued {
    /// A dry run: what the job would do.
    Planned(PlanDetails),
    /// The job, which is new unless the outcome is `Unchanged`.
    Job(Box<Job>, Outcome),
}

/// Lists the backups that match `query` and that the caller may see.
pub fn list<'a>(ctx: &'a Context, remote: &'a str, mut query: Query) -> BoxFuture<'a, Result<Listing>> {
    Box::pin(async move {
        let remote = remote::require(&mut ctx.read_view().await?, remote).await?;
        if let Some(own) = ctx.tenant() {
            if query.tenant.as_deref().is_some_and(|other| other != own) {
                return Ok(Listing::default());
            }
            query.tenant = Some(own.to_owned());
        }
        if let Some(volume) = query
            .volume
            .as_deref()
            .filter(|volume| *volume != CATALOGUE_VOLUME)
        {
            name::check(name::Kind::Volume, volume).map_err(OperationError::invalid)?;
        }
        for (kind, text) in [
            (name::Kind::Snapshot, &query.name),
            (name::Kind::Tenant, &query.tenant),
        ] {
            text.as_deref()
                .map_or(Ok(()), |text| name::check(kind, text))
                .map_err(OperationError::invalid)?;
        }
        query.limit = query.limit.min(MAX_PAGE);
        match renamed_volume(ctx, query.volume.as_deref()).await? {
            Some(volume) => list_under_all_names(ctx, &remote.spec, &volume, query).await,
            None => remote_request::list(ctx, &remote.spec, query).await,
        }
    })
}

/// The volume with this ID, or the one of this name if it had others before.
async fn renamed_volume(ctx: &Context, key: Option<&str>) -> Result<Option<Volume>> {
    let Some(key) = key else { return Ok(None) };
    let mut view = ctx.read_view().await?;
    let found = match volume::volume_named(view.rows(), key).await? {
        Some(named) => Some(named).filter(|one| !one.former_names.is_empty()),
        None => volume::volumes(view.rows(), &[key.to_owned()]).await?.pop(),
    };
    Ok(found.filter(|one| view.may_see(one.spec.tenant.as_ref())))
}

/// Lists the backups under the name in the query, and the volume's own under all its names. A page may be short,
/// because other volumes may have had those names too.
async fn list_under_all_names(
    ctx: &Context,
    remote: &StoredRemoteSpec,
    volume: &Volume,
    query: Query,
) -> Result<Listing> {
    let last = volume.trash.as_ref().map_or(&volume.name, |trash| &trash.name);
    let mut names: Vec<&String> = volume.former_names.iter().chain([last]).collect();
    // The order of the keys in the remote, which the position of a page follows.
    names.sort_by_cached_key(|name| format!("{name}/"));
    let under = |name: &&String| Query {
        volume: Some((*name).clone()),
        ..query.clone()
    };
    let requests: Vec<_> = names
        .iter()
        .map(|name| remote_request::list(ctx, remote, under(name)))
        .collect();
    let is_own = |entry: &Entry| {
        let has_id = |record: &Record| record.description.volume_id == volume.row.volume.0;
        Some(&entry.backup.volume) == query.volume.as_ref() || entry.record.as_ref().is_ok_and(has_id)
    };
    let mut all = Listing::default();
    for listing in try_join_all(requests).await? {
        all.entries.extend(listing.entries.into_iter().filter(is_own));
        all.next = listing.next;
        if all.next.is_some() {
            break;
        }
    }
    Ok(all)
}

async fn matching(ctx: &Context, address: Address<'_>) -> Result<Vec<Entry>> {
    let query = Query {
        volume: Some(address.volume.to_owned()),
        name: Some(address.name.to_owned()),
        tenant: address.tenant.map(str::to_owned),
        after: String::new(),
        limit: MAX_PAGE,
    };
    Ok(list(ctx, address.remote, query).await?.entries)
}

/// Finds one backup. If the request names no tenant, a backup without one is preferred.
pub fn find<'a>(ctx: &'a Context, address: Address<'a>) -> BoxFuture<'a, Result<Entry>> {
    Box::pin(async move {
        let label = format!("{}@{}", address.volume, address.name);
        let mut entries = matching(ctx, address).await?;
        let is_literal = |entry: &Entry| entry.backup.volume == address.volume;
        let owner = |entry: &Entry| {
            entry
                .record
                .as_ref()
                .ok()
                .map(|record| record.description.volume_id)
        };
        if let Some(literal) = entries.iter().find(|entry| is_literal(entry)).map(owner) {
            if let Some(own) = entries
                .iter()
                .find(|entry| !is_literal(entry) && owner(entry) != literal)
            {
                return Err(ambiguous_name(address, owner(own), literal));
            }
            entries.retain(is_literal);
        }
        if entries.iter().any(|entry| entry.backup.tenant.is_none()) {
            entries.retain(|entry| entry.backup.tenant.is_none());
        }
        if entries.len() > 1 {
            let owners: Vec<_> = entries
                .into_iter()
                .filter_map(|entry| entry.backup.tenant)
                .collect();
            return Err(OperationError::Conflict(Explanation::boxed(
                format!("several tenants have a backup named {label}"),
                format!("They are {}.", owners.join(", ")),
                "choose one with --tenant",
            )));
        }
        entries
            .pop()
            .ok_or_else(|| OperationError::not_found(Kind::Backup, &label))
    })
}

/// The refusal of a name that a renamed volume has taken over from the volume `earlier`, if both have such a backup.
fn ambiguous_name(address: Address<'_>, own: Option<Uuid>, earlier: Option<Uuid>) -> OperationError {
    let Address { volume, name, .. } = address;
    let (own, earlier) = (own.unwrap_or_default(), earlier.unwrap_or_default());
    OperationError::Conflict(Explanation::boxed(
        format!("two backups are known as {volume}@{name}"),
        format!(
            "One is of the present volume {volume}, from before its rename. The other is of an earlier volume of that name."
        ),
        format!(
            "use {own}@{name} for the first, or {earlier}@{name} for the second; if that volume is gone, rename {volume}"
        ),
    ))
}

async fn find_record(ctx: &Context, address: Address<'_>) -> Result<Record> {
    let Entry { backup, record } = find(ctx, address).await?;
    record.map_err(|reason| {
        let title = format!("the record of backup {backup} is unreadable");
        OperationError::Remote(Explanation::boxed(
            title,
            reason,
            "use another backup, and delete this one",
        ))
    })
}

fn new_job<T>(remote: &str, subject: T) -> NewJob<T> {
    NewJob {
        id: Uuid::now_v7(),
        remote: remote.to_owned(),
        subject,
    }
}

/// Proposes `action`, and returns the job that it has created or found.
async fn queue(
    ctx: &Context,
    action: Action,
    (remote, kind, name): (&str, BackupJobKind, &BackupName),
    step: String,
    options: Options,
) -> Result<Queued> {
    match submit(ctx, options, Draft::new(action, vec![step])).await? {
        Done::Planned(plan) => Ok(Queued::Planned(plan)),
        Done::Applied(outcome) => {
            let job = backup::latest_job(ctx.read_view().await?.rows(), remote, kind, name).await?;
            let job = job.ok_or_else(|| OperationError::not_found(Kind::BackupJob, &name.to_string()))?;
            Ok(Queued::Job(Box::new(job), outcome))
        }
    }
}

/// Queues the backup of a snapshot, which is taken if it does not exist.
pub fn create<'a>(
    ctx: &'a Context,
    remote: &'a str,
    spec: &'a BackupSpec,
    options: Options,
) -> BoxFuture<'a, Result<Queued>> {
    Box::pin(async move {
        let BackupSpec { volume, name, .. } = spec;
        name::check(name::Kind::Volume, volume).map_err(OperationError::invalid)?;
        name::check(name::Kind::Snapshot, name).map_err(OperationError::invalid)?;
        let new = NewSnapshot {
            id: SnapshotId(Uuid::now_v7()),
            volume: volume.clone(),
            name: name.clone(),
        };
        let job = new_job(remote, new);
        let action = if spec.full {
            Action::CreateFullBackup(job)
        } else {
            Action::CreateBackup(job)
        };
        let mut view = ctx.read_view().await?;
        view.check(&action).await??;
        let existing = snapshot::snapshot_named(view.rows(), volume, name)
            .await?
            .filter(snapshot::Snapshot::is_live);
        let owner = volume::volume_named(view.rows(), volume)
            .await?
            .and_then(|volume| volume.spec.tenant);
        drop(view);
        let backup = BackupName {
            volume: volume.clone(),
            name: name.clone(),
            tenant: owner,
        };
        // This reports an unreachable remote or a name in use before a snapshot is taken.
        let tenant = backup.tenant.as_deref();
        let entries = matching(
            ctx,
            Address {
                remote,
                volume,
                name,
                tenant,
            },
        )
        .await?;
        let is_other = |entry: &Entry| {
            let snapshot = entry
                .record
                .as_ref()
                .ok()
                .map(|record| SnapshotId(record.description.snapshot_id));
            entry.backup == backup && (snapshot.is_none() || snapshot != existing.as_ref().map(|one| one.id))
        };
        if entries.iter().any(is_other) {
            let object = Object::new(Kind::Backup, backup.to_string());
            let difference = "it was made from another snapshot".to_owned();
            return Err(Rejected::Exists { object, difference }.into());
        }
        let exists = existing.is_some() && entries.iter().any(|entry| entry.backup == backup);
        let step = match existing {
            Some(_) if exists => format!("copy nothing, because backup {backup} exists in remote {remote}"),
            Some(_) => format!("back up snapshot {backup} to remote {remote}"),
            None => format!("take snapshot {backup} and back it up to remote {remote}"),
        };
        let mut queued = queue(
            ctx,
            action,
            (remote, BackupJobKind::Backup, &backup),
            step,
            options,
        )
        .await?;
        if let (Queued::Planned(plan), true) = (&mut queued, exists) {
            let message =
                format!("The backup {backup} already exists in remote {remote}. Nothing is copied.");
            plan.consequences
                .push(ConsequenceKind::AlreadyExists.because(message));
        }
        Ok(queued)
    })
}

/// Queues the verification of a backup.
pub fn verify<'a>(ctx: &'a Context, address: Address<'a>, options: Options) -> BoxFuture<'a, Result<Queued>> {
    Box::pin(async move {
        let record = find_record(ctx, address).await?;
        let (remote, backup) = (address.remote, record.description.backup.clone());
        let step = format!("download and check backup {backup} in remote {remote}");
        let action = Action::VerifyBackup(Box::new(new_job(remote, record)));
        queue(
            ctx,
            action,
            (remote, BackupJobKind::Verify, &backup),
            step,
            options,
        )
        .await
    })
}

/// Finds a backup with its volume ID and snapshot ID. A damaged backup that has left the remote is found too, so
/// that its deletion can end the health warning.
async fn find_for_deletion(ctx: &Context, address: Address<'_>) -> Result<(BackupName, Uuid, Uuid)> {
    let mut damaged = backup::damaged(ctx.read_view().await?.rows(), Some(address.remote)).await?;
    let wanted = (address.volume, address.name, address.tenant.or(ctx.tenant()));
    damaged.retain(|one| {
        (
            &*one.backup.volume,
            &*one.backup.name,
            one.backup.tenant.as_deref(),
        ) == wanted
    });
    if let Some(gone) = damaged.pop()
        && matching(ctx, address).await?.is_empty()
    {
        return Ok((gone.backup, gone.volume_id, gone.snapshot_id));
    }
    let Entry { backup, record } = find(ctx, address).await?;
    let description = record.unwrap_or_default().description;
    Ok((backup, description.volume_id, description.snapshot_id))
}

/// Queues the deletion of a backup.
pub fn delete<'a>(ctx: &'a Context, address: Address<'a>, options: Options) -> BoxFuture<'a, Result<Queued>> {
    Box::pin(async move {
        let (backup, volume_id, snapshot_id) = find_for_deletion(ctx, address).await?;
        let remote = address.remote;
        let deletion = Deletion {
            volume_id,
            backups: vec![(backup.clone(), snapshot_id)],
            run: None,
            only_unfinished: false,
        };
        let step = format!("delete backup {backup} from remote {remote}");
        let action = Action::DeleteBackup(new_job(remote, deletion));
        queue(
            ctx,
            action,
            (remote, BackupJobKind::Delete, &backup),
            step,
            options,
        )
        .await
    })
}

/// Creates a volume whose replicas are filled from a backup.
pub fn restore<'a>(
    ctx: &'a Context,
    address: Address<'a>,
    request: RestoreRequest,
    options: Options,
) -> BoxFuture<'a, Result<Queued>> {
    Box::pin(async move {
        let properties = volume_create::first_properties(&request.properties)?;
        let (spec, nodes) = request.into_parts();
        if !nodes.is_empty() {
            return Err(OperationError::invalid(
                "the restore of a backup cannot be placed on given nodes; omit `nodes`",
            ));
        }
        name::check(name::Kind::Volume, &spec.name).map_err(OperationError::invalid)?;
        let mut record = find_volume_record(ctx, address).await?;
        // The new volume gets the record's properties, and these belong to the device of the old one.
        record
            .description
            .properties
            .retain(|key, _| !drbd_device::is_property(key));
        let source = &record.description;
        let action = |new| {
            let (record, properties) = (record.clone(), properties.clone());
            let new = NewVolume { properties, ..new };
            Action::RestoreBackup(Box::new(new_job(address.remote, BackupRestore { record, new })))
        };
        match place_for(ctx, (address.remote, &record), (&spec, None), &action, options).await? {
            Done::Planned(mut plan) => {
                if !plan.steps.is_empty() {
                    plan.plan
                        .steps
                        .push(format!("fill the replicas from backup {}", source.backup));
                }
                Ok(Queued::Planned(plan))
            }
            Done::Applied(outcome) => {
                let mut view = ctx.read_view().await?;
                let missing = || OperationError::not_found(Kind::Volume, &spec.name);
                let volume = volume::volume_named(view.rows(), &spec.name)
                    .await?
                    .ok_or_else(missing)?;
                let job = backup::restore_of(view.rows(), volume.row.volume)
                    .await?
                    .ok_or_else(missing)?;
                Ok(Queued::Job(Box::new(job), outcome))
            }
        }
    })
}

/// Finds a backup that a volume can hold.
pub(super) async fn find_volume_record(ctx: &Context, address: Address<'_>) -> Result<Record> {
    if address.volume == CATALOGUE_VOLUME {
        return Err(OperationError::Malformed(Explanation::boxed(
            "a backup of the catalogue cannot be restored to a volume".to_owned(),
            "",
            "write it to a file with `storctl backup export`, and pass that to `storctl controller restore`",
        )));
    }
    find_record(ctx, address).await
}

/// Places a new volume that can take a backup, and proposes the command that `action` builds for it. Without a
/// setting, its class or the default decides on `checksums`.
pub(super) async fn place_for(
    ctx: &Context,
    (remote, record): (&str, &Record),
    (spec, checksums): (&RestoreSpec, Option<bool>),
    action: &(dyn Fn(NewVolume) -> Action + Sync),
    options: Options,
) -> Result<Done> {
    let source = &record.description;
    let size = stor_api::size::check_volume(source.size_bytes).map_err(OperationError::invalid)?;
    let mut view = ctx.read_view().await?;
    let remote = remote::require(&mut view, remote).await?.spec;
    let mut stored = restore::volume_spec(spec, size, None)?;
    if let Some(owner) = &source.backup.tenant {
        stored.tenant = tenant::tenant(view.rows(), owner).await?.map(|_| owner.clone());
    }
    super::ceiling::check_class(&mut view, source.class.as_deref(), spec.class.as_deref()).await?;
    if let (None, Some(class)) = (&spec.class, &source.class) {
        stored.class = class::class(view.rows(), class).await?.map(|_| class.clone());
    }
    drop(view);
    if stored.class.is_none() && (1..=MAX_REPLICAS).contains(&source.replicas.into()) {
        stored.replicas.get_or_insert(source.replicas);
    }
    let needs = Needs {
        checksums,
        near: &std::collections::BTreeMap::new(),
        nodes: std::collections::BTreeSet::new(),
        format: super::volume_format::check(source.sector_size, source.wrapped_key.clone())?,
        restrict: &|node, observed| {
            if observed.node(&node.name).is_some() && !observed.can_access(&node.name, &remote) {
                node.excluded
                    .get_or_insert_with(|| "its satellite is too old to restore a backup".to_owned());
            }
            for pool in &mut node.pools {
                exclude_if_filled(pool, record.data_bytes);
            }
        },
    };
    volume_create::place(ctx, (&spec.name, &stored), &needs, action, options).await
}
