//! Handlers for volume classes.

use axum::http::StatusCode;
use stor_api::name;
use stor_api::objects::{Checksums, Class, ClassChange, ClassSpec, Limits, Locality};
use stor_catalogue::ceiling::SetCeiling;
use stor_catalogue::class::{self, ChangeClass, DeleteClass, StoredClassSpec};
use stor_catalogue::outcome::{Kind, Object};
use stor_catalogue::{Action, Rejected};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::volumes::transport::check_transport;
use stor_cluster::operations::volumes::volume_create::{check_replicas, default_replicas};
use stor_cluster::operations::volumes::volume_format::check_sector_size;
use stor_cluster::operations::{Draft, OperationError, run, volumes::class_timeouts};
use stor_decisions::status;
use stor_input::duration::MAX_KEEP_DELETED;

use crate::extract::{Body, Change, List, Mutation, Named};
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, change, change_settings, created, no_content, object, page};

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let mut rows = class::classes_page(view.rows(), &list.after, list.limit() + 1).await?;
    if let Some(tenant) = ctx.tenant() {
        class::count_for(view.rows(), tenant, &mut rows).await?;
    }
    Ok(page(
        rows.iter().map(status::class).collect(),
        &list,
        |class: &Class| class.spec.name.clone(),
    ))
}

pub(super) async fn get(Named(ctx, name): Named) -> HandlerResult {
    show_class(&ctx, &name, StatusCode::OK).await
}

async fn show_class(ctx: &Context, name: &str, status: StatusCode) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let mut row = class::class(view.rows(), name)
        .await?
        .ok_or_else(|| Failure::not_found(Kind::Class, name))?;
    if let Some(tenant) = ctx.tenant() {
        class::count_for(view.rows(), tenant, std::slice::from_mut(&mut row)).await?;
    }
    Ok(object(status, row.revision, &status::class(&row)))
}

pub(super) async fn create(
    Mutation(ctx, options): Mutation,
    Body(mut spec): Body<ClassSpec>,
) -> HandlerResult {
    let name = spec.name.clone();
    let mut view = ctx.read_view().await?;
    // A repeated request still matches its class after the cluster has grown.
    if let (0, Some(existing)) = (spec.replicas, class::class(view.rows(), &name).await?) {
        spec.replicas = existing.spec.replicas.clamp(2, 3);
    }
    let spec = validate(&mut view, spec).await?;
    drop(view);
    let action = Action::CreateClass(spec);
    let outcome = change(&ctx, options, action, format!("create class {name}")).await?;
    show_class(&ctx, &name, created(&outcome)).await
}

async fn validate(view: &mut ReadView, spec: ClassSpec) -> Result<StoredClassSpec, OperationError> {
    name::check(name::Kind::Class, &spec.name).map_err(OperationError::invalid)?;
    if let Some(pool) = &spec.pool {
        name::check(name::Kind::Pool, pool).map_err(OperationError::invalid)?;
    }
    name::check_tags(&spec.tags).map_err(OperationError::invalid)?;
    for key in [&spec.spread, &spec.together].into_iter().flatten() {
        name::check_property_key(key).map_err(OperationError::invalid)?;
    }
    if let Some(transport) = &spec.transport {
        check_transport(transport)?;
    }
    if spec.keep_deleted_seconds > Some(MAX_KEEP_DELETED) {
        return Err(OperationError::invalid(format!(
            "keep_deleted_seconds must be at most {MAX_KEEP_DELETED}"
        )));
    }
    let mut tags = spec.tags;
    tags.sort();
    let mut stored = StoredClassSpec {
        name: spec.name,
        replicas: spec.replicas,
        pool: spec.pool,
        tags,
        transport: spec.transport,
        anti_affinity: spec.spread,
        affinity: spec.together,
        scrub_days: spec.scrub_days,
        sector_size: check_sector_size(spec.sector_size)?,
        checksums: spec.checksums.map(Checksums::is_on),
        timeouts: class_timeouts::check(spec.silence_timeout_ms, spec.request_timeout_ms)?,
        locality: spec.locality == Some(Locality::BestEffort),
        keep_deleted: spec.keep_deleted_seconds,
    };
    stored.replicas = match stored.replicas {
        0 => default_replicas(view, &stored).await?,
        count => check_replicas(count)?,
    };
    Ok(stored)
}

pub(super) async fn set(
    Change(ctx, name, options, expect): Change,
    Body(update): Body<ClassChange>,
) -> HandlerResult {
    let (name, update) = (&name, &update);
    let running = run(&ctx, options, |attempt| {
        Box::pin(async move {
            let row = class::class(attempt.view().await?.rows(), name).await?;
            let row = row.ok_or_else(|| OperationError::NotFound(Object::new(Kind::Class, name)))?;
            let spec = validate(attempt.view().await?, update.apply_to(status::class(&row).spec)).await?;
            let changes = spec.changes_from(&row.spec);
            // The command replaces all settings, so it must not overwrite a concurrent change.
            let action = Action::ChangeClass(ChangeClass {
                spec,
                expect: expect.or(Some(row.revision)),
            });
            let steps = changes
                .iter()
                .map(|change| format!("change {change} in class {name}"));
            let draft = Draft::new(action, steps.collect());
            Ok(match expect {
                Some(_) => draft,
                None => draft.again_if(|rejected| matches!(rejected, Rejected::Revision { .. })),
            })
        })
    });
    applied(running.await?)?;
    show_class(&ctx, name, StatusCode::OK).await
}

pub(super) async fn set_ceiling(
    Change(ctx, name, options, expect): Change,
    Body(ceiling): Body<Limits>,
) -> HandlerResult {
    let action = Action::SetClassCeiling(SetCeiling {
        name: name.clone(),
        expect,
        ceiling: ceiling.into(),
    });
    let row = class::class(ctx.read_view().await?.rows(), &name).await?;
    let old = row.map_or_default(|row| row.ceiling.into());
    let object = format!("the I/O ceiling of class {name}");
    change_settings(&ctx, options, action, (&object, &old, &ceiling)).await?;
    show_class(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn delete(Change(ctx, name, options, expect): Change) -> HandlerResult {
    let step = format!("delete class {name}");
    change(
        &ctx,
        options,
        Action::DeleteClass(DeleteClass { name, expect }),
        step,
    )
    .await?;
    Ok(no_content())
}
