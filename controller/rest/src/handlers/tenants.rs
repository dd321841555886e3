//! Tenants: who they are, what they may have, and the token their nodes join with.

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::name;
use stor_api::objects::{JoinToken, MemberRole, Page, Tenant, TenantChange, TenantSpec};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::command::NewToken;
use stor_catalogue::tenant::{self, TenantWish};
use stor_cluster::cluster::{Context, Look};

use crate::extract::{At, Body, IfMatch, List, Manner, Nothing, Params};
use crate::problem::Failure;
use crate::response::{Answer, change, created, done, object, page};

/// Pools of one tenant.
const MOST_POOLS: usize = 256;
/// A token that is good until another takes its place.
const FOR_EVER: &str = "9999-12-31T23:59:59.999Z";

fn shown(row: tenant::Tenant) -> Tenant {
    Tenant {
        name: row.wish.name,
        pools: row.wish.pools,
        quota_bytes: row.wish.most_bytes,
        quota_volumes: row.wish.most_volumes,
        quota_snapshots: row.wish.most_snapshots,
        bytes: row.bytes,
        volumes: row.volumes,
        snapshots: row.snapshots,
        nodes: row.nodes,
        created: row.created,
        revision: row.revision,
    }
}

pub(super) async fn need_tenant(look: &mut Look, name: &str) -> Result<tenant::Tenant, Failure> {
    let found = tenant::tenant(look.rows(), name).await?;
    let found = found.filter(|row| look.may_see(Some(&row.wish.name)));
    found.ok_or_else(|| Failure::not_found(format!("tenant {name}")))
}

/// Tenants, by name.
#[utoipa::path(get, path = "/api/v1/tenants", operation_id = "tenants_list", tag = "tenants", params(List),
    responses((status = 200, body = Page<Tenant>), (status = "default", body = Problem)))]
pub(super) async fn list(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let mut look = ctx.look().await?;
    let rows = tenant::tenants(look.rows(), &list.after, list.limit() + 1).await?;
    let tenants = rows.into_iter().map(shown).collect();
    Ok(page(tenants, &list, |tenant: &Tenant| tenant.name.clone()))
}

/// One tenant, and what it has.
#[utoipa::path(get, path = "/api/v1/tenants/{tenant}", operation_id = "tenants_get", tag = "tenants",
    params(("tenant" = String, Path)),
    responses((status = 200, body = Tenant), (status = "default", body = Problem)))]
pub(super) async fn get(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    _: Params<Nothing>,
) -> Answer {
    show(&ctx, &name, StatusCode::OK).await
}

async fn show(ctx: &Context, name: &str, status: StatusCode) -> Answer {
    let mut look = ctx.look().await?;
    let row = need_tenant(&mut look, name).await?;
    Ok(object(status, row.revision, &shown(row)))
}

fn pools(mut pools: Vec<String>) -> Result<Vec<String>, Failure> {
    for pool in &pools {
        name::check(name::Kind::Pool, pool).map_err(Failure::invalid)?;
    }
    pools.sort();
    pools.dedup();
    if pools.len() > MOST_POOLS {
        return Err(Failure::invalid(format!(
            "a tenant has at most {MOST_POOLS} pools"
        )));
    }
    Ok(pools)
}

/// Make a tenant.
#[utoipa::path(post, path = "/api/v1/tenants", operation_id = "tenants_create", tag = "tenants", params(Manner),
    request_body = TenantSpec,
    responses((status = 201, body = Tenant), (status = 200, body = Tenant, description = "It was there already"),
        (status = "default", body = Problem)))]
pub(super) async fn create(
    Extension(ctx): Extension<Context>,
    Params(manner): Params<Manner>,
    Body(spec): Body<TenantSpec>,
) -> Answer {
    name::check(name::Kind::Tenant, &spec.name).map_err(Failure::invalid)?;
    let wish = TenantWish {
        name: spec.name.clone(),
        pools: pools(spec.pools)?,
        most_bytes: spec.quota_bytes,
        most_volumes: spec.quota_volumes,
        most_snapshots: spec.quota_snapshots,
    };
    let step = format!("make tenant {}", spec.name);
    change(&ctx, manner, Action::CreateTenant(wish), step, |outcome| {
        show(&ctx, &spec.name, created(&outcome))
    })
    .await
}

/// Change what a tenant may have. What it has already stays.
#[utoipa::path(patch, path = "/api/v1/tenants/{tenant}", operation_id = "tenants_set", tag = "tenants",
    params(("tenant" = String, Path), Manner), request_body = TenantChange,
    responses((status = 200, body = Tenant), (status = "default", body = Problem)))]
pub(super) async fn set(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
    Body(wanted): Body<TenantChange>,
) -> Answer {
    let mut look = ctx.look().await?;
    let now = need_tenant(&mut look, &name).await?;
    drop(look);
    // Zero takes a limit away.
    let limit = |wanted: Option<u64>, now: Option<u64>| match wanted {
        None => now,
        Some(limit) => (limit > 0).then_some(limit),
    };
    let wish = TenantWish {
        name: name.clone(),
        pools: wanted.pools.map_or(Ok(now.wish.pools), pools)?,
        most_bytes: limit(wanted.quota_bytes, now.wish.most_bytes),
        most_volumes: limit(wanted.quota_volumes, now.wish.most_volumes),
        most_snapshots: limit(wanted.quota_snapshots, now.wish.most_snapshots),
    };
    // What was not named stays as it was looked at.
    let expect = expect.or(Some(now.revision));
    let step = format!("change what tenant {name} may have");
    change(&ctx, manner, Action::ChangeTenant { wish, expect }, step, |_| {
        show(&ctx, &name, StatusCode::OK)
    })
    .await
}

/// Forget a tenant that has nothing; its tokens end.
#[utoipa::path(delete, path = "/api/v1/tenants/{tenant}", operation_id = "tenants_delete", tag = "tenants",
    params(("tenant" = String, Path), Manner),
    responses((status = 204), (status = "default", body = Problem)))]
pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
) -> Answer {
    let step = format!("forget tenant {name}; its tokens end");
    let action = Action::DeleteTenant { name, expect };
    change(&ctx, manner, action, step, |_| async { Ok(done()) }).await
}

/// Make the token with which the tenant's diskless nodes join, as many as there are; the one before ends.
#[utoipa::path(post, path = "/api/v1/tenants/{tenant}/join-token", operation_id = "tenants_join_token", tag = "tenants",
    params(("tenant" = String, Path), Manner),
    responses((status = 201, body = JoinToken, description = "The token is shown only now"),
        (status = "default", body = Problem)))]
pub(super) async fn join_token(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
) -> Answer {
    let pin = ctx.cluster().papers.authority().pin();
    let token = stor_pki::JoinToken::generate(pin)?;
    let action = Action::AddToken(NewToken {
        id: token.id.to_string(),
        secret: token.secret.hash(),
        authority: Some(pin.to_string()),
        role: "node".to_owned(),
        name: String::new(),
        expires: FOR_EVER.to_owned(),
        tenant: Some(name.clone()),
    });
    let step = format!("make a token for the nodes of tenant {name}; the one before ends");
    change(&ctx, manner, action, step, |_| async {
        let made = JoinToken {
            role: MemberRole::Node,
            name: name.clone(),
            token: token.reveal(),
            expires_at: FOR_EVER.to_owned(),
        };
        Ok((StatusCode::CREATED, Json(made)).into_response())
    })
    .await
}
