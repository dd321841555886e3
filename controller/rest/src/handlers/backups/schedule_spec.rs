//! Validation of schedules. A change is merged into the stored settings, and then checked like a new schedule.

use jiff::Timestamp;
use stor_api::name;
use stor_api::objects::{ScheduleChange, ScheduleSpec};
use stor_catalogue::schedule::{Retention, StoredScheduleSpec, Target};
use stor_decisions::schedule::runs_in_a_month;
use stor_decisions::schedule::{Cron, MAX_NAME, time_zone};

use crate::problem::Failure;

/// Maximum sum of the retention rules. It leaves room below the limit of 1,024 snapshots for each volume.
const MAX_KEPT: u32 = 1000;

/// Returns the settings to store, and the time of the next run.
/// A repeated request still matches the `existing` schedule, whatever default that got.
pub(in crate::handlers) fn of_request(
    request: &ScheduleSpec,
    existing: Option<&StoredScheduleSpec>,
) -> Result<(StoredScheduleSpec, Timestamp), Failure> {
    check_name(&request.name)?;
    let (mut spec, next_run) = checked(StoredScheduleSpec {
        cron: request.cron.clone(),
        time_zone: request.time_zone.clone(),
        target: target(request)?,
        retention: Retention {
            last: request.keep,
            daily: request.keep_daily,
            weekly: request.keep_weekly,
            monthly: request.keep_monthly,
        },
        remote: request.remote.clone(),
        freeze: request.freeze,
        group: request.group,
        verify_every: request.verify_every.unwrap_or(0),
        full_every: request.full_every,
        paused: request.paused,
    })?;
    if request.verify_every.is_none() && spec.remote.is_some() && spec.target != Target::Catalogue {
        spec.verify_every = existing.map_or_else(|| runs_in_a_month(&spec, next_run), |old| old.verify_every);
    }
    Ok((spec, next_run))
}

/// Like [`of_request`], for a change of the settings `old`.
pub(in crate::handlers) fn of_change(
    old: StoredScheduleSpec,
    change: ScheduleChange,
) -> Result<(StoredScheduleSpec, Timestamp), Failure> {
    let mut volumes = ScheduleSpec {
        volume: change.volume,
        class: change.class,
        selector: change.selector,
        ..ScheduleSpec::default()
    };
    let keeps_target = volumes == ScheduleSpec::default();
    volumes.catalogue = old.target == Target::Catalogue;
    checked(StoredScheduleSpec {
        cron: change.cron.unwrap_or(old.cron),
        time_zone: change.time_zone.or(old.time_zone),
        target: if keeps_target {
            old.target
        } else {
            target(&volumes)?
        },
        retention: Retention {
            last: change.keep.unwrap_or(old.retention.last),
            daily: change.keep_daily.unwrap_or(old.retention.daily),
            weekly: change.keep_weekly.unwrap_or(old.retention.weekly),
            monthly: change.keep_monthly.unwrap_or(old.retention.monthly),
        },
        remote: old.remote,
        freeze: change.freeze.unwrap_or(old.freeze),
        group: change.group.unwrap_or(old.group),
        verify_every: change.verify_every.unwrap_or(old.verify_every),
        full_every: change.full_every.unwrap_or(old.full_every),
        paused: change.paused.unwrap_or(old.paused),
    })
}

fn checked(mut spec: StoredScheduleSpec) -> Result<(StoredScheduleSpec, Timestamp), Failure> {
    spec.cron = spec.cron.split_whitespace().collect::<Vec<_>>().join(" ");
    spec.time_zone = time_zone(spec.time_zone.as_deref().unwrap_or_default())
        .map_err(|error| Failure::invalid(error.to_string()).remedy("give a name such as Europe/Vienna"))?;
    let next_run = next_run(&spec)?;
    check_retention(spec.retention)?;
    let is_periodic = spec.verify_every > 0 || spec.full_every > 0;
    let (title, remedy) = match spec.target {
        Target::Catalogue if spec.freeze => (
            "a schedule for the catalogue has no file system to freeze",
            "omit --freeze",
        ),
        Target::Catalogue if spec.group || is_periodic => (
            "a schedule for the catalogue takes no options for volumes",
            "omit --group, --verify-every and --full-every",
        ),
        _ if is_periodic && spec.remote.is_none() => (
            "a schedule without a remote has no backups to verify or to make in full",
            "omit --verify-every and --full-every, or create a schedule with --remote",
        ),
        _ => return Ok((spec, next_run)),
    };
    Err(Failure::invalid(title).remedy(remedy))
}

fn check_name(text: &str) -> Result<(), Failure> {
    if text.len() <= MAX_NAME && name::check(name::Kind::Snapshot, text).is_ok() {
        return Ok(());
    }
    let shown: String = text.chars().take(name::MAX_NAME).collect();
    Err(Failure::invalid(format!("invalid schedule name {shown:?}")).remedy(format!(
        "use 1 to {MAX_NAME} lower-case letters, digits, hyphens and dots, begin and end each dot-separated part \
         with a letter or digit, and avoid the reserved names {}",
        name::RESERVED.join(", ")
    )))
}

fn next_run(spec: &StoredScheduleSpec) -> Result<Timestamp, Failure> {
    let cron = &spec.cron;
    let remedy = "give the minute, hour, day of the month, month and weekday, such as '0 2 * * *' for 02:00 \
                  every day";
    let parsed = Cron::of(spec).map_err(|error| Failure::invalid(error.to_string()).remedy(remedy))?;
    let never = || Failure::invalid(format!("the cron expression {cron:?} matches no date")).remedy(remedy);
    parsed.next_after(Timestamp::now()).ok_or_else(never)
}

fn target(request: &ScheduleSpec) -> Result<Target, Failure> {
    match (&request.volume, &request.class, request.selector.is_empty()) {
        (None, None, true) if request.catalogue && request.remote.is_some() => Ok(Target::Catalogue),
        _ if request.catalogue => Err(Failure::invalid(
            "a schedule for the catalogue needs a remote, and takes no volume, class or selector",
        )),
        (Some(volume), None, true) => {
            name::check(name::Kind::Volume, volume).map_err(Failure::invalid)?;
            Ok(Target::Volume(volume.clone()))
        }
        (None, Some(class), true) => {
            name::check(name::Kind::Class, class).map_err(Failure::invalid)?;
            Ok(Target::Class(class.clone()))
        }
        (None, None, false) => {
            let selector = stor_input::property::normalize(&request.selector).map_err(Failure::invalid)?;
            name::check_properties(&selector).map_err(Failure::invalid)?;
            // No volume has an empty value, and `KEY==VALUE` would look for the value `=VALUE`.
            if let Some((key, _)) = selector
                .iter()
                .find(|(_, value)| value.is_empty() || value.starts_with('='))
            {
                let title = format!("the selector has no valid value for the property {key:?}");
                return Err(Failure::invalid(title).remedy("write each term as KEY=VALUE"));
            }
            Ok(Target::Selector(selector))
        }
        _ => Err(Failure::invalid(
            "a schedule needs exactly one of a volume, a class and a selector",
        )),
    }
}

fn check_retention(rules: Retention) -> Result<(), Failure> {
    let counts = [rules.last, rules.daily, rules.weekly, rules.monthly];
    let total: u32 = counts.into_iter().map(u32::from).sum();
    if !(1..=MAX_KEPT).contains(&total) {
        let title = format!("the retention rules keep {total} snapshots, but must keep 1 to {MAX_KEPT}");
        return Err(
            Failure::invalid(title).remedy("set --keep, --keep-daily, --keep-weekly or --keep-monthly")
        );
    }
    Ok(())
}
