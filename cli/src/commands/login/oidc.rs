//! The `storctl oidc` commands: the OpenID provider through which users log in.

use std::path::PathBuf;

use clap::{Args, Subcommand};
use stor_api::calls;
use stor_api::objects::{GroupMapping, MappingsChange, OidcSettings, TokenRole};
use stor_input::text::{self, printable};

use crate::context::Context;
use crate::error::{Exit, Failure};
use crate::output::Done;

/// Subcommands of `storctl oidc`.
#[derive(Debug, Subcommand)]
pub(crate) enum OidcVerb {
    /// Replace the settings of the provider; a change ends the sessions of its users
    Set(Box<SetArgs>),
    /// Give groups a role, and keep the other settings
    Map {
        /// The role is admin, operator, viewer or tenant:NAME
        #[arg(required = true, value_name = "GROUP=ROLE", value_parser = mapping)]
        mappings: Vec<GroupMapping>,
    },
    /// Take the role from groups, and keep the other settings
    Unmap {
        /// Groups, as the provider names them
        #[arg(required = true, value_name = "GROUP")]
        groups: Vec<String>,
    },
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
    /// File with the client's secret [default: the stored one, if the issuer and the client stay the same]
    #[arg(long, value_name = "FILE")]
    client_secret_file: Option<PathBuf>,
    /// Remove the stored secret
    #[arg(long, conflicts_with = "client_secret_file")]
    public_client: bool,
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
    let mut change = MappingsChange::default();
    let settings = match verb {
        OidcVerb::Show => client.send(calls::oidc()).await?,
        OidcVerb::Map { mappings } => {
            change.map = mappings;
            context.send(calls::change_mappings(&change)).await?
        }
        OidcVerb::Unmap { groups } => {
            change.unmap = groups.iter().map(|group| group.trim().to_owned()).collect();
            context.send(calls::change_mappings(&change)).await?
        }
        OidcVerb::Set(args) => {
            let mut new = OidcSettings {
                issuer: args.issuer,
                client_id: args.client_id,
                mappings: args.map,
                scopes: args.scope,
                groups_claim: args.groups_claim,
                name_claim: args.name_claim,
                session_seconds: args.session_lifetime,
                client_secret: read(args.client_secret_file)?,
                ca_certificates: read(args.issuer_ca_file)?,
            };
            if new.client_secret.as_deref() == Some("") {
                return Err(
                    Failure::new(Exit::Usage, "the file with the client's secret is empty")
                        .help("for a client without a secret, pass --public-client"),
                );
            }
            new.client_secret = new.client_secret.or(args.public_client.then(String::new));
            context.send(calls::set_oidc(&new)).await?
        }
        OidcVerb::Delete => {
            let request = context.prepare(calls::delete_oidc()).await?;
            request
                .confirm_plan("Only API tokens will work.", "storctl oidc delete")
                .await?;
            request.send().await?;
            return out.done(
                &Done::new("oidc", "provider", "deleted"),
                "the OpenID provider was removed",
            );
        }
    };
    let has_secret = client.send(calls::oidc_client()).await?.has_secret;
    out.object(&settings, |settings| describe(settings, has_secret))
}

fn describe(settings: &OidcSettings, has_secret: bool) -> String {
    let secret = if has_secret { "stored" } else { "none" };
    let mut rows = vec![
        ("Issuer", settings.issuer.clone()),
        ("Client ID", settings.client_id.clone()),
        ("Client secret", secret.to_owned()),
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
        let tenant = tenant.as_ref().map_or_default(|name| format!(":{name}"));
        rows.push(("Mapping", format!("{group}={}{tenant}", role.word())));
    }
    let lines: Vec<_> = rows
        .iter()
        .map(|(label, value)| format!("{label:<18}{}\n", printable(value)))
        .collect();
    lines.concat()
}
