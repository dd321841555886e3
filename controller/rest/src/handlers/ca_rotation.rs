//! The authority that certificates are of, and how another one takes its place.

use axum::Extension;
use axum::Json;
use axum::http::HeaderMap;
use axum::response::IntoResponse;
use stor_api::objects::{Authority, AuthorityBehind, TokenRenewed};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::ca::authorities;
use stor_cluster::cluster::{Context, Trouble};
use stor_cluster::security::ca_rotation::{self, BeginError, FollowError, Progress};

use crate::auth::authenticate;
use crate::extract::{Manner, Nothing, Params};
use crate::problem::Failure;
use crate::response::{Answer, change, done, plan};

fn shown(progress: Progress) -> Authority {
    let behind = progress.behind.into_iter().map(|behind| AuthorityBehind {
        object: behind.object,
        reason: behind.why,
    });
    Authority {
        fingerprint: progress.issuing,
        former: progress.former,
        behind: behind.collect(),
        tokens: progress.tokens,
        tenants: progress.tenants,
    }
}

impl From<BeginError> for Failure {
    fn from(error: BeginError) -> Self {
        let title = error.to_string();
        match error {
            BeginError::Trouble(trouble) | BeginError::Keep(FollowError::Trouble(trouble)) => trouble.into(),
            BeginError::Refused(refused) => refused.into(),
            BeginError::Away { name, .. } => Self::conflict("controller-offline", title).remedy(format!(
                "bring it back; if it is gone for good: storctl controller remove {name}"
            )),
            BeginError::Overtaken => Self::conflict("state", title)
                .remedy("see how far that one is: storctl controller rotate-authority"),
            BeginError::Authority(_) | BeginError::Keep(FollowError::Identity(_)) => {
                tracing::error!(error = title, "another authority can't be made");
                Self::internal()
            }
        }
    }
}

/// The authority that certificates are of; while it takes the place of another one, who does not have a new one yet.
#[utoipa::path(get, path = "/api/v1/authority", operation_id = "authority_get", tag = "cluster",
    responses((status = 200, body = Authority), (status = "default", body = Problem)))]
pub(super) async fn get(Extension(ctx): Extension<Context>, _: Params<Nothing>) -> Answer {
    let mut look = ctx.look().await?;
    let progress = ca_rotation::progress(ctx.cluster(), &mut look).await?;
    Ok(Json(shown(progress)).into_response())
}

/// Have another authority issue all certificates from now on; the one before is believed until it is dropped.
#[utoipa::path(post, path = "/api/v1/authority/succeed", operation_id = "authority_succeed", tag = "cluster", params(Manner),
    responses((status = 204), (status = "default", body = Problem)))]
pub(super) async fn succeed(Extension(ctx): Extension<Context>, Params(manner): Params<Manner>) -> Answer {
    let mut look = ctx.look().await?;
    let progress = ca_rotation::progress(ctx.cluster(), &mut look).await?;
    drop(look);
    if progress.former.is_some() {
        // Asked again.
        return Ok(if manner.dry_run {
            plan(Vec::new(), Vec::new())
        } else {
            done()
        });
    }
    if !manner.dry_run {
        ca_rotation::begin(&ctx).await?;
        return Ok(done());
    }
    let steps = [
        "make a new authority, and give its key to every controller",
        "have every controller and node get a certificate of the new authority; connections go on",
        "go on believing the present one until `--finish`",
    ];
    let steps = steps.map(str::to_owned).to_vec();
    Ok(plan(steps, Vec::new()))
}

/// What is lost by not believing the former authority any more.
fn lost(progress: &Progress) -> Vec<String> {
    let behind = progress.behind.iter().map(|behind| {
        let name = behind.object.replace('/', " ");
        format!("{name} {}: it would have to join again", behind.why)
    });
    let tokens = progress.tokens.iter().map(|name| {
        format!(
            "token {name} names the former authority: `storctl token renew` where it is used, or make another"
        )
    });
    let tenants = progress.tenants.iter().map(|name| {
        format!("nodes of tenant {name} could not join any more: storctl tenant join-token {name}")
    });
    behind.chain(tokens).chain(tenants).collect()
}

/// Believe only the authority that issues certificates now.
#[utoipa::path(post, path = "/api/v1/authority/drop-former", operation_id = "authority_drop_former", tag = "cluster",
    params(Manner), responses((status = 204), (status = "default", body = Problem)))]
pub(super) async fn drop_former(
    Extension(ctx): Extension<Context>,
    Params(manner): Params<Manner>,
) -> Answer {
    let mut look = ctx.look().await?;
    let progress = ca_rotation::progress(ctx.cluster(), &mut look).await?;
    let known = authorities(look.rows()).await.map_err(Trouble::from)?;
    drop(look);
    let lost = lost(&progress);
    if progress.former.is_some() && !lost.is_empty() && !manner.force && !manner.dry_run {
        return Err(
            Failure::conflict("in-use", "the former authority is still needed")
                .because(format!("{}.", lost.join("; ")))
                .remedy("see to these first; with --force they are given up"),
        );
    }
    if manner.dry_run && progress.former.is_some() {
        let mut steps = vec!["stop believing the former authority: its key is worth nothing then".to_owned()];
        steps.extend(lost.into_iter().map(|one| format!("give this up: {one}")));
        return Ok(plan(steps, Vec::new()));
    }
    let step = "stop believing the former authority".to_owned();
    let stays = known.into_iter().next().map(|one| one.certificate);
    let action = Action::DropAuthority {
        stays: stays.unwrap_or_default(),
    };
    change(&ctx, manner, action, step, |_| async { Ok(done()) }).await
}

/// Know the cluster by its present authority from now on: for whoever shows the token, which stays the same but for the
/// fingerprint at its end.
#[utoipa::path(post, path = "/api/v1/own-token/renew", operation_id = "tokens_renew", tag = "tokens", params(Manner),
    responses((status = 200, body = TokenRenewed), (status = "default", body = Problem)))]
pub(super) async fn renew_token(
    Extension(ctx): Extension<Context>,
    headers: HeaderMap,
    Params(manner): Params<Manner>,
) -> Answer {
    let Some(id) = authenticate::token_of(&headers) else {
        return Err(Failure::invalid("no token was shown that could be renewed"));
    };
    let mut look = ctx.look().await?;
    let fingerprint = ca_rotation::present(ctx.cluster(), &mut look).await?.to_string();
    drop(look);
    let action = Action::RenewApiToken {
        id,
        authority: fingerprint.clone(),
    };
    let step = "note that the token names the cluster's present authority".to_owned();
    change(&ctx, manner, action, step, |_| async {
        Ok(Json(TokenRenewed { fingerprint }).into_response())
    })
    .await
}
