//! `storctl pool check`: what is in pools and belongs to nothing.

use std::collections::BTreeMap;

use stor_api::client::{Filter, Wish};
use stor_api::objects::{Orphan, OrphanRemoval};
use stor_api::size;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::table::{Column, Table};
use crate::output::{confirm, note};
use crate::wait::{self, Look};

/// Lists it; removes it when asked to.
pub(super) async fn run(context: &Context, node: Option<String>, remove: bool) -> Result<(), Failure> {
    let filter = Filter {
        node: node.clone(),
        volume: None,
        tenant: None,
    };
    let pools = context.client.pools().await?;
    let unchecked: Vec<String> = pools
        .iter()
        .filter(|pool| node.as_ref().is_none_or(|node| *node == pool.node) && !pool.checked)
        .map(|pool| format!("{} on {}", pool.name, pool.node))
        .collect();
    let orphans = context.client.orphans(&filter).await?;
    let adoptable = adoptable(context, &orphans).await?;
    if !remove || orphans.is_empty() {
        context
            .out
            .list(orphans, "nothing is in the pools that belongs to nothing", table)?;
        for line in &adoptable {
            context.out.remark(line);
        }
        return all_checked(&unchecked);
    }
    remove_all(context, &filter, &orphans, &adoptable).await?;
    all_checked(&unchecked)
}

/// A line for each volume that the catalogue does not know and that `orphans` are of, with the command that adopts it.
async fn adoptable(context: &Context, orphans: &[Orphan]) -> Result<Vec<String>, Failure> {
    if orphans.is_empty() {
        return Ok(Vec::new());
    }
    let differences = context.client.differences().await?;
    let unknown = differences.iter().filter(|check| check.code == "REPLICA_UNKNOWN");
    let lines = unknown.filter_map(|check| {
        let id = check.objects.first()?.strip_prefix("volume/")?;
        // The names of thin volumes have the id without hyphens.
        let plain = id.replace('-', "");
        let is_listed = |orphan: &Orphan| orphan.name.contains(id) || orphan.name.contains(&plain);
        let line = format!(
            "{}; to use it: storctl volume adopt NAME --id {id}",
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
    let mut places = BTreeMap::new();
    for orphan in orphans {
        let place = places.entry((&orphan.pool, &orphan.node));
        let removal = place.or_insert(OrphanRemoval { names: Vec::new() });
        removal.names.push(orphan.name.clone());
    }
    let wishes: Vec<_> = places
        .iter()
        .map(|((name, node), removal)| Wish::RemoveOrphans { name, node, removal })
        .collect();
    if context.all_planned(&wishes).await? {
        return Ok(());
    }
    if !context.yes {
        let mut lines = vec![table(orphans).render(None)];
        lines.extend_from_slice(adoptable);
        let question = format!("{}\nAll of this is removed for good.", lines.join("\n"));
        confirm(&question, "storctl pool check --remove")?;
    }
    for ((pool, node), removal) in &places {
        context.client.remove_orphans(pool, node, removal).await?;
    }
    if context.no_wait {
        note(&format!("to be removed: {}", orphans.len()));
        return Ok(());
    }
    let what = "removing what belongs to nothing";
    let refused = wait::until(context, what, || refused(context, filter, orphans)).await?;
    note(&format!("removed: {}", orphans.len() - refused.len()));
    if refused.is_empty() {
        return Ok(());
    }
    Err(Failure::failed(format!("not removed: {}", refused.len()))
        .why(refused.join("; "))
        .help("end what uses it on that node, and ask again"))
}

/// Once the nodes have dealt with all that was `asked`: what they could not remove, and why.
async fn refused(context: &Context, filter: &Filter, asked: &[Orphan]) -> Result<Look<Vec<String>>, Failure> {
    let left = context.client.orphans(filter).await?;
    let pools = context.client.pools().await?;
    let mut refused = Vec::new();
    for Orphan {
        node,
        pool,
        name,
        refusals,
        ..
    } in asked
    {
        // Nothing is listed of a pool that could not be looked through, either.
        if !pools
            .iter()
            .any(|one| (&one.node, &one.name) == (node, pool) && one.checked)
        {
            return Ok(Look::Pending(
                format!("pool {pool} on {node} can't be looked through"),
                None,
            ));
        }
        match left
            .iter()
            .find(|now| (&now.node, &now.pool, &now.name) == (node, pool, name))
        {
            None => {}
            Some(now) if now.refusals > *refusals => {
                refused.push(format!("{name} in {pool} on {node}: {}", now.error));
            }
            Some(_) => return Ok(Look::Pending(format!("{name} is still there"), None)),
        }
    }
    Ok(Look::Done(refused))
}

/// What was not looked at is not clean.
fn all_checked(unchecked: &[String]) -> Result<(), Failure> {
    if unchecked.is_empty() {
        return Ok(());
    }
    Err(
        Failure::new(Exit::Failed, format!("not checked: {}", unchecked.join(", "))).help(
            "bring these nodes and pools back; while a restored catalogue is not settled, no pool is checked",
        ),
    )
}

fn table(orphans: &[Orphan]) -> Table {
    let mut table = Table::new(&[
        Column::left("NODE"),
        Column::left("POOL"),
        Column::left("NAME"),
        Column::right("SIZE"),
        Column::left("WHAT"),
    ]);
    for orphan in orphans {
        table.row([
            orphan.node.clone().into(),
            orphan.pool.clone().into(),
            orphan.name.clone().into(),
            size::format(orphan.bytes).into(),
            orphan.what.clone().into(),
        ]);
    }
    table
}
