//! The `storctl schedule` commands.

mod run;
mod set;

use clap::{ArgGroup, Args, Subcommand};
use stor_api::calls;
use stor_api::objects::Schedule;
use stor_client::settings::Kind;

use super::settings::{NewSettings, Object};
use crate::commands::completion;
use crate::context::Context;
use crate::duration::short_time;
use crate::error::Failure;
use crate::existing::IfExists;
use crate::output::table::{Cell, Fields, Table};
use crate::output::width;
use crate::parse;

/// The settings that say what a schedule keeps.
const RETENTION: [&str; 4] = ["keep", "keep_daily", "keep_weekly", "keep_monthly"];

impl Object for Schedule {
    const KIND: Kind = Kind::Schedule;
}

/// Subcommands of `storctl schedule`.
#[derive(Debug, Subcommand)]
pub(crate) enum ScheduleVerb {
    /// Create a schedule that takes snapshots or backups and deletes its old ones
    Create(Box<CreateArgs>),
    /// List schedules
    List,
    /// Show the details of a schedule, and the volumes for which it failed
    Describe {
        /// Schedule name
        #[arg(add = completion::schedules(), value_parser = parse::existing)]
        name: String,
    },
    /// Change a schedule; it goes on pruning the snapshots and backups that it has made
    Set(Box<set::SetArgs>),
    /// Start no more runs of a schedule until it is resumed
    Pause(Names),
    /// Let a paused schedule run again
    Resume(Names),
    /// Run a schedule now, even if it is paused, and wait for its snapshots and backups
    Run {
        /// Schedule name
        #[arg(add = completion::schedules(), value_parser = parse::existing)]
        name: String,
    },
    /// Delete a schedule; its snapshots and backups are kept
    Delete(Names),
}

/// The arguments of a command for several schedules.
#[derive(Debug, Args)]
pub(crate) struct Names {
    /// Schedule names
    #[arg(required = true, value_name = "NAME", add = completion::schedules(), value_parser = parse::existing)]
    names: Vec<String>,
}

/// Arguments of `storctl schedule create`.
#[derive(Debug, Args)]
#[command(
    group = ArgGroup::new("target").args(["volume", "class", "selector", "catalogue"]).required(true),
    group = ArgGroup::new("retention").args(RETENTION).required(true).multiple(true),
    group = ArgGroup::new("of_backups").args(["verify_every", "full_every"]).multiple(true).requires("remote"),
    mut_arg("selector", |arg| arg.short('l')),
    mut_arg("catalogue", |arg| arg.requires("remote").conflicts_with_all(["freeze", "group", "of_backups"])),
)]
pub(crate) struct CreateArgs {
    /// Schedule name; the snapshots are named NAME-YYYYMMDD-HHMM
    name: String,
    #[command(flatten)]
    settings: NewSettings<Schedule>,
    #[command(flatten)]
    if_exists: IfExists,
}

/// Runs a `storctl schedule` subcommand.
pub(crate) async fn run(context: &Context, verb: ScheduleVerb) -> Result<(), Failure> {
    match verb {
        ScheduleVerb::Create(args) => create(context, *args).await,
        ScheduleVerb::List => context.out.list(
            context.client.schedules().await?,
            "no schedules found; see `storctl schedule create --help`",
            table,
        ),
        ScheduleVerb::Describe { name } => {
            let schedule = context.client.schedule(&name).await?;
            context
                .out
                .object(&schedule, |schedule| describe(schedule, width()))
        }
        ScheduleVerb::Set(args) => set::set(context, *args).await,
        ScheduleVerb::Pause(Names { names }) => set::pause(context, &names, true).await,
        ScheduleVerb::Resume(Names { names }) => set::pause(context, &names, false).await,
        ScheduleVerb::Run { name } => run::run(context, &name).await,
        ScheduleVerb::Delete(Names { names }) => context.for_each(&names, delete).await,
    }
}

async fn create(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    let name = &args.name;
    let lookup = context.client.schedule(name).await;
    let existing = args
        .if_exists
        .check_lookup(&format!("schedule {name}"), lookup, |one| Some(&one.created))?;
    let schedule: Schedule = args.settings.send(context, name, None).await?;
    context.out.created(existing, &schedule, |schedule| {
        format!(
            "schedule {} created; next run at {}\n",
            schedule.name,
            time(schedule.next_run.as_deref())
        )
    })?;
    remark_if_empty(context, &schedule);
    Ok(())
}

fn remark_if_empty(context: &Context, schedule: &Schedule) {
    if schedule.volumes == 0 && !schedule.target.catalogue {
        context.out.remark("no volume matches the schedule yet");
    }
}

async fn delete(context: &Context, name: &str) -> Result<(), Failure> {
    let request = context.prepare(calls::delete_schedule(name)).await?;
    request
        .confirm(&format!("storctl schedule delete {name}"))
        .await?;
    request.send().await?;
    context.out.report("schedule", name, "deleted")
}

fn time(time: Option<&str>) -> String {
    time.map_or_else(|| "never".to_owned(), short_time)
}

fn next_run(schedule: &Schedule) -> String {
    if schedule.paused {
        "paused".to_owned()
    } else {
        time(schedule.next_run.as_deref())
    }
}

fn every(runs: u16) -> String {
    match runs {
        0 => String::new(),
        1 => "every run".to_owned(),
        _ => format!("every {runs} runs"),
    }
}

fn table(schedules: &[Schedule]) -> Table {
    table! { schedule in schedules;
        "NAME" left => schedule.name.clone(),
        "CRON" left => schedule.cron.clone(),
        "TIME ZONE" optional => schedule.time_zone.clone().unwrap_or_default(),
        "TARGET" left => schedule.target.to_string(),
        "REMOTE" optional => schedule.remote.clone().unwrap_or_default(),
        "KEEP" left => schedule.describe_retention(),
        "STATE" left => Cell::state(&schedule.state),
        "VOLUMES" right => schedule.volumes.to_string(),
        "SNAPSHOTS" right => schedule.snapshots.to_string(),
        "NEXT RUN" left => next_run(schedule),
    }
}

fn describe(schedule: &Schedule, width: Option<usize>) -> String {
    let zone = schedule.time_zone.as_deref().unwrap_or("UTC");
    let mut fields = Fields::default();
    fields
        .field("Name", schedule.name.as_str())
        .field("Cron", format!("{} ({zone})", schedule.cron))
        .field("Target", schedule.target.to_string())
        .optional("Remote", schedule.remote.as_deref().unwrap_or_default())
        .optional("Freeze", if schedule.freeze { "yes" } else { "" })
        .optional("Group", if schedule.group { "yes" } else { "" })
        .optional("Verify", &every(schedule.verify_every))
        .optional("Full backup", &every(schedule.full_every))
        .field("Keep", schedule.describe_retention())
        .field("State", Cell::state(&schedule.state))
        .optional("Missed", schedule.missed.as_deref().unwrap_or_default())
        .field("Last run", time(schedule.last_run.as_deref()))
        .field("Next run", next_run(schedule))
        .field("Volumes", schedule.volumes.to_string())
        .field("Snapshots", schedule.snapshots.to_string());
    if schedule.failures.is_empty() {
        return fields.render();
    }
    fields.field("Failed volumes", schedule.failed_volumes.to_string());
    let failures = table! { failure in &schedule.failures;
        "VOLUME" left => stor_api::kubernetes::label(&failure.volume, failure.claim.as_deref()),
        "RUN" left => short_time(&failure.run),
        "REASON" left => failure.reason.clone(),
    };
    format!("{}\n{}", fields.render(), failures.render(width))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_and_describe_output() {
        let schedule: Schedule = serde_json::from_str(
            r#"{"name": "nightly", "cron": "0 2 * * *", "target": {"selector": {"tier": "db"}}, "keep": 3,
            "keep_daily": 0, "keep_weekly": 4, "keep_monthly": 0, "state": "failed", "volumes": 2, "snapshots": 9,
            "last_run": "2026-03-02T02:00:00Z", "next_run": "2026-03-03T02:00:00Z", "failed_volumes": 1,
            "failures": [{"volume": "db1", "run": "2026-03-02T02:00:00Z", "reason": "timed out"}],
            "created": "2026-01-01T00:00:00Z", "revision": 7}"#,
        )
        .unwrap();
        let text = format!(
            "{}\n{}",
            table(std::slice::from_ref(&schedule)).render(None),
            describe(&schedule, None)
        );
        insta::assert_snapshot!(anstream::adapter::strip_str(&text).to_string());
    }
}
