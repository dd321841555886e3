//! Handlers for snapshot schedules.

use axum::Extension;
use axum::http::StatusCode;
use jiff::Timestamp;
use stor_api::objects::{CATALOGUE_VOLUME, Schedule, ScheduleChange, ScheduleRun, ScheduleSpec};
use stor_catalogue::api_token::Role;
use stor_catalogue::outcome::Kind;
use stor_catalogue::schedule::{
    self, ChangeSchedule, CreateSchedule, DeleteSchedule, StartScheduleRun, Target,
};
use stor_catalogue::{Action, volume};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::backups::schedule::summary;
use stor_cluster::operations::{Draft, differences, submit};
use stor_decisions::schedule::requested_run;
use uuid::Uuid;

use crate::auth::authorize::{Authorized, Requirement};
use crate::extract::{Body, Change, List, Mutation, Named};
use crate::handlers::backups::schedule_spec;
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, change, created, no_content, object, page};

async fn to_api(view: &mut ReadView, row: &schedule::Schedule) -> Result<Schedule, Failure> {
    let mut item = summary(view.rows(), row).await?;
    item.volumes = volumes(view, &row.name, &row.spec.target).await?.len() as u64;
    item.snapshots = schedule::count_snapshots(view.rows(), row.id).await?;
    Ok(item)
}

async fn volumes(view: &mut ReadView, schedule: &str, target: &Target) -> Result<Vec<String>, Failure> {
    let mut names = schedule::target_volumes(view.rows(), (schedule, target), "", u64::MAX).await?;
    match target {
        Target::Catalogue => names.clear(),
        Target::Volume(name) if volume::volume_named(view.rows(), name).await?.is_none() => {
            names.retain(|one| one != name);
        }
        Target::Volume(_) | Target::Class(_) | Target::Selector(_) => {}
    }
    Ok(names)
}

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let mut items = Vec::new();
    for row in schedule::schedules(view.rows()).await? {
        if row.name > list.after && items.len() as u64 <= list.limit() {
            items.push(to_api(&mut view, &row).await?);
        }
    }
    Ok(page(items, &list, |item: &Schedule| item.name.clone()))
}

pub(super) async fn get(Named(ctx, name): Named) -> HandlerResult {
    show_schedule(&ctx, &name, StatusCode::OK).await
}

async fn show_schedule(ctx: &Context, name: &str, status: StatusCode) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = schedule::named(view.rows(), name).await?;
    let row = row.ok_or_else(|| Failure::not_found(Kind::Schedule, name))?;
    Ok(object(status, row.revision, &to_api(&mut view, &row).await?))
}

pub(super) async fn create(
    Mutation(ctx, options): Mutation,
    Extension(caller): Extension<Authorized>,
    Body(request): Body<ScheduleSpec>,
) -> HandlerResult {
    let name = &request.name;
    let existing = schedule::named(ctx.read_view().await?.rows(), name).await?;
    let (spec, first_run) = schedule_spec::of_request(&request, existing.as_ref().map(|one| &one.spec))?;
    if request.catalogue {
        Requirement::role(Role::Admin).check(caller)?;
    }
    let volumes = volumes(&mut ctx.read_view().await?, name, &spec.target)
        .await?
        .len();
    let step = format!("create schedule {name} (first run: {first_run}, matching volumes: {volumes})");
    let action = Action::CreateSchedule(CreateSchedule {
        id: Uuid::now_v7(),
        name: name.clone(),
        spec,
    });
    let outcome = change(&ctx, options, action, step).await?;
    show_schedule(&ctx, name, created(&outcome)).await
}

/// Loads a schedule that the caller may change. Those of the catalogue are for administrators.
async fn changeable(ctx: &Context, caller: Authorized, name: &str) -> Result<schedule::Schedule, Failure> {
    let row = schedule::named(ctx.read_view().await?.rows(), name).await?;
    let row = row.ok_or_else(|| Failure::not_found(Kind::Schedule, name))?;
    if row.spec.target == Target::Catalogue {
        Requirement::role(Role::Admin).check(caller)?;
    }
    Ok(row)
}

pub(super) async fn set(
    Extension(caller): Extension<Authorized>,
    Change(ctx, name, options, expect): Change,
    Body(request): Body<ScheduleChange>,
) -> HandlerResult {
    let row = changeable(&ctx, caller, &name).await?;
    let rules = [
        request.keep,
        request.keep_daily,
        request.keep_weekly,
        request.keep_monthly,
    ];
    let confirms = row.is_unconfirmed && rules.iter().any(Option::is_some);
    let (spec, next_run) = schedule_spec::of_change(row.spec.clone(), request)?;
    let volumes = volumes(&mut ctx.read_view().await?, &name, &spec.target)
        .await?
        .len();
    let next = if spec.paused {
        "paused".to_owned()
    } else {
        format!("next run: {next_run}")
    };
    let mut steps = differences(&format!("schedule {name}"), &row.spec, &spec);
    steps.push(format!(
        "change schedule {name} ({next}, matching volumes: {volumes})"
    ));
    let action = Action::ChangeSchedule(ChangeSchedule {
        name: name.clone(),
        spec,
        // The command carries all settings, and would otherwise undo a concurrent change.
        expect: expect.unwrap_or(row.revision),
    });
    let mut actions = vec![action];
    actions.extend(confirms.then(|| Action::ConfirmRetention { name: name.clone() }));
    applied(submit(&ctx, options, Draft::of_several(actions, steps)).await?)?;
    show_schedule(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn run(
    Change(ctx, name, options, _): Change,
    Extension(caller): Extension<Authorized>,
) -> HandlerResult {
    let row = changeable(&ctx, caller, &name).await?;
    let run = requested_run(&row, Timestamp::now());
    let mut started = ScheduleRun {
        run: Timestamp::from_second(run.planned)
            .map_err(|_| Failure::internal())?
            .to_string(),
        name: run.snapshot_name.clone(),
        volumes: match &row.spec.target {
            Target::Catalogue => vec![CATALOGUE_VOLUME.to_owned()],
            target => volumes(&mut ctx.read_view().await?, &name, target).await?,
        },
        ..ScheduleRun::default()
    };
    let mirrors = stor_catalogue::mirror::with_volumes(ctx.read_view().await?.rows()).await?;
    let has_match = !started.volumes.is_empty();
    started
        .volumes
        .retain(|name| !mirrors.iter().any(|(_, one)| one.standby && one.name == *name));
    if has_match && started.volumes.is_empty() {
        return Err(
            Failure::conflict("state", format!("schedule {name} matches only standbys"))
                .remedy("run it in the cluster that has their primaries"),
        );
    }
    let step = format!(
        "run schedule {name} now (matching volumes: {})",
        started.volumes.len()
    );
    (started.schedule, started.remote) = (name, row.spec.remote);
    let action = Action::RequestScheduleRun(StartScheduleRun {
        schedule: row.id,
        run,
    });
    change(&ctx, options, action, step).await?;
    Ok(object(StatusCode::ACCEPTED, row.revision, &started))
}

pub(super) async fn delete(
    Change(ctx, name, options, expect): Change,
    Extension(caller): Extension<Authorized>,
) -> HandlerResult {
    let existing = schedule::named(ctx.read_view().await?.rows(), &name).await?;
    if existing.is_some_and(|one| one.spec.target == Target::Catalogue) {
        Requirement::role(Role::Admin).check(caller)?;
    }
    let step = format!("delete schedule {name} and keep its snapshots");
    let action = Action::DeleteSchedule(DeleteSchedule { name, expect });
    change(&ctx, options, action, step).await?;
    Ok(no_content())
}
