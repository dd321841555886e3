//! Declarative configuration: `storctl dump`, `diff` and `apply`.
//!
//! Files and the cluster are read into one form, and compared field by field. Objects that no file declares are
//! left alone, and a change with a consequence needs `--allow`.

mod allowed;
mod class_rules;
mod cluster;
mod execute;
mod files;
mod object;
mod plan;
mod secrets;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use clap::{Args, ValueHint};
use serde_json::{Value, json};
use stor_client::settings::Rule;
use stor_input::text::printable;

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::{self, Format};
use allowed::Allowed;
use execute::Progress;
use object::{Object, Objects};
use plan::{Change, Plan};

/// Arguments of `diff` and `apply`.
#[derive(Debug, Args)]
pub(crate) struct Files {
    /// YAML file, directory of such files, or - for standard input; repeatable
    #[arg(short, long, required = true, value_name = "FILE|DIR|-", value_hint = ValueHint::AnyPath)]
    file: Vec<PathBuf>,
}

/// Arguments of `apply`.
#[derive(Debug, Args)]
pub(crate) struct ApplyArgs {
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    allowed: Allowed,
}

pub(crate) async fn dump(context: &Context) -> Result<(), Failure> {
    let objects = cluster::read(context).await?;
    let mut excluded = BTreeMap::new();
    for object in objects.values() {
        if let Some(reason) = object.excluded {
            *excluded.entry((object.kind.section(), reason)).or_insert(0_usize) += 1;
        }
    }
    // Also beside a document, which has no place for them.
    for ((section, reason), count) in excluded {
        output::note(&format!("note: omitted {section} that are {reason}: {count}"));
    }
    for (noun, count) in cluster::undeclarable(context).await? {
        output::note(&format!(
            "note: omitted {noun}, which files cannot declare: {count}"
        ));
    }
    let yaml = cluster::dump(&objects);
    let mut loader = files::Loader::default();
    let error = loader
        .add(Path::new("dump"), yaml.as_bytes())
        .err()
        .map(|error| error.to_string());
    if let Some(error) = error.or_else(|| loader.errors.pop()) {
        output::note(&format!(
            "warning: apply cannot read this dump as one file: {error}"
        ));
    }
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
    let plan = Plan::new(&wanted, &current, &Allowed::default());
    let unmet = plan.unmet.iter().map(|line| format!("! {}\n", printable(line)));
    let text = plan.changes.iter().map(Change::describe).chain(unmet).collect();
    report(context, &plan, &Progress::default(), None, text).map_err(trouble)?;
    remark_on_secrets(context, &wanted, &current);
    for refusal in &plan.refusals {
        context
            .out
            .remark(&format!("apply would refuse: {}", printable(refusal)));
    }
    if plan.changes.is_empty() && plan.unmet.is_empty() {
        return Ok(());
    }
    Err(Failure {
        quiet: true,
        ..Failure::failed("the cluster differs")
    })
}

pub(crate) async fn apply(context: &Context, args: &ApplyArgs) -> Result<(), Failure> {
    let allowed = &args.allowed;
    let wanted = files::load(&args.files.file)?;
    let current = cluster::read(context).await?;
    // The controller names the consequences first. The values alone show those that it cannot plan yet.
    let by_values = Plan::new(&wanted, &current, allowed).refusals;
    let everything = Allowed {
        allow: vec!["all".to_owned()],
    };
    let (plan, mut progress) = (Plan::new(&wanted, &current, &everything), Progress::default());
    let requests = execute::prepare(context, &plan, allowed, &mut progress).await?;
    execute::refuse_any(&by_values)?;
    remark_on_secrets(context, &wanted, &current);
    for line in &plan.unmet {
        context.out.warn(&printable(line));
    }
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
        let done = async {
            execute::run(context, &plan, &requests, allowed, &mut progress).await?;
            execute::settle_existing(context, &wanted, &current).await
        };
        if let Err(failure) = done.await {
            report(context, &plan, &progress, Some(&progress.done), String::new())?;
            return Err(failure);
        }
        format!("{created} created, {updated} updated, {unchanged} unchanged\n")
    };
    report(context, &plan, &progress, None, text)
}

/// The cluster reports no secret, so a changed one goes unnoticed.
fn remark_on_secrets(context: &Context, files: &Objects, cluster: &Objects) {
    let names_secret = |object: &&Object| {
        let mut settings = object.kind.settings().iter();
        settings.any(|one| one.rule == Rule::Local && one.name != "adopt" && object.has(one.name))
    };
    if files
        .values()
        .filter(names_secret)
        .any(|object| cluster.contains_key(&object.key()))
    {
        context
            .out
            .remark("the keys, passphrases and credentials of existing objects are not compared");
    }
}

/// Prints the changes, or only those at the positions `only`.
fn report(
    context: &Context,
    plan: &Plan<'_>,
    progress: &Progress,
    only: Option<&BTreeSet<usize>>,
    text: String,
) -> Result<(), Failure> {
    let changes = plan.changes.iter().enumerate();
    let changes = changes.filter(|(position, _)| only.is_none_or(|only| only.contains(position)));
    let document = json!({
        "items": changes.map(|(_, change)| change.to_json()).collect::<Value>(),
        "refusals": plan.refusals,
        "unmet": plan.unmet,
        "consequences": progress.plan.consequences,
        "notes": progress.plan.notes,
    });
    context.out.object(&document, |_| text)
}
