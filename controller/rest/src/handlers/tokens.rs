//! Tokens for the API, and the log of what was changed with them.

use axum::Extension;
use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use jiff::{SignedDuration, Timestamp};
use stor_api::name;
use stor_api::objects::{Audited, NewToken, Page, Token, TokenRole, TokenSpec};
use stor_api::problem::Problem;
use stor_catalogue::Action;
use stor_catalogue::api_token::{self, ApiToken, NewApiToken, Role};
use stor_catalogue::audit;
use stor_cluster::cluster::Context;
use stor_pki::AccessToken;

use crate::extract::{At, Body, IfMatch, List, Manner, Params};
use crate::problem::Failure;
use crate::response::{Answer, change, done, page};

/// Longest life of a token that has an end, days.
const LONGEST: u32 = 3650;
/// Characters of a nonce.
const NONCE: std::ops::RangeInclusive<usize> = 32..=128;

fn shown_role(role: &str) -> TokenRole {
    match Role::from_word(role) {
        Some(Role::Admin) => TokenRole::Admin,
        Some(Role::Operator) => TokenRole::Operator,
        Some(Role::Tenant) => TokenRole::Tenant,
        Some(Role::Viewer) | None => TokenRole::Viewer,
    }
}

fn shown(token: ApiToken) -> Token {
    Token {
        role: shown_role(&token.role),
        name: token.name,
        created: token.created,
        expires_at: token.expires,
        tenant: token.tenant,
        revision: token.revision,
    }
}

/// The tokens there are; not their secrets.
#[utoipa::path(get, path = "/api/v1/tokens", operation_id = "tokens_list", tag = "tokens", params(List),
    responses((status = 200, body = Page<Token>), (status = "default", body = Problem)))]
pub(super) async fn list(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let mut look = ctx.look().await?;
    let tokens = api_token::tokens(look.rows(), &list.after, list.limit() + 1).await?;
    let tokens = tokens.into_iter().map(shown).collect();
    Ok(page(tokens, &list, |token: &Token| token.name.clone()))
}

/// Make a token for the API.
#[utoipa::path(post, path = "/api/v1/tokens", operation_id = "tokens_create", tag = "tokens", params(Manner),
    request_body = TokenSpec,
    responses((status = 201, body = NewToken, description = "Its text is shown only now"),
        (status = "default", body = Problem)))]
pub(super) async fn create(
    Extension(ctx): Extension<Context>,
    Params(manner): Params<Manner>,
    Body(spec): Body<TokenSpec>,
) -> Answer {
    name::check(name::Kind::Token, &spec.name).map_err(Failure::invalid)?;
    let expires = match spec.days {
        None => None,
        Some(days @ 1..=LONGEST) => {
            let end = Timestamp::now() + SignedDuration::from_hours(24 * i64::from(days));
            Some(format!("{end:.3}"))
        }
        Some(days) => {
            return Err(Failure::invalid(format!(
                "days: {days} is not between 1 and {LONGEST}; without it a token is good until it is deleted"
            )));
        }
    };
    let role = match spec.role {
        TokenRole::Tenant => Role::Tenant,
        TokenRole::Viewer => Role::Viewer,
        TokenRole::Operator => Role::Operator,
        TokenRole::Admin => Role::Admin,
    };
    if (role == Role::Tenant) != spec.tenant.is_some() {
        return Err(Failure::invalid(
            "tenant: a token with the role tenant names one, and no other does",
        ));
    }
    let nonce = match spec.nonce {
        Some(nonce) if NONCE.contains(&nonce.len()) => nonce,
        Some(_) => return Err(Failure::invalid("nonce: 32 to 128 characters are taken")),
        None => stor_pki::nonce()?,
    };
    let pin = ctx.cluster().papers.authority().pin();
    let token = AccessToken::of(pin, &spec.name, &nonce);
    let action = Action::AddApiToken(NewApiToken {
        name: spec.name.clone(),
        id: token.id.to_string(),
        secret: token.secret.hash(),
        authority: Some(pin.to_string()),
        role,
        expires: expires.clone(),
        tenant: spec.tenant.clone(),
    });
    let step = format!("make token {} with the role {}", spec.name, role.word());
    change(&ctx, manner, action, step, |_| async {
        let made = NewToken {
            name: spec.name.clone(),
            role: spec.role,
            token: token.reveal(),
            expires_at: expires,
        };
        Ok((StatusCode::CREATED, Json(made)).into_response())
    })
    .await
}

/// Make a token worthless, at once.
#[utoipa::path(delete, path = "/api/v1/tokens/{token}", operation_id = "tokens_delete", tag = "tokens",
    params(("token" = String, Path), Manner),
    responses((status = 204), (status = "default", body = Problem)))]
pub(super) async fn delete(
    Extension(ctx): Extension<Context>,
    At(name): At<String>,
    Params(manner): Params<Manner>,
    IfMatch(expect): IfMatch,
) -> Answer {
    let step = format!("make token {name} worthless");
    let action = Action::DeleteApiToken { name, expect };
    change(&ctx, manner, action, step, |_| async { Ok(done()) }).await
}

/// Who changed what, oldest first.
#[utoipa::path(get, path = "/api/v1/audit", operation_id = "audit_list", tag = "tokens", params(List),
    responses((status = 200, body = Page<Audited>), (status = "default", body = Problem)))]
pub(super) async fn audit(Extension(ctx): Extension<Context>, Params(list): Params<List>) -> Answer {
    let after = match list.after.as_str() {
        "" => 0,
        text => text
            .parse()
            .map_err(|_| Failure::invalid("after: expected the number of an entry"))?,
    };
    let mut look = ctx.look().await?;
    let rows = audit::audit(look.rows(), after, list.limit() + 1).await?;
    let shown = |row: audit::Audited| Audited {
        seq: row.seq,
        time: row.time,
        who: row.who,
        origin: row.origin,
        request: row.request,
        change: row.change,
        outcome: row.outcome,
    };
    let rows = rows.into_iter().map(shown).collect();
    Ok(page(rows, &list, |row: &Audited| row.seq.to_string()))
}
