//! The request to pin a backup, so that no cluster prunes or deletes it, and the way back.

use futures_util::future::BoxFuture;
use stor_backup::job::Task;
use stor_backup::{Entry, Pins, Record};
use stor_catalogue::node::{self, EvacuationMode, NodeKind};
use stor_catalogue::{Outcome, backup};

use super::backup::{Address, Shelf, find, record_of};
use super::restore::{incomplete, left_out, other_members};
use super::{remote, remote_request};
use crate::cluster::Context;
use crate::operations::group::Scope;
use crate::operations::{Done, OperationError, Options, Result, plan};

/// Sets or removes the pin of a backup, or those of its group. Returns where the backup is: another cluster can pin one
/// that is in the trash here.
pub fn set<'a>(
    ctx: &'a Context,
    (mut address, scope): (Address<'a>, Scope),
    is_pinned: bool,
    options: Options,
) -> BoxFuture<'a, Result<(Done, Address<'a>)>> {
    Box::pin(async move {
        let entry = match find(ctx, address).await {
            Err(OperationError::NotFound(_)) if !is_pinned => {
                address.shelf = Shelf::Deleted;
                find(ctx, address).await?
            }
            found => found?,
        };
        let (was_pinned, named) = (entry.is_pinned, record_of(entry)?);
        let mut records = vec![named.clone()];
        if scope == Scope::Group {
            let (others, is_complete) = other_members(ctx, address.remote, &named).await?;
            if is_pinned && !is_complete {
                return Err(incomplete(&named));
            }
            records.extend(others);
        }
        if is_pinned {
            require_pinnable(ctx, address.remote, &records).await?;
        }
        let verb = if is_pinned { "pin" } else { "unpin" };
        let names: Vec<_> = records
            .iter()
            .map(|one| one.description.backup.to_string())
            .collect();
        let step = format!("{verb} backup {} in remote {}", names.join(", "), address.remote);
        if options.dry_run {
            let changes = scope == Scope::Group || was_pinned != is_pinned;
            let mut plan = plan(Vec::from_iter(changes.then_some(step)));
            plan.notes
                .extend(left_out(&records).filter(|_| scope == Scope::One).map(|backup| {
                format!(
                    "other volumes were backed up at the instant of {backup}; --group {verb}s them together"
                )
            }));
            return Ok((Done::Planned(plan), address));
        }
        ctx.audit(&step).await?;
        if let Err(error) = write(ctx, address.remote, &records, is_pinned).await {
            ctx.audit_failure(&step, &error.to_string()).await;
            return Err(error);
        }
        Ok((Done::Applied(Outcome::Changed), address))
    })
}

async fn write(ctx: &Context, remote: &str, records: &[Record], is_pinned: bool) -> Result<()> {
    let spec = remote::require(&mut ctx.read_view().await?, remote).await?.spec;
    let backups = records.iter().map(|one| &one.description);
    let pins = Pins {
        backups: backups
            .map(|one| (one.volume_id, one.backup.clone(), one.snapshot_id))
            .collect(),
        is_pinned,
    };
    remote_request::pin(ctx, &spec, pins.clone()).await?;
    if is_pinned {
        // A deletion that has missed a pin is either still running, or has removed a record, which the repetition finds.
        require_pinnable(ctx, remote, records).await?;
        remote_request::pin(ctx, &spec, pins).await?;
    }
    Ok(())
}

/// Refuses a pin that a node would not see.
async fn require_pinnable(ctx: &Context, remote: &str, records: &[Record]) -> Result<()> {
    let mut view = ctx.read_view().await?;
    let is_old = |node: &node::Node| {
        let ignores_pins = node
            .version
            .as_ref()
            .is_some_and(|version| version.starts_with("0.5."));
        ignores_pins && node.kind == NodeKind::Storage && node.evacuation != Some(EvacuationMode::Lost)
    };
    if let Some(node) = node::nodes(view.rows()).await?.into_iter().find(is_old) {
        let detail = format!("The satellite of node {} is too old to respect a pin.", node.name);
        return Err(OperationError::state(
            "backups cannot be pinned yet".to_owned(),
            detail,
            "finish the upgrade of the storage nodes",
        ));
    }
    for job in backup::running_jobs(view.rows()).await? {
        let is_wanted = |snapshot| records.iter().any(|one| one.description.snapshot_id == snapshot);
        if let Task::Delete(deletion) = &job.task
            && job.remote == remote
            && !deletion.only_unfinished
            && let Some((backup, _)) = deletion.backups.iter().find(|(_, snapshot)| is_wanted(*snapshot))
        {
            return Err(OperationError::state(
                format!("cannot pin backup {backup}"),
                "It is being deleted.",
                format!(
                    "to save it if that is still possible: storctl backup cancel {}",
                    job.id
                ),
            ));
        }
    }
    Ok(())
}

/// Refuses the deletion of a pinned backup.
pub(super) fn require_unpinned(entry: &Entry, remote: &str) -> Result<()> {
    if !entry.is_pinned {
        return Ok(());
    }
    let backup = &entry.backup;
    Err(OperationError::coded(
        "protected",
        format!("backup {backup} is pinned"),
        "",
        format!(
            "if it is no longer needed, an operator can run: storctl backup unpin {backup} --remote {remote}"
        ),
    ))
}
