//! The `storctl engine` commands.

use clap::{Args, Subcommand};
use stor_api::calls;
use stor_api::client::Filter;
use stor_api::objects::{Engine, EngineIssue, EngineRollbackSpec, EngineRollout, EngineUpgradeSpec};
use stor_input::duration;
use stor_input::text::printable;

use crate::commands::completion;
use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::table::{Cell, Table, Tone};
use crate::parse;
use crate::wait::{self, GoalState};

/// Number of characters of a build ID that a table shows.
const BUILD_WIDTH: usize = 12;

/// Subcommands of `storctl engine`.
#[derive(Debug, Subcommand)]
pub(crate) enum EngineVerb {
    /// List the engines of attached volumes and their versions
    List {
        /// Show only the engines of this volume
        #[arg(long, add = completion::volumes(), value_parser = parse::existing)]
        volume: Option<String>,
        /// Show only the engines on this node
        #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
        node: Option<String>,
        /// Show only the engines that run another build than their satellites
        #[arg(long)]
        outdated: bool,
    },
    /// Hand attached volumes over to engines of their satellites' builds; rolls back if a new engine fails
    Upgrade(UpgradeArgs),
    /// Return upgraded engines to their previous builds, or stop and undo the running upgrade
    Rollback(Scope),
}

/// The engines that a command changes.
#[derive(Debug, Args)]
pub(crate) struct Scope {
    /// Change only the engines of these volumes [default: all]
    #[arg(value_name = "VOLUME", add = completion::volumes(), value_parser = parse::existing)]
    volumes: Vec<String>,
    /// Change only the engines on this node
    #[arg(long, add = completion::nodes(), value_parser = parse::existing)]
    node: Option<String>,
}

/// Arguments of `storctl engine upgrade`.
#[derive(Debug, Args)]
pub(crate) struct UpgradeArgs {
    #[command(flatten)]
    scope: Scope,
    /// Number of engines to upgrade first, 0 to 64 [default: 1]
    #[arg(long, value_name = "N")]
    canary: Option<u32>,
    /// Time for which the canaries must serve before the other engines follow [default: 30s]
    #[arg(long, value_name = "TIME", value_parser = |text: &str| duration::parse_count::<u32>(text, duration::SECOND, "seconds"))]
    soak: Option<u32>,
    /// Maximum number of engines to upgrade at a time, 1 to 64 [default: 8]
    #[arg(long, value_name = "N")]
    batch: Option<u32>,
}

/// Runs a `storctl engine` subcommand.
pub(crate) async fn run(context: &Context, verb: EngineVerb) -> Result<(), Failure> {
    match verb {
        EngineVerb::List {
            volume,
            node,
            outdated,
        } => {
            let mut engines = context.client.engines(&Filter::new(node, volume)).await?;
            engines.retain(|engine| engine.outdated || !outdated);
            let empty = if outdated {
                "no outdated engines found"
            } else {
                "no engines found"
            };
            context.out.list(engines, empty, table)
        }
        EngineVerb::Upgrade(args) => upgrade(context, args).await,
        EngineVerb::Rollback(scope) => roll_back(context, scope).await,
    }
}

async fn upgrade(context: &Context, args: UpgradeArgs) -> Result<(), Failure> {
    let spec = EngineUpgradeSpec {
        volumes: args.scope.volumes,
        node: args.scope.node,
        canaries: args.canary,
        soak_seconds: args.soak,
        batch: args.batch,
    };
    let rollout = follow(
        context,
        "engine upgrade",
        context.send(calls::upgrade_engines(&spec)).await?,
    )
    .await?;
    if !rollout.reason.is_empty() {
        let outcome = format!("Engines rolled back: {} of {}.", rollout.done, rollout.total);
        let cause = format!("It stopped because {}.", printable(&rollout.reason));
        let lines: Vec<_> = [cause, outcome].into_iter().chain(failures(&rollout)).collect();
        return Err(Failure::failed("the engine upgrade was aborted")
            .detail(lines.join("\n"))
            .help("read the logs of that node; `storctl engine list` shows the build of each engine"));
    }
    report(context, &rollout, "upgraded")
}

async fn roll_back(context: &Context, scope: Scope) -> Result<(), Failure> {
    let spec = EngineRollbackSpec {
        volumes: scope.volumes,
        node: scope.node,
    };
    let rollout = follow(
        context,
        "engine rollback",
        context.send(calls::roll_back_engines(&spec)).await?,
    )
    .await?;
    if rollout.failed_count > 0 {
        let title = format!(
            "{} of {} engines could not be rolled back",
            rollout.failed_count, rollout.total
        );
        return Err(Failure::failed(title)
            .detail(failures(&rollout).collect::<Vec<_>>().join("\n"))
            .help("fix the causes, and run `storctl engine rollback` again"));
    }
    report(context, &rollout, "rolled back")
}

/// Waits for the end of a rollout, unless `--no-wait` is given.
async fn follow(
    context: &Context,
    operation: &str,
    started: EngineRollout,
) -> Result<EngineRollout, Failure> {
    if context.no_wait || started.progress().is_none() {
        return Ok(started);
    }
    wait::until(context, operation, || async {
        let rollout = context.client.engine_rollout().await?;
        if rollout.id != started.id {
            let title = format!("the {operation} has ended, and another request has replaced its result");
            return Err(Failure::new(Exit::Conflict, title).help("see `storctl event list`"));
        }
        Ok(match rollout.progress() {
            Some(progress) => GoalState::Pending(progress, None),
            None => GoalState::Done(rollout),
        })
    })
    .await
}

fn report(context: &Context, rollout: &EngineRollout, verb: &str) -> Result<(), Failure> {
    for engine in &rollout.left_out {
        context.out.remark(&format!("left out {}", issue(engine)));
    }
    let unnamed = rollout
        .left_out_count
        .saturating_sub(rollout.left_out.len() as u64);
    if unnamed > 0 {
        context
            .out
            .remark(&format!("left out {unnamed} more; see `storctl engine list`"));
    }
    context
        .out
        .object(rollout, |rollout| match (rollout.progress(), rollout.done) {
            (Some(progress), _) => format!("running: {progress}\n"),
            (None, 0) => format!("no engine was {verb}\n"),
            (None, 1) => format!("1 engine {verb}\n"),
            (None, done) => format!("{done} engines {verb}\n"),
        })
}

fn failures(rollout: &EngineRollout) -> impl Iterator<Item = String> {
    rollout
        .failed
        .iter()
        .map(|engine| format!("Cannot roll back {}.", issue(engine)))
}

fn issue(engine: &EngineIssue) -> String {
    format!(
        "volume {} on {}: {}",
        engine.volume,
        engine.node,
        printable(&engine.reason)
    )
}

fn table(engines: &[Engine]) -> Table {
    table! { engine in engines;
        "VOLUME" left => engine.volume.clone(),
        "NODE" left => engine.node.clone(),
        "VERSION" left => engine.version.as_deref().unwrap_or("-"),
        "BUILD" left => format!("{:.BUILD_WIDTH$}", engine.build.as_deref().unwrap_or("-")),
        "OUTDATED" left => match (&engine.version, engine.outdated) {
            (None, _) => Cell::new("unknown", Tone::Faint),
            (Some(_), true) => Cell::new("yes", Tone::Warn),
            (Some(_), false) => Cell::new("no", Tone::Good),
        },
        "CLAIM" optional => engine.claim.clone().unwrap_or_default(),
        "REASON" optional => engine.reason.clone(),
    }
}
