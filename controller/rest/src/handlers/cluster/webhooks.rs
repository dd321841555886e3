//! Handlers for webhooks.

use axum::response::IntoResponse;
use axum::{Extension, Json};
use serde_json::json;
use stor_api::objects::{Page, Webhook, WebhookDelivery, WebhookSpec};
use stor_api::problem::Problem;
use stor_catalogue::outcome::Kind;
use stor_catalogue::{Action, cluster, webhook};
use stor_cluster::cluster::Context;
use stor_cluster::operations::webhook::{deliver, message, validate};

use crate::extract::{Body, IfMatch, ListParams, MutationOptions, Params, PathParams};
use crate::problem::Failure;
use crate::response::{HandlerResult, change, created, no_content, object, paginate, plan};

fn to_api(ctx: &Context, row: webhook::Webhook) -> Webhook {
    let mut item = Webhook::new(
        row.spec.name,
        row.spec.origin,
        row.spec.min_severity,
        row.revision,
    );
    item.format = row.spec.format;
    item.last_delivery = ctx.cluster().webhook_deliveries().get(&item.name).cloned();
    item
}

async fn require(ctx: &Context, name: &str) -> Result<webhook::Webhook, Failure> {
    let all = webhook::webhooks(ctx.read_view().await?.rows()).await?;
    let found = all.into_iter().find(|row| row.spec.name == name);
    found.ok_or_else(|| Failure::not_found(Kind::Webhook, name))
}

/// List webhooks, sorted by name.
#[utoipa::path(get, path = "/api/v1/webhooks", operation_id = "webhooks_list", tag = "cluster", params(ListParams),
    responses((status = 200, body = Page<Webhook>), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn list(
    Extension(ctx): Extension<Context>,
    Params(list): Params<ListParams>,
) -> HandlerResult {
    let rows = webhook::webhooks(ctx.read_view().await?.rows()).await?;
    let items = rows.into_iter().map(|row| to_api(&ctx, row)).collect();
    Ok(paginate(items, &list, |item: &Webhook| item.name.clone()))
}

/// Create a webhook. Its first message reports the checks that are already failing.
#[utoipa::path(post, path = "/api/v1/webhooks", operation_id = "webhooks_create", tag = "cluster",
    params(MutationOptions), request_body = WebhookSpec,
    responses((status = 201, body = Webhook), (status = 200, body = Webhook, description = "The webhook already exists"),
        (status = "default", body = Problem)))]
pub(in crate::handlers) async fn create(
    Extension(ctx): Extension<Context>,
    Params(options): Params<MutationOptions>,
    Body(spec): Body<WebhookSpec>,
) -> HandlerResult {
    let spec = validate(spec).map_err(Failure::invalid)?;
    let name = spec.name.clone();
    let step = format!("create webhook {name} for {}", spec.origin);
    change(
        &ctx,
        options,
        Action::CreateWebhook(spec),
        step,
        async |outcome| {
            let row = require(&ctx, &name).await?;
            Ok(object(created(&outcome), row.revision, &to_api(&ctx, row)))
        },
    )
    .await
}

/// Send a test message once. The response tells whether it was delivered.
#[utoipa::path(post, path = "/api/v1/webhooks/{webhook}/test", operation_id = "webhooks_test", tag = "cluster",
    params(("webhook" = String, Path), MutationOptions),
    responses((status = 200, body = WebhookDelivery), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn send_test(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
) -> HandlerResult {
    let row = require(&ctx, &name).await?;
    let step = format!("send a test message to webhook {name}");
    if options.dry_run {
        return Ok(plan(vec![step]));
    }
    let id = cluster::cluster_id(ctx.read_view().await?.rows())
        .await?
        .unwrap_or_default()
        .to_string();
    ctx.audit(&step).await?;
    let text = format!("Stor cluster {id}: test of webhook {name}");
    let message = message(row.spec.format, "test", &[text], &json!({ "cluster_id": id }));
    let delivery = deliver(ctx.cluster(), &row.spec, &message).await;
    if !delivery.delivered {
        ctx.audit_failure(&step, &delivery.result).await;
    }
    Ok(Json(delivery).into_response())
}

/// Delete a webhook.
#[utoipa::path(delete, path = "/api/v1/webhooks/{webhook}", operation_id = "webhooks_delete", tag = "cluster",
    params(("webhook" = String, Path), MutationOptions),
    responses((status = 204), (status = "default", body = Problem)))]
pub(in crate::handlers) async fn delete(
    Extension(ctx): Extension<Context>,
    PathParams(name): PathParams<String>,
    Params(options): Params<MutationOptions>,
    IfMatch(expect): IfMatch,
) -> HandlerResult {
    let action = Action::DeleteWebhook {
        name: name.clone(),
        expect,
    };
    change(
        &ctx,
        options,
        action,
        format!("delete webhook {name}"),
        |_| async {
            ctx.cluster().webhook_deliveries().remove(&name);
            Ok(no_content())
        },
    )
    .await
}
