//! Handlers for API tokens and the audit log.

use std::collections::BTreeSet;

use axum::Extension;
use axum::Json;
use axum::http::{StatusCode, Uri};
use axum::response::IntoResponse;
use jiff::{SignedDuration, Timestamp};
use stor_api::name;
use stor_api::objects::{Audited, NewToken, Token, TokenRole, TokenSpec};
use stor_catalogue::api_token::{self, ApiToken, DeleteApiToken, NewApiToken, Role};
use stor_catalogue::source_network::Network;
use stor_catalogue::{Action, Time, audit};
use stor_cluster::cluster::Context;
use stor_pki::AccessToken;

use crate::extract::{Body, Change, List, ListParams, Mutation, query};
use crate::handlers::cluster::log_filter::LogParams;
use crate::problem::Failure;
use crate::response::{HandlerResult, change, no_content, page};

/// Maximum lifetime of an expiring token, in days.
const MAX_LIFETIME_DAYS: u32 = 3650;
/// Maximum number of source networks of one token.
const MAX_NETWORKS: usize = 32;
/// Allowed length of a nonce.
const NONCE_LENGTH: std::ops::RangeInclusive<usize> = 32..=128;

pub(in crate::handlers) fn role_to_api(role: &str) -> TokenRole {
    match Role::from_word(role) {
        Some(Role::Admin) => TokenRole::Admin,
        Some(Role::Operator) => TokenRole::Operator,
        Some(Role::Join) => TokenRole::Join,
        Some(Role::Tenant) => TokenRole::Tenant,
        Some(Role::Viewer) | None => TokenRole::Viewer,
    }
}

fn to_api(token: ApiToken) -> Token {
    Token {
        role: role_to_api(&token.role),
        name: token.name,
        created: token.created.to_string(),
        expires_at: token.expires.as_ref().map(Time::to_string),
        tenant: token.tenant,
        revision: token.revision,
        networks: token.networks,
        creator: token.creator,
    }
}

/// Validates source networks, and returns each one once, in its canonical form.
fn canonical_networks(networks: &[String]) -> Result<Vec<String>, Failure> {
    if networks.len() > MAX_NETWORKS {
        return Err(Failure::invalid(format!(
            "networks: {} were given; at most {MAX_NETWORKS} are allowed",
            networks.len()
        )));
    }
    let parse = |text: &String| {
        text.parse::<Network>()
            .map_err(|error| Failure::invalid(format!("networks: \"{text:.80}\" {error}")))
    };
    let networks = networks.iter().map(parse).collect::<Result<BTreeSet<_>, _>>()?;
    Ok(networks.iter().map(Network::to_string).collect())
}

pub(super) async fn list(List(ctx, list): List) -> HandlerResult {
    let mut view = ctx.read_view().await?;
    let tokens = api_token::tokens(view.rows(), &list.after, list.limit() + 1).await?;
    let tokens = tokens.into_iter().map(to_api).collect();
    Ok(page(tokens, &list, |token: &Token| token.name.clone()))
}

pub(super) async fn create(Mutation(ctx, options): Mutation, Body(spec): Body<TokenSpec>) -> HandlerResult {
    name::check(name::Kind::Token, &spec.name).map_err(Failure::invalid)?;
    let expires = match spec.days {
        None => None,
        Some(days @ 1..=MAX_LIFETIME_DAYS) => {
            let end = Timestamp::now() + SignedDuration::from_hours(24 * i64::from(days));
            Some(Time::from(end))
        }
        Some(days) => {
            return Err(Failure::invalid(format!(
                "days: {days} is not between 1 and {MAX_LIFETIME_DAYS}; omit it for a token that does not expire"
            )));
        }
    };
    let role = match spec.role {
        TokenRole::Join => Role::Join,
        TokenRole::Tenant => Role::Tenant,
        TokenRole::Viewer => Role::Viewer,
        TokenRole::Operator => Role::Operator,
        TokenRole::Admin => Role::Admin,
    };
    if (role == Role::Tenant) != spec.tenant.is_some() {
        return Err(Failure::invalid(
            "tenant: required for the role tenant, and not allowed for other roles",
        ));
    }
    let nonce = match spec.nonce {
        Some(nonce) if NONCE_LENGTH.contains(&nonce.len()) => nonce,
        Some(_) => return Err(Failure::invalid("nonce: must have 32 to 128 characters")),
        None => stor_pki::nonce()?,
    };
    let networks = canonical_networks(&spec.networks)?;
    let mut step = format!("create token {} with the role {}", spec.name, role.word());
    if !networks.is_empty() {
        step = format!(
            "{step}, which clients in {} get without a secret",
            networks.join(", ")
        );
    }
    let pin = ctx.cluster().credentials.authority().pin();
    let token = AccessToken::of(pin, &spec.name, &nonce);
    let action = Action::AddApiToken(NewApiToken {
        name: spec.name.clone(),
        id: token.id.to_string(),
        secret: token.secret.hash(),
        ca_fingerprint: Some(pin.to_string()),
        role,
        expires: expires.clone(),
        tenant: spec.tenant.clone(),
        networks,
    });
    change(&ctx, options, action, step).await?;
    let created = NewToken {
        name: spec.name.clone(),
        role: spec.role,
        token: token.reveal(),
        expires_at: expires.as_ref().map(Time::to_string),
    };
    Ok((StatusCode::CREATED, Json(created)).into_response())
}

pub(super) async fn delete(Change(ctx, name, options, expect): Change) -> HandlerResult {
    let step = format!("revoke token {name}");
    let action = Action::DeleteApiToken(DeleteApiToken { name, expect });
    change(&ctx, options, action, step).await?;
    Ok(no_content())
}

pub(super) async fn audit(Extension(ctx): Extension<Context>, uri: Uri) -> HandlerResult {
    let (log, rest) = LogParams::split(&uri)?;
    let list: ListParams = query(&rest)?;
    let after = match list.after.as_str() {
        "" => 0,
        text => text
            .parse()
            .map_err(|_| Failure::invalid("after: expected the sequence number of an entry"))?,
    };
    let mut view = ctx.read_view().await?;
    let rows = audit::audit(
        view.rows(),
        log.filter(),
        list.newest_first,
        after,
        list.limit() + 1,
    )
    .await?;
    let to_entry = |row: audit::AuditEntry| Audited {
        seq: row.seq,
        time: row.time.to_string(),
        who: row.who,
        origin: row.origin,
        request: row.request,
        change: row.change,
        outcome: row.outcome,
    };
    let rows = rows.into_iter().map(to_entry).collect();
    Ok(page(rows, &list, |row: &Audited| row.seq.to_string()))
}
