//! Handlers for block targets.

use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use stor_api::objects::{Target, TargetChange, TargetMove, TargetSecrets, TargetSpec};
use stor_catalogue::Action;
use stor_catalogue::command::Note;
use stor_catalogue::target::DeleteTarget;
use stor_cluster::cluster::Context;
use stor_cluster::operations::target;

use crate::extract::{Body, Change, List, Mutation, Named};
use crate::response::{HandlerResult, change, created, object, paginate};

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut items = target::summaries_of(&mut ctx.read_view().await?, list.node.as_deref()).await?;
    items.retain(|item| list.volume.as_ref().is_none_or(|name| *name == item.volume));
    Ok(paginate(items, &list, |item: &Target| item.name.clone()))
}

pub(super) async fn get(Named(ctx, name): Named) -> HandlerResult {
    show(&ctx, &name, StatusCode::OK).await
}

async fn show(ctx: &Context, name: &str, code: StatusCode) -> HandlerResult {
    let target = target::summary(&mut ctx.read_view().await?, name).await?;
    Ok(object(code, target.revision, &target))
}

pub(super) async fn secrets(Named(ctx, name): Named) -> HandlerResult {
    let row = target::require(&mut ctx.read_view().await?, &name).await?;
    let (name, outcome) = (format!("read the secrets of target {name}"), None);
    ctx.propose(Action::Note(Note { name, outcome })).await??;
    let initiators = row.spec.initiators.into_iter();
    let body = TargetSecrets {
        secrets: initiators
            .filter_map(|(name, secret)| Some((name, secret?)))
            .collect(),
    };
    Ok((
        [(header::CACHE_CONTROL, "no-store")],
        object(StatusCode::OK, row.revision, &body),
    )
        .into_response())
}

pub(super) async fn create(
    Mutation(ctx, options): Mutation,
    Body(request): Body<TargetSpec>,
) -> HandlerResult {
    let action = target::draft_create(&ctx, &request).await?;
    let TargetSpec {
        name,
        volume,
        address,
        ..
    } = &request;
    let step = format!("export volume {volume} as target {name} at {}", address.trim());
    let outcome = change(&ctx, options, action, step).await?;
    show(&ctx, name, created(&outcome)).await
}

pub(super) async fn set(
    Change(ctx, name, options, expect): Change,
    Body(request): Body<TargetChange>,
) -> HandlerResult {
    let action = target::draft_change(&ctx, &name, &request, expect).await?;
    let lists = [
        ("admit", &request.allow),
        ("refuse", &request.disallow),
        ("renew the secret of", &request.rotate),
    ];
    let initiators = lists
        .iter()
        .flat_map(|(verb, all)| all.iter().map(move |one| format!("{verb} initiator {one}")));
    let nodes = request.nodes.as_ref().map(|nodes| match &nodes[..] {
        [] => "use any storage node as the gateway".to_owned(),
        nodes => format!("use only {} as the gateway", nodes.join(", ")),
    });
    let step = format!(
        "change target {name}: {}",
        Vec::from_iter(initiators.chain(nodes)).join("; ")
    );
    change(&ctx, options, action, step).await?;
    show(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn move_to(
    Change(ctx, name, options, _): Change,
    Body(request): Body<TargetMove>,
) -> HandlerResult {
    let action = target::draft_move(&ctx, &name, &request.node).await?;
    let step = format!("move target {name} to node {}", request.node);
    change(&ctx, options, action, step).await?;
    show(&ctx, &name, StatusCode::ACCEPTED).await
}

pub(super) async fn delete(Change(ctx, name, options, expect): Change) -> HandlerResult {
    target::require(&mut ctx.read_view().await?, &name).await?;
    let step = format!("disconnect the initiators of target {name}, delete it and keep its volume");
    let action = Action::DeleteTarget(DeleteTarget {
        name,
        expect,
        force: options.force,
    });
    change(&ctx, options, action, step).await?;
    Ok(StatusCode::ACCEPTED.into_response())
}
