//! Handlers for tenants, their quotas and the join token for their nodes.

use axum::http::StatusCode;
use axum::response::IntoResponse;
use axum::{Extension, Json};
use stor_api::name;
use stor_api::objects::{JoinToken, Limits, MemberRole, Page, Tenant, TenantChange, TenantSpec, UsageQuery};
use stor_catalogue::Action;
use stor_catalogue::ceiling::SetCeiling;
use stor_catalogue::enrollment::NewToken;
use stor_catalogue::outcome::Kind;
use stor_catalogue::tenant::{self, ChangeTenant, DeleteTenant, StoredTenantSpec};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::usage;

use crate::extract::{Body, Change, List, Mutation, Named, Params};
use crate::problem::Failure;
use crate::response::{HandlerResult, change, change_settings, created, no_content, object, page};

/// Maximum number of pools that can be assigned to one tenant.
const MAX_POOLS: usize = 256;
/// Expiry time of a token that stays valid until it is replaced.
const NEVER_EXPIRES: &str = "9999-12-31T23:59:59.999Z";

fn to_api(row: tenant::Tenant) -> Tenant {
    Tenant {
        name: row.spec.name,
        pools: row.spec.pools,
        quota_bytes: row.spec.max_bytes,
        quota_volumes: row.spec.max_volumes,
        quota_snapshots: row.spec.max_snapshots,
        total_iops: row.spec.total.requests,
        total_bytes_per_second: row.spec.total.bytes,
        bytes: row.bytes,
        volumes: row.volumes,
        snapshots: row.snapshots,
        nodes: row.nodes,
        created: row.created.to_string(),
        revision: row.revision,
        ceiling: row.ceiling.into(),
    }
}

pub(in crate::handlers) async fn require_tenant(
    view: &mut ReadView,
    name: &str,
) -> Result<tenant::Tenant, Failure> {
    let found = tenant::tenant(view.rows(), name).await?;
    let found = found.filter(|row| view.may_see(Some(&row.spec.name)));
    found.ok_or_else(|| Failure::not_found(Kind::Tenant, name))
}

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let rows = tenant::tenants(view.rows(), &list.after, list.limit() + 1).await?;
    let tenants = rows.into_iter().map(to_api).collect();
    Ok(page(tenants, &list, |tenant: &Tenant| tenant.name.clone()))
}

pub(super) async fn get(Named(ctx, name): Named) -> HandlerResult {
    show(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn usage(
    Extension(ctx): Extension<Context>,
    Params(query): Params<UsageQuery>,
) -> HandlerResult {
    let items = usage::report(&mut ctx.read_view().await?, &query).await?;
    Ok(Json(Page::of(items)).into_response())
}

async fn show(ctx: &Context, name: &str, status: StatusCode) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let row = require_tenant(&mut view, name).await?;
    Ok(object(status, row.revision, &to_api(row)))
}

fn pools(mut pools: Vec<String>) -> Result<Vec<String>, Failure> {
    for pool in &pools {
        name::check(name::Kind::Pool, pool).map_err(Failure::invalid)?;
    }
    pools.sort();
    pools.dedup();
    if pools.len() > MAX_POOLS {
        return Err(Failure::invalid(format!(
            "a tenant can have at most {MAX_POOLS} pools"
        )));
    }
    Ok(pools)
}

pub(super) async fn create(Mutation(ctx, options): Mutation, Body(spec): Body<TenantSpec>) -> HandlerResult {
    name::check(name::Kind::Tenant, &spec.name).map_err(Failure::invalid)?;
    let tenant_spec = StoredTenantSpec {
        name: spec.name.clone(),
        pools: pools(spec.pools)?,
        max_bytes: spec.quota_bytes,
        max_volumes: spec.quota_volumes,
        max_snapshots: spec.quota_snapshots,
        total: Limits {
            iops: spec.total_iops,
            bytes_per_second: spec.total_bytes_per_second,
        }
        .into(),
    };
    let step = format!("create tenant {}", spec.name);
    let outcome = change(&ctx, options, Action::CreateTenant(tenant_spec), step).await?;
    show(&ctx, &spec.name, created(&outcome)).await
}

pub(super) async fn set(
    Change(ctx, name, options, expect): Change,
    Body(update): Body<TenantChange>,
) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let current = require_tenant(&mut view, &name).await?;
    drop(view);
    let old = current.clone();
    // Zero removes a limit.
    let limit = |update: Option<u64>, current: Option<u64>| match update {
        None => current,
        Some(limit) => (limit > 0).then_some(limit),
    };
    let tenant_spec = StoredTenantSpec {
        name: name.clone(),
        pools: update.pools.map_or(Ok(current.spec.pools), pools)?,
        max_bytes: limit(update.quota_bytes, current.spec.max_bytes),
        max_volumes: limit(update.quota_volumes, current.spec.max_volumes),
        max_snapshots: limit(update.quota_snapshots, current.spec.max_snapshots),
        total: Limits {
            iops: update.total_iops.or(current.spec.total.requests),
            bytes_per_second: update.total_bytes_per_second.or(current.spec.total.bytes),
        }
        .into(),
    };
    // Omitted fields keep the values that were just read, so the change requires that revision.
    let expect = expect.or(Some(current.revision));
    let spec = tenant_spec.clone();
    let [old, new] = [old.clone(), tenant::Tenant { spec, ..old }].map(to_api);
    let action = Action::ChangeTenant(ChangeTenant {
        spec: tenant_spec,
        expect,
    });
    change_settings(&ctx, options, action, (&format!("tenant {name}"), &old, &new)).await?;
    show(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn set_ceiling(
    Change(ctx, name, options, expect): Change,
    Body(ceiling): Body<Limits>,
) -> HandlerResult {
    let action = Action::SetTenantCeiling(SetCeiling {
        name: name.clone(),
        expect,
        ceiling: ceiling.into(),
    });
    let old = require_tenant(&mut ctx.read_view().await?, &name)
        .await?
        .ceiling
        .into();
    let object = format!("the I/O ceiling of tenant {name}");
    change_settings(&ctx, options, action, (&object, &old, &ceiling)).await?;
    show(&ctx, &name, StatusCode::OK).await
}

pub(super) async fn delete(Change(ctx, name, options, expect): Change) -> HandlerResult {
    let step = format!("delete tenant {name} and revoke its tokens");
    let action = Action::DeleteTenant(DeleteTenant { name, expect });
    change(&ctx, options, action, step).await?;
    Ok(no_content())
}

pub(super) async fn join_token(Change(ctx, name, options, _): Change) -> HandlerResult {
    let pin = ctx.cluster().credentials.authority().pin();
    let token = stor_pki::JoinToken::generate(pin)?;
    let action = Action::AddToken(NewToken {
        id: token.id.to_string(),
        secret: token.secret.hash(),
        ca_fingerprint: Some(pin.to_string()),
        role: "node".to_owned(),
        name: String::new(),
        expires: NEVER_EXPIRES.into(),
        tenant: Some(name.clone()),
    });
    let step = format!("create a join token for the nodes of tenant {name} and revoke the previous token");
    change(&ctx, options, action, step).await?;
    let created = JoinToken {
        role: MemberRole::Node,
        name: name.clone(),
        token: token.reveal(),
        expires_at: NEVER_EXPIRES.to_owned(),
    };
    Ok((StatusCode::CREATED, Json(created)).into_response())
}
