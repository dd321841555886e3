//! The request to restore a backup, or the backups of one instant, as new volumes.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::BoxFuture;
use stor_api::name;
use stor_api::objects::{CATALOGUE_VOLUME, COPY_OF_PROPERTY, RestoreSpec};
use stor_backup::job::Task;
use stor_backup::{Query, Record};
use stor_catalogue::Action;
use stor_catalogue::backup::{self, BackupRestore};
use stor_catalogue::volume::{self, NewVolume, StoredVolumeSpec};
use stor_decisions::drbd_device;
use stor_decisions::placement::MOST_BY_DEFAULT;
use stor_replication::volume_row::MAX_REPLICAS;

use super::backup::{Address, Queued, find_record, is_in_trash, new_job};
use super::remote_request::{self, MAX_PAGE};
use super::{backup_owners, fill, remote};
use crate::cluster::Context;
use crate::operations::group::{self, Scope};
use crate::operations::snapshots::{copies, restore::volume_spec};
use crate::operations::volumes::volume_create::{self, Needs, Wanted};
use crate::operations::volumes::volume_format;
use crate::operations::{Done, Explanation, OperationError, Options, Result};

/// Creates the volumes whose replicas are filled from backups.
pub fn restore<'a>(
    ctx: &'a Context,
    (address, scope): (Address<'a>, Scope),
    spec: RestoreSpec,
    options: Options,
) -> BoxFuture<'a, Result<Queued>> {
    Box::pin(async move {
        let properties = volume_create::first_properties(&spec.properties)?;
        if spec.tenant.is_some() {
            return Err(OperationError::invalid(
                "a restored volume belongs to the tenant of its backup; omit the tenant",
            ));
        }
        if !spec.nodes.is_empty() {
            return Err(OperationError::invalid(
                "the restore of a backup cannot be placed on given nodes; omit `nodes`",
            ));
        }
        group::require_no_size(spec.size_bytes, scope)?;
        name::check(name::Kind::Volume, &spec.name).map_err(OperationError::invalid)?;
        let records = find_volume_records(ctx, address, scope).await?;
        if let [record] = &records[..] {
            let task = |target| Task::Restore {
                record: record.clone(),
                target,
                target_name: spec.name.clone(),
            };
            let is_source = |id| id == record.description.snapshot_id;
            if let Some(queued) =
                fill::resume(ctx, (&spec.name, address.remote), is_source, task, options).await?
            {
                return Ok(queued);
            }
        }
        let names = group::names(
            records.iter().map(|one| &one.description.backup.volume),
            &spec.name,
        )?;
        let mut all = Vec::new();
        for (mut record, name) in records.iter().cloned().zip(names.clone()) {
            name::check(name::Kind::Volume, &name).map_err(OperationError::invalid)?;
            leave_properties(ctx, &mut record, &name, spec.class.is_none()).await?;
            let (own, properties) = (record.clone(), &properties);
            let action = move |mut new: NewVolume| {
                let record = own.clone();
                new.properties.extend(properties.clone());
                Action::RestoreBackup(Box::new(new_job(
                    address.remote,
                    BackupRestore {
                        record,
                        new,
                        view_ends: None,
                    },
                )))
            };
            let spec = RestoreSpec { name, ..spec.clone() };
            all.push(volume_for(ctx, (address.remote, &record), (&spec, None), action).await?);
        }
        let outcome = match volume_create::place(ctx, &all, options).await? {
            Done::Planned(mut plan) if !plan.steps.is_empty() => {
                let fill = |one: &Record| format!("fill the replicas from backup {}", one.description.backup);
                plan.steps.extend(records.iter().map(fill));
                plan.notes.extend(left_out(&records).map(|backup| {
                    format!("other volumes were backed up at the instant of {backup}; --group restores them together")
                }));
                return Ok(Queued::Planned(plan));
            }
            Done::Planned(plan) => return Ok(Queued::Planned(plan)),
            Done::Applied(outcome) => outcome,
        };
        Ok(Queued::of(fill::jobs_of(ctx, &names).await?, scope, outcome))
    })
}

/// Removes the properties of a record that the new volume `name` does not get.
pub(super) async fn leave_properties(
    ctx: &Context,
    record: &mut Record,
    name: &str,
    inherits_class: bool,
) -> Result<()> {
    let source = &mut record.description;
    // These belong to the device of the old volume.
    source
        .properties
        .retain(|key, _| !drbd_device::is_property(key) && key != COPY_OF_PROPERTY);
    if inherits_class && name != source.backup.volume {
        copies::leave_selectors(&mut ctx.read_view().await?, &mut source.properties).await?;
    }
    Ok(())
}

/// The name of the backup that is restored without the rest of its group, if that is so.
pub(super) fn left_out(records: &[Record]) -> Option<String> {
    match records {
        [one] if one.description.group.is_some() => Some(one.description.backup.to_string()),
        _ => None,
    }
}

/// Finds the backups that a restore applies to, beginning with the one that it names.
pub(super) async fn find_volume_records(
    ctx: &Context,
    address: Address<'_>,
    scope: Scope,
) -> Result<Vec<Record>> {
    if address.volume == CATALOGUE_VOLUME {
        return Err(OperationError::Malformed(Explanation::boxed(
            "a backup of the catalogue cannot be restored to a volume".to_owned(),
            "",
            "write it to a file with `storctl backup export`, and pass that to `storctl controller restore`",
        )));
    }
    let named = find_record(ctx, address).await?;
    if scope == Scope::One {
        return Ok(vec![named]);
    }
    let (others, is_complete) = other_members(ctx, address.remote, &named).await?;
    if !is_complete {
        return Err(incomplete(&named));
    }
    Ok([named].into_iter().chain(others).collect())
}

pub(super) fn incomplete(member: &Record) -> OperationError {
    let detail = "Some of its backups are unfinished, have failed, or were deleted or pruned.";
    group::incomplete(&format!("backup {}", member.description.backup), detail)
}

/// The other backups of an instant that the caller may see, and whether the remote has all of them. The backups of one run
/// have the same name, under the names that their volumes had.
pub(super) async fn other_members(
    ctx: &Context,
    remote: &str,
    named: &Record,
) -> Result<(Vec<Record>, bool)> {
    let spec = remote::require(&mut ctx.read_view().await?, remote).await?.spec;
    let own = &named.description;
    let group = own
        .group
        .as_ref()
        .ok_or_else(|| group::alone(&format!("backup {}", own.backup)))?;
    let (mut entries, mut next) = (Vec::new(), Some(String::new()));
    while let Some(after) = next {
        let query = Query {
            name: Some(own.backup.name.clone()),
            after,
            limit: MAX_PAGE,
            ..Query::default()
        };
        let page = remote_request::list(ctx, &spec, query).await?;
        let is_member = |record: &Record| {
            record
                .description
                .group
                .as_ref()
                .is_some_and(|one| one.id == group.id)
        };
        entries.extend(
            page.entries
                .into_iter()
                .filter(|entry| entry.record.as_ref().is_ok_and(is_member)),
        );
        next = page.next;
    }
    let mut view = ctx.read_view().await?;
    let deleted = backup::deleted(view.rows(), remote).await?;
    let mut missing: BTreeSet<_> = group.volumes.iter().filter(|id| **id != own.volume_id).collect();
    entries.retain(|entry| {
        let record = entry.record.as_ref();
        !is_in_trash(entry, &deleted) && record.is_ok_and(|one| missing.remove(&one.description.volume_id))
    });
    backup_owners::retain_own(&mut view, ctx.tenant(), &mut entries).await?;
    let records = entries.into_iter().filter_map(|entry| entry.record.ok());
    Ok((records.collect(), missing.is_empty()))
}

/// Describes a new volume that can take a backup, with the command that `action` builds for it. Without a setting, its
/// class or the default decides on `checksums`.
pub(in crate::operations) async fn volume_for<'a>(
    ctx: &Context,
    (remote, record): (&str, &Record),
    (spec, checksums): (&RestoreSpec, Option<bool>),
    action: impl Fn(NewVolume) -> Action + Send + Sync + 'a,
) -> Result<Wanted<'a>> {
    let source = &record.description;
    let size = stor_api::size::check_volume(source.size_bytes).map_err(OperationError::invalid)?;
    let mut view = ctx.read_view().await?;
    remote::require(&mut view, remote).await?;
    let mut stored = volume_spec(spec, size, None)?;
    stored.tenant = backup_owners::tenant_for(&mut view, remote, source).await?;
    let of_source = StoredVolumeSpec {
        class: source.class.clone(),
        ..StoredVolumeSpec::default()
    };
    let copied = copies::Source {
        name: &source.backup.volume,
        spec: &of_source,
        properties: &source.properties,
    };
    let requested = spec.class.as_deref();
    let properties = copies::inherit(&mut view, copied, (&spec.name, requested), &mut stored).await?;
    if stored.class.is_none() && requested.is_none() && (1..=MAX_REPLICAS).contains(&source.replicas.into()) {
        // A repeated request must match its volume, whichever way that got its count.
        let existing = volume::volume_named(view.rows(), &spec.name).await?;
        let has_count = existing.is_some_and(|volume| volume.spec.replicas == Some(source.replicas));
        if source.replicas != MOST_BY_DEFAULT || has_count {
            stored.replicas.get_or_insert(source.replicas);
        }
    }
    let needs = Needs {
        checksums,
        near: BTreeMap::new(),
        nodes: BTreeSet::new(),
        format: volume_format::of_backup(source)?,
        data_bytes: record.data_bytes,
    };
    Ok(Wanted {
        name: spec.name.clone(),
        spec: stored,
        needs,
        action: Box::new(move |new| {
            let properties = properties.clone();
            action(NewVolume { properties, ..new })
        }),
    })
}
