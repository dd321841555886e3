//! Handlers for snapshot schedules.

use axum::Extension;
use axum::http::StatusCode;
use jiff::Timestamp;
use stor_api::name;
use stor_api::objects::{Page, Schedule, ScheduleSpec};
use stor_api::problem::Problem;
use stor_catalogue::api_token::Role;
use stor_catalogue::command::{CreateSchedule, DeleteSchedule, Retention, StoredScheduleSpec, Target};
use stor_catalogue::outcome::Kind;
use stor_catalogue::{Action, load, schedule};
use stor_cluster::cluster::{Context, ReadView};
use stor_decisions::schedule::{Cron, MAX_NAME};
use stor_decisions::status;
use uuid::Uuid;

use crate::auth::authorize::{Authorized, Requirement};
use crate::extract::{Body, IfMatch, ListParams, MutationOptions, NoParams, Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, change, created, no_content, object, page};

/// Maximum number of failed volumes that a schedule lists.
const MAX_LISTED_FAILURES: u64 = 20;
/// Maximum sum of the retention rules. It leaves room below the limit of 1,024 snapshots for each volume.
const MAX_KEPT: u32 = 1000;

/// Builds the API object without its counts, which the health checks do not need.
async fn summary(view: &mut ReadView, row: &schedule::Schedule) -> Result<Schedule, Failure> {
    let failures = schedule::failures(view.rows(), row.id, MAX_LISTED_FAILURES).await?;
    Ok(status::schedule(row, &failures, Timestamp::now()))
}

/// Loads all schedules for the health checks.
pub(super) async fn summaries(view: &mut ReadView) -> Result<Vec<Schedule>, Failure> {
    let mut all = Vec::new();
    for row in schedule::schedules(view.rows()).await? {
        all.push(summary(view, &row).await?);
    }
    Ok(all)
}

async fn to_api(view: &mut ReadView, row: &schedule::Schedule) -> Result<Schedule, Failure> {
    let mut item = summary(view, row).await?;
    item.volumes = count_volumes(view, &row.name, &row.spec.target).await?;
    item.snapshots = schedule::count_snapshots(view.rows(), row.id).await?;
    Ok(item)
}

async fn count_volumes(view: &mut ReadView, schedule: &str, target: &Target) -> Result<u64, Failure> {
    let mut names = schedule::target_volumes(view.rows(), (schedule, target), "", u64::MAX).await?;
    match target {
        Target::Catalogue => names.clear(),
        Target::Volume(name) if load::volume_named(view.rows(), name).await?.is_none() => {
            names.retain(|one| one != name);
        }
        Target::Volume(_) | Target::Class(_) | Target::Selector(_) => {}
    }
    Ok(names.len() as u64)
}

/// List snapshot schedules, sorted by name.
#[utoipa::path(get, path = "/api/v1/schedules", operation_id = "schedules_list", tag = "schedules", params(ListParams),
    responses((status = 200, body = Page<Schedule>), (status = "default", body = Problem)))]
pub(super) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let mut items = Vec::new();
    for row in schedule::schedules(view.rows()).await? {
        if row.name > list.after && items.len() as u64 <= list.limit() {
            items.push(to_api(&mut view, &row).await?);
        }
    }
    Ok(page(items, &list, |item: &Schedule| item.name.clone()))
}

/// Get a snapshot schedule.
#[utoipa::path(get, path = "/api/v1/schedules/{schedule}", operation_id = "schedules_get", tag = "schedules", params(("schedule" = String, Path)),
    responses((status = 200, body = Schedule), (status = "default", body = Problem)))]
pub(super) async fn get(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    _: Params<NoParams>,
) -> HandlerResult {
    show_schedule(&ctx, &name, StatusCode::OK).await
}

async fn show_schedule(ctx: &Context, name: &str, status: StatusCode) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = schedule::named(view.rows(), name).await?;
    let row = row.ok_or_else(|| Failure::not_found(Kind::Schedule, name))?;
    Ok(object(status, row.revision, &to_api(&mut view, &row).await?))
}

/// Create a snapshot schedule.
///
/// Each run takes a snapshot named `NAME-YYYYMMDD-HHMM` of every volume that matches at that time. When a
/// snapshot is ready, the schedule deletes its older snapshots of that volume that no retention rule keeps.
/// With a remote, each snapshot is backed up, and the rules apply to the backups.
#[utoipa::path(post, path = "/api/v1/schedules", operation_id = "schedules_create", tag = "schedules", params(MutationOptions), request_body = ScheduleSpec,
    responses((status = 201, body = Schedule), (status = 200, body = Schedule, description = "The schedule already exists"),
        (status = "default", body = Problem)))]
pub(super) async fn create(
    Extension(ctx): Extension<Context>,
    Extension(caller): Extension<Authorized>,
    Params(options): Params<MutationOptions>,
    Body(request): Body<ScheduleSpec>,
) -> HandlerResult {
    let name = &request.name;
    check_name(name)?;
    let first_run = first_run(&request.cron)?;
    let spec = StoredScheduleSpec {
        cron: request.cron.split_whitespace().collect::<Vec<_>>().join(" "),
        target: target(&request)?,
        retention: retention(&request)?,
        remote: request.remote.clone(),
        freeze: request.freeze,
    };
    if request.catalogue {
        Requirement::role(Role::Admin).check(caller)?;
    }
    let volumes = count_volumes(&mut ctx.read_view().await?, name, &spec.target).await?;
    let step = format!("create schedule {name} (first run: {first_run}, matching volumes: {volumes})");
    let action = Action::CreateSchedule(CreateSchedule {
        id: Uuid::now_v7(),
        name: name.clone(),
        spec,
    });
    change(&ctx, options, action, step, |outcome| {
        show_schedule(&ctx, name, created(&outcome))
    })
    .await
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

fn first_run(cron: &str) -> Result<Timestamp, Failure> {
    let remedy = "give the minute, hour, day of the month, month and weekday in UTC, such as '0 2 * * *' for 02:00 \
                  every day";
    let parsed = Cron::parse(cron).map_err(|error| Failure::invalid(error.to_string()).remedy(remedy))?;
    let never = || Failure::invalid(format!("the cron expression {cron:?} matches no date")).remedy(remedy);
    parsed.next_after(Timestamp::now()).ok_or_else(never)
}

fn target(request: &ScheduleSpec) -> Result<Target, Failure> {
    match (&request.volume, &request.class, request.selector.is_empty()) {
        _ if request.catalogue && request.freeze => Err(Failure::invalid(
            "a schedule for the catalogue has no file system to freeze",
        )
        .remedy("omit --freeze")),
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

fn retention(request: &ScheduleSpec) -> Result<Retention, Failure> {
    let counts = [
        request.keep,
        request.keep_daily,
        request.keep_weekly,
        request.keep_monthly,
    ];
    let total: u32 = counts.into_iter().map(u32::from).sum();
    if !(1..=MAX_KEPT).contains(&total) {
        let title = format!("the retention rules keep {total} snapshots, but must keep 1 to {MAX_KEPT}");
        return Err(
            Failure::invalid(title).remedy("set --keep, --keep-daily, --keep-weekly or --keep-monthly")
        );
    }
    let [last, daily, weekly, monthly] = counts;
    Ok(Retention {
        last,
        daily,
        weekly,
        monthly,
    })
}

/// Delete a snapshot schedule. Its snapshots are kept, and no schedule prunes them afterwards.
#[utoipa::path(delete, path = "/api/v1/schedules/{schedule}", operation_id = "schedules_delete", tag = "schedules", params(("schedule" = String, Path), MutationOptions),
    responses((status = 204), (status = "default", body = Problem)))]
pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    Extension(caller): Extension<Authorized>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
) -> HandlerResult {
    let existing = schedule::named(ctx.read_view().await?.rows(), &name).await?;
    if existing.is_some_and(|one| one.spec.target == Target::Catalogue) {
        Requirement::role(Role::Admin).check(caller)?;
    }
    let step = format!("delete schedule {name} and keep its snapshots");
    let action = Action::DeleteSchedule(DeleteSchedule { name, expect });
    change(&ctx, options, action, step, |_| async { Ok(no_content()) }).await
}
