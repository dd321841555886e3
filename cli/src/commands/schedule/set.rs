//! `storctl schedule set`, `pause` and `resume`.

use clap::{ArgGroup, Args};
use stor_api::calls;
use stor_api::objects::{Schedule, ScheduleChange};

use super::{next_run, remark_if_empty};
use crate::commands::completion;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;

/// Arguments of `storctl schedule set`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("change").required(true).multiple(true), group = ArgGroup::new("target"))]
pub(crate) struct SetArgs {
    /// Schedule name
    #[arg(add = completion::schedules(), value_parser = parse::existing)]
    name: String,
    /// When to run: minute, hour, day of the month, month and weekday
    #[arg(long, group = "change", value_name = "EXPRESSION")]
    cron: Option<String>,
    /// Time zone of the expression, such as Europe/Vienna or UTC
    #[arg(long, group = "change", value_name = "ZONE")]
    time_zone: Option<String>,
    /// Cover this volume instead
    #[arg(long, groups = ["change", "target"], add = completion::volumes(), value_parser = parse::existing)]
    volume: Option<String>,
    /// Cover the volumes of this class instead
    #[arg(long, groups = ["change", "target"], add = completion::classes(), value_parser = parse::existing)]
    class: Option<String>,
    /// Cover the volumes with this property instead; repeatable, and all must match
    #[arg(short = 'l', long, groups = ["change", "target"], value_name = "KEY=VALUE", value_parser = parse::property)]
    selector: Vec<parse::PropertyList>,
    /// Freeze the mounted file system of each volume for its snapshot
    #[arg(long, group = "change")]
    freeze: bool,
    /// Freeze no file systems
    #[arg(long, group = "change", conflicts_with = "freeze")]
    no_freeze: bool,
    /// Take the snapshots of all volumes at one instant
    #[arg(long, group = "change")]
    group: bool,
    /// Take the snapshot of each volume on its own
    #[arg(long, group = "change", conflicts_with = "group")]
    no_group: bool,
    /// Verify the backups of every Nth run; 0 means never
    #[arg(long, group = "change", value_name = "N")]
    verify_every: Option<u16>,
    /// Read and upload all data in every Nth run; 0 means never
    #[arg(long, group = "change", value_name = "N")]
    full_every: Option<u16>,
    /// Keep the newest N snapshots or backups of each volume; 0 removes a rule
    #[arg(long, group = "change", value_name = "N")]
    keep: Option<u16>,
    /// Keep the newest of each of the last N days
    #[arg(long, group = "change", value_name = "N")]
    keep_daily: Option<u16>,
    /// Keep the newest of each of the last N weeks
    #[arg(long, group = "change", value_name = "N")]
    keep_weekly: Option<u16>,
    /// Keep the newest of each of the last N months
    #[arg(long, group = "change", value_name = "N")]
    keep_monthly: Option<u16>,
}

pub(super) async fn set(context: &Context, args: SetArgs) -> Result<(), Failure> {
    let (name, mut change) = (&args.name, ScheduleChange::default());
    change.cron = args.cron;
    change.time_zone = args.time_zone;
    change.volume = args.volume;
    change.class = args.class;
    change.verify_every = args.verify_every;
    change.full_every = args.full_every;
    change.keep = args.keep;
    change.keep_daily = args.keep_daily;
    change.keep_weekly = args.keep_weekly;
    change.keep_monthly = args.keep_monthly;
    change.selector = parse::escaped_properties(args.selector)?;
    change.freeze = parse::toggle(args.freeze, args.no_freeze);
    change.group = parse::toggle(args.group, args.no_group);
    if context.asks() && keeps_less(&context.client.schedule(name).await?, &change) {
        let request = context.prepare(calls::change_schedule(name, &change)).await?;
        request.confirm(&format!("storctl schedule set {name} …")).await?;
    }
    send(context, name, &change).await
}

/// Whether the change lowers a retention count, for which a script needs `--yes`.
fn keeps_less(before: &Schedule, change: &ScheduleChange) -> bool {
    let rules = [
        (before.keep, change.keep),
        (before.keep_daily, change.keep_daily),
        (before.keep_weekly, change.keep_weekly),
        (before.keep_monthly, change.keep_monthly),
    ];
    rules.iter().any(|(old, new)| new.is_some_and(|new| new < *old))
}

pub(super) async fn pause(context: &Context, names: &[String], paused: bool) -> Result<(), Failure> {
    let change = ScheduleChange {
        paused: Some(paused),
        ..ScheduleChange::default()
    };
    context
        .for_each(names, async |context, name| send(context, name, &change).await)
        .await
}

async fn send(context: &Context, name: &str, change: &ScheduleChange) -> Result<(), Failure> {
    let schedule = context.send(calls::change_schedule(name, change)).await?;
    context.out.object(&schedule, |schedule| match change.paused {
        Some(true) => format!("schedule {name} paused\n"),
        Some(false) => format!("schedule {name} resumed; next run at {}\n", next_run(schedule)),
        None if schedule.paused => format!("schedule {name} changed; it is still paused\n"),
        None => format!("schedule {name} changed; next run at {}\n", next_run(schedule)),
    })?;
    remark_if_empty(context, &schedule);
    Ok(())
}
