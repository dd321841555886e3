//! Handlers for webhooks.

use axum::Json;
use axum::response::IntoResponse;
use serde_json::json;
use stor_api::objects::{Webhook, WebhookSpec};
use stor_catalogue::cluster_name::Clusters;
use stor_catalogue::outcome::Kind;
use stor_catalogue::{Action, webhook};
use stor_cluster::cluster::Context;
use stor_cluster::operations::webhook::{deliver, message, validate};

use crate::extract::{Body, Change, List, Mutation};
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
    // A new leader knows only of the failures that are stored.
    item.last_delivery = ctx
        .cluster()
        .webhook_deliveries()
        .get(&item.name)
        .cloned()
        .or(row.outbox.failure);
    item
}

async fn require(ctx: &Context, name: &str) -> Result<webhook::Webhook, Failure> {
    let all = webhook::webhooks(ctx.read_view().await?.rows()).await?;
    let found = all.into_iter().find(|row| row.spec.name == name);
    found.ok_or_else(|| Failure::not_found(Kind::Webhook, name))
}

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let rows = webhook::webhooks(ctx.read_view().await?.rows()).await?;
    let items = rows.into_iter().map(|row| to_api(&ctx, row)).collect();
    Ok(paginate(items, &list, |item: &Webhook| item.name.clone()))
}

pub(super) async fn create(Mutation(ctx, options): Mutation, Body(spec): Body<WebhookSpec>) -> HandlerResult {
    let spec = validate(spec).map_err(Failure::invalid)?;
    let name = spec.name.clone();
    let step = format!("create webhook {name} for {}", spec.origin);
    let outcome = change(&ctx, options, Action::CreateWebhook(spec), step).await?;
    let row = require(&ctx, &name).await?;
    Ok(object(created(&outcome), row.revision, &to_api(&ctx, row)))
}

pub(super) async fn send_test(Change(ctx, name, options, _): Change) -> HandlerResult {
    let row = require(&ctx, &name).await?;
    let step = format!("send a test message to webhook {name}");
    if options.dry_run {
        return Ok(plan(vec![step]));
    }
    let clusters = Clusters::load(ctx.read_view().await?.rows()).await?;
    let id = clusters.own;
    ctx.audit(&step).await?;
    let text = format!("Stor cluster {}: test of webhook {name}", clusters.label(id));
    let message = message(row.spec.format, "test", &[text], &json!({ "cluster_id": id }));
    let delivery = deliver(ctx.cluster(), &row.spec, &message).await;
    if !delivery.delivered {
        ctx.audit_failure(&step, &delivery.result).await;
    }
    Ok(Json(delivery).into_response())
}

pub(super) async fn delete(Change(ctx, name, options, expect): Change) -> HandlerResult {
    let action = Action::DeleteWebhook {
        name: name.clone(),
        expect,
    };
    change(&ctx, options, action, format!("delete webhook {name}")).await?;
    ctx.cluster().webhook_deliveries().remove(&name);
    Ok(no_content())
}
