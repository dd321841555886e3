//! Handlers for annotations.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;
use stor_api::name;
use stor_api::objects::{Annotation, Page};
use stor_api::problem::Problem;
use stor_catalogue::annotation::{self, AnnotationKind, AnnotationWrite, DeleteAnnotation};
use stor_catalogue::api_token::Role;
use stor_catalogue::{Action, Outcome};
use stor_cluster::cluster::Context;
use utoipa::ToSchema;

use crate::auth::authorize::{Authorized, Requirement};
use crate::extract::{Body, IfMatch, ListParams, MutationOptions, NoParams, Params, PathParams};
use crate::handlers::cluster::annotation_value;
use crate::problem::Failure;
use crate::response::{HandlerResult, change, no_content, object};

/// The path of an annotation.
#[derive(Debug, Deserialize, utoipa::IntoParams)]
#[into_params(parameter_in = Path)]
pub(in crate::handlers) struct Key {
    /// `volume`, `snapshot`, `class`, `node`, `pool` or `cluster`.
    #[param(value_type = String)]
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

/// An [`Annotation`] whose value stays text, because a tree of it takes many times the memory.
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

/// List the annotations of one kind, sorted by name. A page ends early at about 4 MiB.
#[utoipa::path(get, path = "/api/v1/annotations/{kind}", operation_id = "annotations_list", tag = "annotations",
    params(("kind" = String, Path, description = "`volume`, `snapshot`, `class`, `node`, `pool` or `cluster`."),
        ListParams),
    responses((status = 200, body = Page<Annotation>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    PathParams(kind): PathParams<AnnotationKind>,
    Params(list): Params<ListParams>,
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

/// Get an annotation.
#[utoipa::path(get, path = "/api/v1/annotations/{kind}/{name}", operation_id = "annotations_get",
    tag = "annotations", params(Key),
    responses((status = 200, body = Annotation), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn get(
    Extension(ctx): Extension<Context>,
    PathParams(key): PathParams<Key>,
    _: Params<NoParams>,
) -> HandlerResult {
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

/// Write an annotation, if it still has the given revision. The object need not exist.
///
/// Tenants can write only `volume` and `snapshot` annotations. The kinds `node`, `pool` and `cluster` require
/// the role admin.
#[utoipa::path(post, path = "/api/v1/annotations/{kind}/{name}", operation_id = "annotations_set",
    tag = "annotations", params(Key, MutationOptions), request_body = AnnotationSpec,
    responses((status = 201, body = Annotation),
        (status = 200, body = Annotation, description = "The annotation existed"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn set(
    Extension(ctx): Extension<Context>,
    Extension(caller): Extension<Authorized>,
    PathParams(key): PathParams<Key>,
    Params(options): Params<MutationOptions>,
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
    let respond = |outcome| match outcome {
        Outcome::Created => show(&ctx, &key, StatusCode::CREATED),
        _ => show(&ctx, &key, StatusCode::OK),
    };
    let response = change(&ctx, options, action, step, respond).await;
    response.map_err(Failure::without_precondition)
}

/// Delete an annotation. Each kind requires the same role as for writing.
#[utoipa::path(delete, path = "/api/v1/annotations/{kind}/{name}", operation_id = "annotations_delete",
    tag = "annotations", params(Key, MutationOptions),
    responses((status = 204), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
    Extension(ctx): Extension<Context>,
    Extension(caller): Extension<Authorized>,
    PathParams(key): PathParams<Key>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
) -> HandlerResult {
    key.check_writer(caller)?;
    key.check_name()?;
    let Key { kind, name } = key;
    let step = format!("delete {}", kind.object(&name));
    let action = Action::DeleteAnnotation(DeleteAnnotation { kind, name, expect });
    change(&ctx, options, action, step, |_| async { Ok(no_content()) }).await
}
