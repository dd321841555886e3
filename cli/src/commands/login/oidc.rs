//! The `storctl oidc` commands: the OpenID provider through which users log in.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use stor_api::calls;
use stor_api::objects::{GroupMapping, OidcSettings, TokenRole};
use stor_input::text::{self, printable};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::Done;

/// Subcommands of `storctl oidc`.
#[derive(Debug, Subcommand)]
pub(crate) enum OidcVerb {
    /// Replace all settings of the provider; a change ends the sessions of its users
    Set(Box<SetArgs>),
    /// Show the settings, without the client's secret
    Show,
    /// Remove the provider and end the sessions of its users
    Delete,
}

/// Arguments of `storctl oidc set`.
#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// URL of the issuer
    #[arg(long, value_name = "URL")]
    issuer: String,
    /// ID of the client that you have registered with the provider
    #[arg(long, value_name = "ID")]
    client_id: String,
    /// File with the client's secret [default: a public client]
    #[arg(long, value_name = "FILE")]
    client_secret_file: Option<PathBuf>,
    /// PEM certificates to verify the provider against [default: those of the system]
    #[arg(long, value_name = "FILE")]
    issuer_ca_file: Option<PathBuf>,
    /// Give a group the role admin, operator, viewer or tenant:NAME; repeatable
    #[arg(long, required = true, value_name = "GROUP=ROLE", value_parser = mapping)]
    map: Vec<GroupMapping>,
    /// Scopes to request beside openid [default: email,profile]
    #[arg(long, value_delimiter = ',')]
    scope: Vec<String>,
    /// Claim with the user's groups, or a path with dots [default: groups]
    #[arg(long, value_name = "CLAIM")]
    groups_claim: Option<String>,
    /// Claim that names the user in the audit log [default: email]
    #[arg(long, value_name = "CLAIM")]
    name_claim: Option<String>,
    /// Time after which a user must log in again [default: 8h]
    #[arg(long, value_name = "DURATION", value_parser = stor_input::duration::seconds)]
    session_lifetime: Option<u64>,
}

/// The name of a group from a directory may itself contain `=`.
fn mapping(text: &str) -> Result<GroupMapping, &'static str> {
    let (group, role) = text.rsplit_once('=').ok_or("expected GROUP=ROLE")?;
    let (role, tenant) = match role.trim() {
        "admin" => (TokenRole::Admin, None),
        "operator" => (TokenRole::Operator, None),
        "viewer" => (TokenRole::Viewer, None),
        other => (
            TokenRole::Tenant,
            Some(
                other
                    .strip_prefix("tenant:")
                    .ok_or("the role is admin, operator, viewer or tenant:NAME")?,
            ),
        ),
    };
    Ok(GroupMapping::new(
        group.trim().to_owned(),
        role,
        tenant.map(str::to_owned),
    ))
}

fn read(path: Option<PathBuf>) -> Result<Option<String>, Failure> {
    let Some(path) = path else { return Ok(None) };
    let content = text::read(&path)
        .map_err(|error| Failure::new(Exit::Usage, format!("cannot read {}: {error}", path.display())))?;
    Ok(Some(content.trim().to_owned()))
}

/// Runs a `storctl oidc` subcommand.
pub(crate) async fn run(context: &Context, verb: OidcVerb) -> Result<(), Failure> {
    let (client, out) = (&context.client, &context.out);
    match verb {
        OidcVerb::Show => out.object(&client.send(calls::oidc()).await?, describe),
        OidcVerb::Set(args) => {
            let mut new = OidcSettings::default();
            (new.issuer, new.client_id, new.mappings, new.scopes) =
                (args.issuer, args.client_id, args.map, args.scope);
            (new.groups_claim, new.name_claim, new.session_seconds) =
                (args.groups_claim, args.name_claim, args.session_lifetime);
            (new.client_secret, new.ca_certificates) =
                (read(args.client_secret_file)?, read(args.issuer_ca_file)?);
            out.object(&context.send(calls::set_oidc(&new)).await?, describe)
        }
        OidcVerb::Delete => {
            let request = context.prepare(calls::delete_oidc()).await?;
            request
                .confirm_plan("Only API tokens will work.", "storctl oidc delete")
                .await?;
            request.send().await?;
            out.done(
                &Done::new("oidc", "provider", "deleted"),
                "the OpenID provider was removed",
            )
        }
    }
}

fn describe(settings: &OidcSettings) -> String {
    let mut rows = vec![
        ("Issuer", settings.issuer.clone()),
        ("Client ID", settings.client_id.clone()),
        ("Scopes", settings.scopes.join(",")),
        ("Name claim", settings.name_claim.clone().unwrap_or_default()),
        ("Groups claim", settings.groups_claim.clone().unwrap_or_default()),
        (
            "Session lifetime",
            format!("{} s", settings.session_seconds.unwrap_or_default()),
        ),
    ];
    for GroupMapping {
        group, role, tenant, ..
    } in &settings.mappings
    {
        let tenant = tenant.as_ref().map(|name| format!(":{name}")).unwrap_or_default();
        rows.push(("Mapping", format!("{group}={}{tenant}", role.word())));
    }
    let lines: Vec<_> = rows
        .iter()
        .map(|(label, value)| format!("{label:<18}{}\n", printable(value)))
        .collect();
    lines.concat()
}
