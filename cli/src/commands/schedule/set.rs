//! `storctl schedule set`, `pause` and `resume`.

use clap::{ArgGroup, Args};
use serde_json::Value;
use stor_api::calls;
use stor_api::objects::{Schedule, ScheduleChange};

use super::{RETENTION, next_run, remark_if_empty};
use crate::commands::completion;
use crate::commands::settings::ChangedSettings;
use crate::context::Context;
use crate::error::Failure;
use crate::parse;

/// Arguments of `storctl schedule set`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("target").args(["volume", "class", "selector"]), mut_arg("selector", |arg| arg.short('l')))]
pub(crate) struct SetArgs {
    /// Schedule name
    #[arg(add = completion::schedules(), value_parser = parse::existing)]
    name: String,
    #[command(flatten)]
    settings: ChangedSettings<Schedule>,
}

pub(super) async fn set(context: &Context, SetArgs { name, settings }: SetArgs) -> Result<(), Failure> {
    let before = ChangedSettings::<Schedule>::current(context, &name).await?;
    let is_lowered = |rule| {
        settings
            .get(rule)
            .and_then(Value::as_u64)
            .is_some_and(|new| new < before.number(rule))
    };
    // For that, a script needs `--yes`.
    if context.asks() && RETENTION.into_iter().any(is_lowered) {
        for call in settings.calls::<Schedule>(&name, Some(&before)) {
            let request = context.prepare(call).await?;
            request.confirm(&format!("storctl schedule set {name} …")).await?;
        }
    }
    show(
        context,
        &settings.send(context, &name, Some(&before)).await?,
        None,
    )
}

pub(super) async fn pause(context: &Context, names: &[String], paused: bool) -> Result<(), Failure> {
    let change = ScheduleChange {
        paused: Some(paused),
        ..ScheduleChange::default()
    };
    let send = async |context: &Context, name: &String| {
        let schedule = context.send(calls::change_schedule(name, &change)).await?;
        show(context, &schedule, Some(paused))
    };
    context.for_each(names, send).await
}

/// Prints a changed schedule. `paused` is what the command has requested.
fn show(context: &Context, schedule: &Schedule, paused: Option<bool>) -> Result<(), Failure> {
    let name = &schedule.name;
    context.out.object(schedule, |schedule| match paused {
        Some(true) => format!("schedule {name} paused\n"),
        Some(false) => format!("schedule {name} resumed; next run at {}\n", next_run(schedule)),
        None if schedule.paused => format!("schedule {name} changed; it is still paused\n"),
        None => format!("schedule {name} changed; next run at {}\n", next_run(schedule)),
    })?;
    remark_if_empty(context, schedule);
    Ok(())
}
