//! Handlers for the cluster CA and its rotation.

use axum::Json;
use axum::http::HeaderMap;
use axum::response::IntoResponse;
use stor_api::objects::{Authority, AuthorityBehind, TokenRenewed};
use stor_catalogue::Action;
use stor_catalogue::api_token::RenewApiToken;
use stor_catalogue::ca::trusted_cas;
use stor_cluster::cluster::ClusterError;
use stor_cluster::security::ca_rotation::{self, BeginError, CaSyncError};
use stor_decisions::status::ca_rotation::Progress;

use crate::auth::authenticate;
use crate::extract::{Mutation, Plain};
use crate::problem::Failure;
use crate::response::{HandlerResult, change, no_content, plan};

fn to_api(progress: Progress) -> Authority {
    let pending = progress.pending.into_iter().map(|pending| AuthorityBehind {
        object: pending.object,
        reason: pending.reason,
    });
    Authority {
        fingerprint: progress.issuing,
        former: progress.previous,
        behind: pending.collect(),
        tokens: progress.tokens,
        tenants: progress.tenants,
    }
}

impl From<BeginError> for Failure {
    fn from(error: BeginError) -> Self {
        let title = error.to_string();
        match error {
            BeginError::Cluster(cause) | BeginError::Store(CaSyncError::Cluster(cause)) => cause.into(),
            BeginError::Refused(rejection) => rejection.into(),
            BeginError::Unreachable { name, .. } => {
                Self::conflict("controller-offline", title).remedy(format!(
                    "bring the controller back online; if it is permanently lost: storctl controller remove \
                 {name}"
                ))
            }
            BeginError::Superseded => Self::conflict("state", title)
                .remedy("check the progress of the other rotation: storctl controller rotate-authority"),
            BeginError::Authority(_) | BeginError::Store(CaSyncError::Identity(_)) => {
                tracing::error!(error = title, "cannot create a new CA");
                Self::internal()
            }
        }
    }
}

pub(super) async fn get(Plain(ctx): Plain) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let progress = ca_rotation::progress(ctx.cluster(), &mut view).await?;
    Ok(Json(to_api(progress)).into_response())
}

pub(super) async fn succeed(Mutation(ctx, options): Mutation) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let progress = ca_rotation::progress(ctx.cluster(), &mut view).await?;
    drop(view);
    if progress.previous.is_some() {
        // A rotation is already in progress, so this is a repeated request.
        return Ok(if options.dry_run {
            plan(Vec::new())
        } else {
            no_content()
        });
    }
    if !options.dry_run {
        ca_rotation::begin(&ctx).await?;
        return Ok(no_content());
    }
    let steps = [
        "create a new CA and distribute its key to every controller",
        "issue a certificate from the new CA to every controller and node; connections stay open",
        "keep trusting the current CA until `--finish`",
    ];
    let steps = steps.map(str::to_owned).to_vec();
    Ok(plan(steps))
}

/// Describes everything that stops working when the previous CA is no longer trusted.
fn dependents(progress: &Progress) -> Vec<String> {
    let pending = progress.pending.iter().map(|pending| {
        let name = pending.object.replace('/', " ");
        format!("{name} {}: it would have to join again", pending.reason)
    });
    let tokens = progress.tokens.iter().map(|name| {
        format!(
            "token {name} is pinned to the previous CA: run `storctl token renew` where it is used, or \
             create a new token"
        )
    });
    let tenants = progress.tenants.iter().map(|name| {
        format!("nodes of tenant {name} could no longer join: run `storctl tenant join-token {name}`")
    });
    pending.chain(tokens).chain(tenants).collect()
}

pub(super) async fn drop_former(Mutation(ctx, options): Mutation) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let progress = ca_rotation::progress(ctx.cluster(), &mut view).await?;
    let known = trusted_cas(view.rows()).await.map_err(ClusterError::from)?;
    drop(view);
    let affected = dependents(&progress);
    if progress.previous.is_some() && !affected.is_empty() && !options.force && !options.dry_run {
        return Err(Failure::conflict("in-use", "the previous CA is still needed")
            .because(format!("{}.", affected.join("; ")))
            .remedy("resolve these first, or use --force to finish anyway"));
    }
    if options.dry_run && progress.previous.is_some() {
        let mut steps = vec!["stop trusting the previous CA; its certificates become invalid".to_owned()];
        steps.extend(affected.into_iter().map(|one| format!("proceed although {one}")));
        return Ok(plan(steps));
    }
    let step = "stop trusting the previous CA".to_owned();
    let current_ca = known.into_iter().next().map(|one| one.certificate);
    let action = Action::DropPreviousCa {
        current: current_ca.unwrap_or_default(),
    };
    change(&ctx, options, action, step).await?;
    Ok(no_content())
}

pub(super) async fn renew_token(Mutation(ctx, options): Mutation, headers: HeaderMap) -> HandlerResult {
    let Some(id) = authenticate::token_of(&headers) else {
        return Err(Failure::invalid(
            "cannot renew the token: the request was not authenticated with an API token",
        ));
    };
    let mut view = ctx.read_view().await?;
    let fingerprint = ca_rotation::issuing_ca(ctx.cluster(), &mut view)
        .await?
        .to_string();
    drop(view);
    let action = Action::RenewApiToken(RenewApiToken {
        id,
        ca_fingerprint: fingerprint.clone(),
    });
    let step = "record that the token is pinned to the current CA".to_owned();
    change(&ctx, options, action, step).await?;
    Ok(Json(TokenRenewed { fingerprint }).into_response())
}
