//! `storctl pool check`: lists and removes orphans, which are pool contents that belong to no volume or
//! snapshot.

use std::collections::BTreeMap;

use stor_api::client::Filter;
use stor_api::objects::{Orphan, OrphanRemoval};
use stor_api::{calls, size};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::note;
use crate::output::table::Table;
use crate::wait::{self, GoalState};

/// Lists the orphans, or removes them if `remove` is set.
pub(super) async fn run(context: &Context, node: Option<String>, remove: bool) -> Result<(), Failure> {
    let filter = Filter::new(node.clone(), None);
    let pools = context.client.pools().await?;
    let unchecked: Vec<String> = pools
        .iter()
        .filter(|pool| node.as_ref().is_none_or(|node| *node == pool.node) && !pool.checked)
        .map(|pool| format!("{} on {}", pool.name, pool.node))
        .collect();
    let orphans = context.client.orphans(&filter).await?;
    let adoptable = adoptable(context, &orphans).await?;
    if !remove || orphans.is_empty() {
        context.out.list(orphans, "no orphaned data found", table)?;
        for line in &adoptable {
            context.out.remark(line);
        }
        return require_all_checked(&unchecked);
    }
    remove_all(context, &filter, &orphans, &adoptable).await?;
    require_all_checked(&unchecked)
}

/// Returns one line for each volume that has replicas among `orphans` but is not in the catalogue. The line
/// includes the command that adopts the volume.
async fn adoptable(context: &Context, orphans: &[Orphan]) -> Result<Vec<String>, Failure> {
    if orphans.is_empty() {
        return Ok(Vec::new());
    }
    let differences = context.client.differences().await?;
    let unknown = differences.iter().filter(|check| check.code == "REPLICA_UNKNOWN");
    let lines = unknown.filter_map(|check| {
        let id = check.objects.first()?.strip_prefix("volume/")?;
        // Thin volume names contain the id without hyphens.
        let compact_id = id.replace('-', "");
        let is_listed = |orphan: &Orphan| orphan.name.contains(id) || orphan.name.contains(&compact_id);
        let line = format!(
            "{}; to recover it: storctl volume adopt NAME --id {id}",
            check.message
        );
        orphans.iter().any(is_listed).then_some(line)
    });
    Ok(lines.collect())
}

async fn remove_all(
    context: &Context,
    filter: &Filter,
    orphans: &[Orphan],
    adoptable: &[String],
) -> Result<(), Failure> {
    let mut by_pool = BTreeMap::new();
    for orphan in orphans {
        let entry = by_pool.entry((&orphan.pool, &orphan.node));
        let removal = entry.or_insert(OrphanRemoval { names: Vec::new() });
        removal.names.push(orphan.name.clone());
    }
    let requests: Vec<_> = by_pool
        .iter()
        .map(|((name, node), removal)| calls::remove_orphans(name, node, removal).dry_run())
        .collect();
    context.preview(requests).await?;
    let mut lines = vec![table(orphans).render(None)];
    lines.extend_from_slice(adoptable);
    let question = format!(
        "{}\nAll data listed above will be permanently deleted.",
        lines.join("\n")
    );
    context.confirm(&question, "storctl pool check --remove")?;
    for ((pool, node), removal) in &by_pool {
        context.send(calls::remove_orphans(pool, node, removal)).await?;
    }
    if context.no_wait {
        note(&format!("orphans scheduled for removal: {}", orphans.len()));
        return Ok(());
    }
    let operation = "removal of orphaned data";
    let failed = wait::until(context, operation, || poll_removal(context, filter, orphans)).await?;
    note(&format!("orphans removed: {}", orphans.len() - failed.len()));
    if failed.is_empty() {
        return Ok(());
    }
    Err(
        Failure::failed(format!("cannot remove {} of the orphans", failed.len()))
            .detail(failed.join("; "))
            .help("stop the processes that use them on the node, then retry"),
    )
}

/// Polls the removal of the `requested` orphans. Once the nodes have processed all of them, returns those
/// that could not be removed, each with its error.
async fn poll_removal(
    context: &Context,
    filter: &Filter,
    requested: &[Orphan],
) -> Result<GoalState<Vec<String>>, Failure> {
    let remaining = context.client.orphans(filter).await?;
    let pools = context.client.pools().await?;
    let mut failed = Vec::new();
    for Orphan {
        node,
        pool,
        name,
        refusals,
        ..
    } in requested
    {
        // A pool that could not be scanned also lists no orphans, which must not be mistaken for success.
        if !pools
            .iter()
            .any(|candidate| (&candidate.node, &candidate.name) == (node, pool) && candidate.checked)
        {
            return Ok(GoalState::Pending(
                format!("cannot scan pool {pool} on {node}"),
                None,
            ));
        }
        match remaining
            .iter()
            .find(|current| (&current.node, &current.pool, &current.name) == (node, pool, name))
        {
            None => {}
            Some(current) if current.refusals > *refusals => {
                failed.push(format!("{name} in {pool} on {node}: {}", current.error));
            }
            Some(_) => return Ok(GoalState::Pending(format!("{name} is not removed yet"), None)),
        }
    }
    Ok(GoalState::Done(failed))
}

/// Fails if any pool was not scanned, because such a pool may contain orphans.
fn require_all_checked(unchecked: &[String]) -> Result<(), Failure> {
    if unchecked.is_empty() {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Failed,
        format!("cannot check these pools: {}", unchecked.join(", ")),
    )
    .help(
        "bring these nodes and pools online; after a catalogue restore, no pool is checked until \
             recovery is complete",
    ))
}

fn table(orphans: &[Orphan]) -> Table {
    table! { orphan in orphans;
        "NODE" left => orphan.node.clone(),
        "POOL" left => orphan.pool.clone(),
        "NAME" left => orphan.name.clone(),
        "SIZE" right => size::format(orphan.bytes),
        "DESCRIPTION" left => orphan.what.clone(),
    }
}
