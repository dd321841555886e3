//! Handlers for the settings of the OpenID provider.

use std::ops::RangeInclusive;
use std::time::Duration;

use axum::Json;
use axum::http::StatusCode;
use axum::response::IntoResponse;
use stor_api::objects::{MappingsChange, OidcClient, OidcSettings, TokenRole};
use stor_catalogue::{Action, login};
use stor_cluster::cluster::{Context, ReadView};
use stor_cluster::operations::Options;
use stor_cluster::operations::{Draft, submit};
use stor_oidc::Provider;

use crate::extract::{Body, Mutation, Plain};
use crate::problem::Failure;
use crate::response::{HandlerResult, applied, change, no_content, object};

/// Time limit for each request to the provider.
const PROVIDER_TIMEOUT: Duration = Duration::from_secs(5);
/// Allowed number of mappings.
const MAPPINGS: RangeInclusive<usize> = 1..=256;
/// Allowed lifetime of a session, in seconds.
const LIFETIMES: RangeInclusive<u64> = 1..=30 * 86_400;

pub(in crate::handlers) async fn settings(mut view: ReadView) -> Result<(OidcSettings, u64), Failure> {
    login::provider(view.rows()).await?.ok_or_else(|| {
        Failure::part_not_found("OpenID provider")
            .remedy("an administrator can add one with `storctl oidc set`")
    })
}

pub(in crate::handlers) fn provider(settings: &OidcSettings) -> Result<Provider, Failure> {
    Ok(Provider {
        http: stor_backup::http_client(settings.ca_certificates.as_deref(), PROVIDER_TIMEOUT)
            .map_err(Failure::invalid)?,
        issuer: settings.issuer.clone(),
        client_id: settings.client_id.clone(),
    })
}

/// Validates the settings, and fills in their defaults.
fn normalize(settings: &mut OidcSettings) -> Result<(), &'static str> {
    settings.issuer = settings
        .issuer
        .trim()
        .trim_end_matches("/.well-known/openid-configuration")
        .trim_end_matches('/')
        .to_owned();
    if settings.scopes.is_empty() {
        settings.scopes = vec!["email".to_owned(), "profile".to_owned()];
    }
    settings.scopes.retain(|scope| scope != "openid");
    settings.scopes.insert(0, "openid".to_owned());
    settings.groups_claim.get_or_insert_with(|| "groups".to_owned());
    settings.name_claim.get_or_insert_with(|| "email".to_owned());
    if !LIFETIMES.contains(
        settings
            .session_seconds
            .get_or_insert(crate::handlers::access::sessions::DEFAULT_SECONDS),
    ) {
        Err("a session lasts from a second to 30 days")
    } else if settings.client_id.is_empty() {
        Err("the client ID is empty")
    } else if !MAPPINGS.contains(&settings.mappings.len()) {
        Err("map 1 to 256 groups to roles")
    } else if settings
        .mappings
        .iter()
        .any(|one| one.group.is_empty() || (one.role == TokenRole::Tenant) != one.tenant.is_some())
    {
        Err("each mapping needs a group, and has a tenant only with the role tenant")
    } else if settings.mappings.iter().any(|one| one.role == TokenRole::Join) {
        Err("the role join is only for tokens")
    } else {
        Ok(())
    }
}

async fn show(ctx: &Context) -> HandlerResult {
    let (mut settings, revision) = settings(ctx.read_view().await?).await?;
    settings.client_secret = None;
    Ok(object(StatusCode::OK, revision, &settings))
}

pub(super) async fn get(Plain(ctx): Plain) -> HandlerResult {
    show(&ctx).await
}

pub(super) async fn client(Plain(ctx): Plain) -> HandlerResult {
    let client = OidcClient {
        has_secret: settings(ctx.read_view().await?).await?.0.client_secret.is_some(),
    };
    Ok(Json(client).into_response())
}

pub(super) async fn set(
    Mutation(ctx, options): Mutation,
    Body(mut settings): Body<OidcSettings>,
) -> HandlerResult {
    normalize(&mut settings).map_err(Failure::invalid)?;
    let unlisted = provider(&settings)?
        .test(&settings.scopes)
        .await
        .map_err(|error| {
            Failure::invalid(format!("cannot use the OpenID provider: {error}"))
                .remedy("check the issuer's URL, and give a private CA with --issuer-ca-file")
        })?;
    let mut expect = None;
    // No response has the secret, so a client that repeats the settings with a change cannot repeat it.
    if settings.client_secret.is_none()
        && let Some((old, revision)) = login::provider(ctx.read_view().await?.rows()).await?
        && (&old.issuer, &old.client_id) == (&settings.issuer, &settings.client_id)
    {
        (settings.client_secret, expect) = (old.client_secret, Some(revision));
    }
    settings.client_secret.take_if(|secret| secret.is_empty());
    let note = |scope| {
        format!("the provider does not list the scope {scope}; if it refuses that scope, every login fails")
    };
    store(
        &ctx,
        options,
        settings,
        expect,
        unlisted.iter().map(note).collect(),
    )
    .await
}

pub(super) async fn change_mappings(
    Mutation(ctx, options): Mutation,
    Body(change): Body<MappingsChange>,
) -> HandlerResult {
    if change.map.len().max(change.unmap.len()) > *MAPPINGS.end() {
        return Err(Failure::invalid("a change has at most 256 groups"));
    }
    let (mut settings, revision) = settings(ctx.read_view().await?).await?;
    let mappings = &mut settings.mappings;
    if let Some(group) = change
        .unmap
        .iter()
        .find(|group| mappings.iter().all(|one| one.group != **group))
    {
        return Err(Failure::part_not_found(&format!("mapping of group {group:.200}"))
            .remedy("`storctl oidc show` lists the mappings"));
    }
    mappings.retain(|one| !change.unmap.contains(&one.group));
    for new in change.map {
        // The first tenant wins, so a group keeps its place.
        let place = mappings.iter().position(|one| one.group == new.group);
        mappings.retain(|one| one.group != new.group);
        mappings.insert(place.unwrap_or(mappings.len()), new);
    }
    normalize(&mut settings).map_err(Failure::invalid)?;
    store(&ctx, options, settings, Some(revision), Vec::new()).await
}

async fn store(
    ctx: &Context,
    options: Options,
    settings: OidcSettings,
    expect: Option<u64>,
    notes: Vec<String>,
) -> HandlerResult {
    let step = format!(
        "let users log in through {}, and end their current sessions",
        settings.issuer
    );
    let settings = Some(Box::new(settings));
    let action = Action::SetOidc { settings, expect };
    let draft = Draft::new(action, vec![step]).with_notes(notes);
    applied(submit(ctx, options, draft).await?)?;
    show(ctx).await
}

pub(super) async fn delete(Mutation(ctx, options): Mutation) -> HandlerResult {
    settings(ctx.read_view().await?).await?;
    let step = "remove the OpenID provider, and end the sessions of its users".to_owned();
    change(
        &ctx,
        options,
        Action::SetOidc {
            settings: None,
            expect: None,
        },
        step,
    )
    .await?;
    Ok(no_content())
}
