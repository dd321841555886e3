//! Declarative configuration: `storctl dump`, `diff` and `apply`.
//!
//! Files and the cluster are read into one form, and compared field by field. Objects that no file declares are
//! left alone, and a change that would delete data is refused.

mod cluster;
mod execute;
mod files;
mod object;
mod plan;
mod requests;
mod secrets;
#[cfg(test)]
mod tests;
mod value;

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::{Args, ValueHint};
use serde_json::{Value, json};
use stor_input::text::printable;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::{self, Format};
use plan::{Change, Plan};

/// Arguments of `diff` and `apply`.
#[derive(Debug, Args)]
pub(crate) struct Files {
    /// YAML file, directory of such files, or - for standard input; repeatable
    #[arg(short, long, required = true, value_name = "FILE|DIR|-", value_hint = ValueHint::AnyPath)]
    file: Vec<PathBuf>,
}

pub(crate) async fn dump(context: &Context) -> Result<(), Failure> {
    let objects = cluster::read(context).await?;
    let mut excluded = BTreeMap::new();
    for object in objects.values() {
        if let Some(reason) = object.excluded {
            *excluded.entry((object.kind.section(), reason)).or_insert(0_usize) += 1;
        }
    }
    for ((section, reason), count) in excluded {
        context
            .out
            .remark(&format!("omitted {section} that are {reason}: {count}"));
    }
    let yaml = cluster::dump(&objects);
    if context.out.format != Format::Json {
        return output::print(&yaml);
    }
    let json: Value = serde_yaml_ng::from_str(&yaml).map_err(|error| Failure::failed(error.to_string()))?;
    context.out.object(&json, |_| String::new())
}

pub(crate) async fn diff(context: &Context, args: &Files) -> Result<(), Failure> {
    // Scripts take the status 1 for a difference, so no error may have it.
    let trouble = |mut failure: Failure| {
        if failure.exit == Exit::Failed {
            failure.exit = Exit::Usage;
        }
        failure
    };
    let wanted = files::load(&args.file)?;
    let current = cluster::read(context).await.map_err(trouble)?;
    let plan = Plan::new(&wanted, &current);
    report(
        context,
        &plan,
        plan.changes.iter().map(Change::describe).collect(),
    )
    .map_err(trouble)?;
    for refusal in &plan.refusals {
        context
            .out
            .remark(&format!("apply would refuse: {}", printable(refusal)));
    }
    if plan.changes.is_empty() {
        return Ok(());
    }
    Err(Failure {
        quiet: true,
        ..Failure::failed("the cluster differs")
    })
}

pub(crate) async fn apply(context: &Context, args: &Files) -> Result<(), Failure> {
    let wanted = files::load(&args.file)?;
    let current = cluster::read(context).await?;
    let plan = Plan::new(&wanted, &current);
    let requests = execute::prepare(context, &plan).await?;
    let created = plan
        .changes
        .iter()
        .filter(|change| change.current.is_none())
        .count();
    let (updated, unchanged) = (plan.changes.len() - created, wanted.len() - plan.changes.len());
    let text = if context.dry_run {
        let changes: String = plan.changes.iter().map(Change::describe).collect();
        format!("{changes}{created} to create, {updated} to update, {unchanged} unchanged\n")
    } else {
        execute::run(context, &plan, &requests).await?;
        execute::settle_existing(context, &wanted, &current).await?;
        format!("{created} created, {updated} updated, {unchanged} unchanged\n")
    };
    report(context, &plan, text)
}

fn report(context: &Context, plan: &Plan<'_>, text: String) -> Result<(), Failure> {
    let items: Value = plan.changes.iter().map(Change::to_json).collect();
    context
        .out
        .object(&json!({"items": items, "refusals": plan.refusals}), |_| text)
}
