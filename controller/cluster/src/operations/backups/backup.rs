//! Finds backups in a remote, and queues the jobs that create and verify them.

use futures_util::future::{BoxFuture, try_join_all};
use stor_api::name;
use stor_api::objects::{BackupJobKind, BackupSpec, CATALOGUE_VOLUME, ConsequenceKind, Plan};
use stor_backup::{BackupName, Entry, Listing, Query, Record};
use stor_catalogue::backup::{self, DeletedBackup, Job, NewJob};
use stor_catalogue::outcome::{Kind, Object};
use stor_catalogue::remote::StoredRemoteSpec;
use stor_catalogue::snapshot::{self, NewSnapshot};
use stor_catalogue::volume::{self, Volume};
use stor_catalogue::{Action, Outcome, Rejected};
use stor_replication::ids::SnapshotId;
use uuid::Uuid;

use super::remote_request::{self, MAX_PAGE};
use super::{backup_owners, remote};
use crate::cluster::Context;
use crate::operations::group::Scope;
use crate::operations::{Done, Draft, Explanation, OperationError, Options, Result, submit};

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
    /// Where it is looked for.
    pub shelf: Shelf,
}

/// A part of the backups in a remote.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Shelf {
    /// Those that no user has deleted.
    Kept,
    /// Those in the trash.
    Deleted,
}

/// Whether a backup is among the `deleted` ones of its remote.
pub(in crate::operations) fn is_in_trash(entry: &Entry, deleted: &[DeletedBackup]) -> bool {
    let record = entry.record.as_ref();
    record.is_ok_and(|record| deleted.iter().any(|one| one.is(&record.description)))
}

/// The result of a request for a job.
#[derive(Debug)]
pub enum Queued {
    /// A dry run: what the job would do.
    Planned(Plan),
    /// The job, which is new unless the outcome is `Unchanged`.
    Job(Box<Job>, Outcome),
    /// The jobs for the members of a group.
    Group(Vec<Job>),
}

impl Queued {
    pub(super) fn of(mut jobs: Vec<Job>, scope: Scope, outcome: Outcome) -> Self {
        match jobs.pop_if(|_| scope == Scope::One) {
            Some(job) => Self::Job(Box::new(job), outcome),
            None => Self::Group(jobs),
        }
    }
}

/// Lists the backups that match `query` and that the caller may see. A page may be short.
pub async fn list(ctx: &Context, remote: &str, query: Query, shelf: Shelf) -> Result<Listing> {
    let mut listing = list_all(ctx, remote, query).await?;
    let mut view = ctx.read_view().await?;
    backup_owners::retain_own(&mut view, ctx.tenant(), &mut listing.entries).await?;
    let deleted = backup::deleted(view.rows(), remote).await?;
    listing
        .entries
        .retain(|entry| is_in_trash(entry, &deleted) == (shelf == Shelf::Deleted));
    Ok(listing)
}

fn list_all<'a>(ctx: &'a Context, remote: &'a str, mut query: Query) -> BoxFuture<'a, Result<Listing>> {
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

impl Address<'_> {
    fn query(self) -> Query {
        Query {
            volume: Some(self.volume.to_owned()),
            name: Some(self.name.to_owned()),
            tenant: self.tenant.map(str::to_owned),
            after: String::new(),
            limit: MAX_PAGE,
        }
    }
}

pub(in crate::operations) async fn matching(ctx: &Context, address: Address<'_>) -> Result<Vec<Entry>> {
    Ok(list(ctx, address.remote, address.query(), address.shelf)
        .await?
        .entries)
}

/// Whether the remote has no backup with these names, not even one that the caller may not see.
pub(in crate::operations) async fn is_gone(ctx: &Context, address: Address<'_>) -> Result<bool> {
    Ok(list_all(ctx, address.remote, address.query())
        .await?
        .entries
        .is_empty())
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
            return Err(OperationError::state(
                format!("several tenants have a backup named {label}"),
                format!("They are {}.", owners.join(", ")),
                "choose one with --tenant",
            ));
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
    OperationError::state(
        format!("two backups are known as {volume}@{name}"),
        format!(
            "One is of the present volume {volume}, from before its rename. The other is of an earlier volume of that name."
        ),
        format!(
            "use {own}@{name} for the first, or {earlier}@{name} for the second; if that volume is gone, rename {volume}"
        ),
    )
}

pub(in crate::operations) async fn find_record(ctx: &Context, address: Address<'_>) -> Result<Record> {
    record_of(find(ctx, address).await?)
}

pub(super) fn record_of(Entry { backup, record, .. }: Entry) -> Result<Record> {
    record.map_err(|reason| {
        let title = format!("the record of backup {backup} is unreadable");
        OperationError::Remote(Explanation::boxed(
            title,
            reason,
            "use another backup, and delete this one",
        ))
    })
}

pub(in crate::operations) fn new_job<T>(remote: &str, subject: T) -> NewJob<T> {
    NewJob {
        id: Uuid::now_v7(),
        remote: remote.to_owned(),
        subject,
    }
}

/// Proposes `action`, and returns the job that it has created or found.
pub(in crate::operations) async fn queue(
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
        let creation = || {
            let job = new_job(remote, new.clone());
            if spec.full {
                Action::CreateFullBackup(job)
            } else {
                Action::CreateBackup(job)
            }
        };
        let action = creation();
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
        let address = Address {
            remote,
            volume,
            name,
            tenant,
            shelf: Shelf::Kept,
        };
        let entries = matching(ctx, address).await?;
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
        // The snapshot may have been backed up before its volume was renamed.
        let is_renamed = |entry: &&Entry| {
            let snapshot = entry
                .record
                .as_ref()
                .ok()
                .map(|record| record.description.snapshot_id);
            entry.backup != backup && existing.as_ref().is_some_and(|one| Some(one.id.0) == snapshot)
        };
        if let Some(earlier) = entries.iter().find(is_renamed) {
            let object = Object::new(Kind::Backup, backup.to_string());
            let difference = format!("it is stored as {}", earlier.backup);
            return Err(Rejected::Exists { object, difference }.into());
        }
        let is_replacing =
            crate::operations::backups::backup_deletion::free_name(ctx, (remote, &backup), &action, options)
                .await?;
        let exists = existing.is_some() && entries.iter().any(|entry| entry.backup == backup);
        let step = match existing {
            Some(_) if exists => format!("copy nothing, because backup {backup} exists in remote {remote}"),
            Some(_) => format!("back up snapshot {backup} to remote {remote}"),
            None => format!("take snapshot {backup} and back it up to remote {remote}"),
        };
        // The job gets its ID only now, because it waits only for a purge with a lower one.
        let mut queued = queue(
            ctx,
            creation(),
            (remote, BackupJobKind::Backup, &backup),
            step,
            options,
        )
        .await?;
        if let (Queued::Planned(plan), true) = (&mut queued, is_replacing) {
            plan.notes
                .push(format!("this purges from the trash: the earlier backup {backup}"));
        }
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
