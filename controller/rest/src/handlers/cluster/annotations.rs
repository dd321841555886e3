//! Handlers for annotations.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use stor_api::name;
use stor_api::objects::Page;
use stor_catalogue::annotation::{self, AnnotationKind, AnnotationWrite, DeleteAnnotation};
use stor_catalogue::api_token::Role;
use stor_catalogue::{Action, Outcome};
use stor_cluster::cluster::Context;
use utoipa::ToSchema;

use crate::auth::authorize::{Authorized, Requirement};
use crate::extract::{Body, Change, List, Named, PathParams};
use crate::handlers::cluster::annotation_value;
use crate::problem::Failure;
use crate::response::{HandlerResult, change, no_content, object};

/// The path of an annotation.
#[derive(Debug, Deserialize)]
pub(in crate::handlers) struct Key {
    /// `volume`, `snapshot`, `class`, `node`, `pool` or `cluster`.
    kind: AnnotationKind,
    /// The object's name: `VOLUME@NAME` for a snapshot, `POOL@NODE` for a pool, and any name for the cluster.
    name: String,
}

impl Key {
    fn check_name(&self) -> Result<(), Failure> {
        let pair = |form: &str, first, second| {
            let (left, right) = self.name.split_once('@').ok_or_else(|| {
                Failure::invalid(format!(
                    "the name of a {} annotation must be {form}",
                    self.kind.word()
                ))
            })?;
            let checked = name::check(first, left).and_then(|()| name::check(second, right));
            checked.map_err(Failure::invalid)
        };
        let kind = match self.kind {
            AnnotationKind::Snapshot => return pair("VOLUME@NAME", name::Kind::Volume, name::Kind::Snapshot),
            AnnotationKind::Pool => return pair("POOL@NODE", name::Kind::Pool, name::Kind::Node),
            AnnotationKind::Volume => name::Kind::Volume,
            AnnotationKind::Class => name::Kind::Class,
            AnnotationKind::Node => name::Kind::Node,
            // The name has the form of a class name, but the error must not mention a class.
            AnnotationKind::Cluster => {
                return name::check(name::Kind::Class, &self.name).map_err(|_| {
                    Failure::invalid(format!(
                        "invalid annotation name: expected {}, and none of {:?}",
                        name::NAME_FORM,
                        name::RESERVED
                    ))
                });
            }
        };
        name::check(kind, &self.name).map_err(Failure::invalid)
    }

    /// Checks the role that a write to this kind needs. The role table knows only the operation.
    fn check_writer(&self, caller: Authorized) -> Result<(), Failure> {
        let min_role = match self.kind {
            AnnotationKind::Volume | AnnotationKind::Snapshot => return Ok(()),
            AnnotationKind::Class => Role::Operator,
            AnnotationKind::Node | AnnotationKind::Pool | AnnotationKind::Cluster => Role::Admin,
        };
        Requirement::role(min_role).check(caller).map(drop)
    }
}

/// Request to write an annotation.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(in crate::handlers) struct AnnotationSpec {
    /// Any JSON object, of at most 256 KiB.
    #[schema(value_type = Object)]
    value: Box<RawValue>,
    /// Keep the annotation when its object is deleted.
    #[serde(default)]
    keep: bool,
    /// The revision that the client has read, or 0 if the annotation must not exist.
    #[serde(default)]
    revision: u64,
}

/// An [`stor_api::objects::Annotation`] whose value stays text, because a tree of it takes many times the memory.
#[derive(Serialize)]
struct RawAnnotation {
    kind: AnnotationKind,
    name: String,
    value: Box<RawValue>,
    keep: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    tenant: Option<String>,
    created: String,
    revision: u64,
}

fn to_api(kind: AnnotationKind, row: annotation::Annotation) -> Result<RawAnnotation, Failure> {
    Ok(RawAnnotation {
        kind,
        name: row.name,
        value: RawValue::from_string(row.value).map_err(|error| sqlx::Error::Decode(error.into()))?,
        keep: row.keep,
        tenant: row.tenant,
        created: row.created.to_string(),
        revision: row.revision,
    })
}

pub(super) async fn list(
    List(ctx, list): List,
    PathParams(kind): PathParams<AnnotationKind>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let (rows, has_more) =
        annotation::page(view.rows(), kind, ctx.tenant(), (&list.after, list.limit())).await?;
    drop(view);
    let next = rows.last().filter(|_| has_more).map(|row| row.name.clone());
    let items = rows.into_iter().map(|row| to_api(kind, row));
    let items = items.collect::<Result<Vec<_>, _>>()?;
    Ok(Json(Page { items, next }).into_response())
}

pub(super) async fn get(Named(ctx, key): Named<Key>) -> HandlerResult {
    show(&ctx, &key, StatusCode::OK).await
}

async fn show(ctx: &Context, key: &Key, status: StatusCode) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let Some(row) = annotation::annotation(view.rows(), key.kind, &key.name, ctx.tenant()).await? else {
        let missing = key.kind.object(&key.name);
        return Err(Failure::not_found(missing.kind, missing.name));
    };
    Ok(object(status, row.revision, &to_api(key.kind, row)?))
}

pub(super) async fn set(
    Change(ctx, key, options, _): Change<Key>,
    Extension(caller): Extension<Authorized>,
    Body(spec): Body<AnnotationSpec>,
) -> HandlerResult {
    key.check_writer(caller)?;
    key.check_name()?;
    let action = Action::SetAnnotation(AnnotationWrite {
        kind: key.kind,
        name: key.name.clone(),
        value: annotation_value::canonical(&spec.value)?,
        keep: spec.keep,
        expect: spec.revision,
    });
    let step = format!("write {}", key.kind.object(&key.name));
    let outcome = change(&ctx, options, action, step).await;
    let is_new = outcome.map_err(Failure::without_precondition)? == Outcome::Created;
    show(
        &ctx,
        &key,
        if is_new {
            StatusCode::CREATED
        } else {
            StatusCode::OK
        },
    )
    .await
}

pub(super) async fn delete(
    Change(ctx, key, options, expect): Change<Key>,
    Extension(caller): Extension<Authorized>,
) -> HandlerResult {
    key.check_writer(caller)?;
    key.check_name()?;
    let Key { kind, name } = key;
    let step = format!("delete {}", kind.object(&name));
    let action = Action::DeleteAnnotation(DeleteAnnotation { kind, name, expect });
    change(&ctx, options, action, step).await?;
    Ok(no_content())
}
