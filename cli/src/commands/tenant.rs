//! The `storctl tenant` commands. A tenant is a client cluster or team with its own volumes.

use std::path::PathBuf;

use clap::Subcommand;
use stor_api::client::Filter;
use stor_api::objects::{Tenant, TokenRole, TokenSpec};
use stor_api::{calls, size};
use stor_client::settings::Kind;

use super::settings::{ChangedSettings, NewSettings, Object};
use crate::ceiling::limits;
use crate::commands::{completion, token};
use crate::context::Context;
use crate::error::Failure;
use crate::existing::IfExists;
use crate::output::Format;
use crate::output::table::{Fields, Table};
use crate::parse;

mod kubernetes;
mod usage;

impl Object for Tenant {
    const KIND: Kind = Kind::Tenant;
}

/// Subcommands of `storctl tenant`.
#[derive(Debug, Subcommand)]
pub(crate) enum TenantVerb {
    /// Create a tenant, which can see and use only its own objects
    Create {
        /// Tenant name
        #[arg(value_parser = parse::tenant_name)]
        name: String,
        #[command(flatten)]
        settings: NewSettings<Tenant>,
        /// Also create the tenant's tokens, and print the Helm values that connect a Kubernetes cluster
        #[arg(long)]
        kubernetes: bool,
        /// Write the tokens to this new file as a Kubernetes Secret, instead of into the values
        #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath, requires = "kubernetes")]
        secret_file: Option<PathBuf>,
        #[command(flatten)]
        if_exists: IfExists,
    },
    /// Print the Helm values for an existing tenant, with new tokens; revokes the previous join token
    HelmValues {
        /// Tenant name
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        name: String,
        /// Write the tokens to this new file as a Kubernetes Secret, instead of into the values
        #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
        secret_file: Option<PathBuf>,
    },
    /// List tenants with their usage and quotas
    List,
    /// Show the usage, quotas, nodes and volumes of one tenant
    Describe {
        /// Tenant name
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        name: String,
    },
    /// Show the space and the I/O of tenants, now or in a past month
    Usage(usage::UsageArgs),
    /// Change the quotas, allowed pools or I/O limits of a tenant; only the I/O limits affect existing volumes
    Set {
        /// Tenant name
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        name: String,
        #[command(flatten)]
        settings: ChangedSettings<Tenant>,
    },
    /// Delete a tenant that has no volumes, snapshots or nodes, and revoke its tokens
    Delete {
        /// Tenant names
        #[arg(required = true, value_name = "NAME", add = completion::tenants(), value_parser = parse::existing)]
        names: Vec<String>,
    },
    /// Create an API token for a tenant and print it; the token is shown only once
    Token {
        /// Tenant name
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        name: String,
        /// Token name [default: the tenant's name]
        #[arg(long, value_name = "TOKEN", value_parser = parse::token_name)]
        called: Option<String>,
        /// Days until the token expires [default: never]
        #[arg(long, value_name = "DAYS", value_parser = parse::token_days)]
        days: Option<u32>,
        /// Let LINSTOR clients in this network act as the token without its secret; repeatable
        #[arg(long, value_name = "CIDR", value_delimiter = ',')]
        network: Vec<String>,
        /// Write the token to this new file, readable only by its owner, instead of printing it
        #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
        file: Option<PathBuf>,
    },
    /// Create the join token for all diskless nodes of a tenant, and revoke the previous one
    JoinToken {
        /// Tenant name
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        name: String,
    },
}

/// Runs a `storctl tenant` subcommand.
pub(crate) async fn run(context: &Context, verb: TenantVerb) -> Result<(), Failure> {
    let client = &context.client;
    match verb {
        TenantVerb::Create {
            name,
            settings,
            kubernetes,
            secret_file,
            if_exists,
        } => {
            let lookup = client.tenant(&name).await;
            let existing =
                if_exists.check_lookup(&format!("tenant {name}"), lookup, |one| Some(&one.created))?;
            if kubernetes {
                let creation = settings.calls(&name, None).pop();
                return kubernetes::print_values(context, &name, creation, secret_file.as_deref()).await;
            }
            let tenant: Tenant = settings.send(context, &name, None).await?;
            context.out.created(existing, &tenant, |_| {
                format!(
                    "tenant {name} created; next, create an API token (`storctl tenant token {name}`) and \
                     a join token for its nodes (`storctl tenant join-token {name}`)\n"
                )
            })
        }
        TenantVerb::HelmValues { name, secret_file } => {
            kubernetes::print_values(context, &name, None, secret_file.as_deref()).await
        }
        TenantVerb::List => context
            .out
            .list(client.tenants().await?, "no tenants found", table),
        TenantVerb::Usage(args) => usage::run(context, args).await,
        TenantVerb::Describe { name } => describe(context, &name).await,
        TenantVerb::Set { name, settings } => {
            let before = ChangedSettings::<Tenant>::current(context, &name).await?;
            let tenant: Tenant = settings.send(context, &name, Some(&before)).await?;
            context
                .out
                .object(&tenant, |_| format!("tenant {name} updated\n"))
        }
        TenantVerb::Delete { names } => context.for_each(&names, delete).await,
        TenantVerb::Token {
            name,
            called,
            days,
            network,
            file,
        } => {
            let spec = TokenSpec {
                name: called.unwrap_or_else(|| name.clone()),
                role: TokenRole::Tenant,
                days,
                tenant: Some(name),
                nonce: None,
                networks: network,
            };
            token::create_and_output(context, spec, file.as_deref()).await
        }
        TenantVerb::JoinToken { name } => join_token(context, &name).await,
    }
}

async fn delete(context: &Context, name: &str) -> Result<(), Failure> {
    let request = context.prepare(calls::delete_tenant(name)).await?;
    context.confirm(
        &format!("Tenant {name} will be deleted and its tokens revoked."),
        &format!("storctl tenant delete {name}"),
    )?;
    request.send().await?;
    context.out.report("tenant", name, "deleted")
}

async fn join_token(context: &Context, name: &str) -> Result<(), Failure> {
    let token = context.send(calls::tenant_join_token(name)).await?;
    context.out.object(&token, |token| format!("{}\n", token.token))?;
    context.out.remark(
        "all diskless nodes of the tenant can join with this token; pass it to `stor-satellite run` in \
         STOR_JOIN_TOKEN, or in a file with --join-token-file. Revoking it does not affect nodes that have \
         already joined",
    );
    Ok(())
}

fn table(tenants: &[Tenant]) -> Table {
    table! { tenant in tenants;
        let [volumes, size, snapshots] = usage(tenant);
        "NAME" left => tenant.name.clone(),
        "VOLUMES" right => volumes,
        "SIZE" right => size,
        "SNAPSHOTS" right => snapshots,
        "NODES" right => tenant.nodes.to_string(),
        "POOLS" left => pools(tenant),
        "I/O TOTAL" optional => limits(tenant.total()).unwrap_or_default(),
        "I/O CEILING" optional => limits(tenant.ceiling).unwrap_or_default(),
    }
}

/// Returns the usage of volumes, size and snapshots, each with its quota if there is one.
fn usage(tenant: &Tenant) -> [String; 3] {
    let of = |used: u64, quota: Option<u64>, format: fn(u64) -> String| match quota {
        Some(quota) => format!("{} of {}", format(used), format(quota)),
        None => format(used),
    };
    [
        of(tenant.volumes, tenant.quota_volumes, |count| count.to_string()),
        of(tenant.bytes, tenant.quota_bytes, size::format),
        of(tenant.snapshots, tenant.quota_snapshots, |count| {
            count.to_string()
        }),
    ]
}

fn pools(tenant: &Tenant) -> String {
    if tenant.pools.is_empty() {
        "all".to_owned()
    } else {
        tenant.pools.join(" ")
    }
}

async fn describe(context: &Context, name: &str) -> Result<(), Failure> {
    let tenant = context.client.tenant(name).await?;
    let (mut nodes, mut volumes) = (Vec::new(), Vec::new());
    // JSON and YAML contain only the tenant.
    if !matches!(context.out.format, Format::Json | Format::Yaml) {
        let all = context.client.nodes().await?.into_iter();
        nodes.extend(
            all.filter(|node| node.tenant.as_deref() == Some(name))
                .map(|node| node.name),
        );
        let filter = Filter {
            tenant: Some(name.to_owned()),
            ..Filter::default()
        };
        let owned = context.client.volumes(&filter).await?.into_iter();
        volumes.extend(owned.map(|volume| (volume.label(), volume.size_bytes)));
    }
    context
        .out
        .object(&tenant, |tenant| details(tenant, &nodes, &volumes))
}

/// Renders a tenant with the names of its nodes, and the names and sizes of its volumes.
fn details(tenant: &Tenant, nodes: &[String], volumes: &[(String, u64)]) -> String {
    let [volume_count, size, snapshots] = usage(tenant);
    let mut fields = Fields::default();
    fields
        .field("Name", tenant.name.as_str())
        .field("Created", crate::duration::short_time(&tenant.created))
        .field("Pools", pools(tenant))
        .optional("I/O total", &limits(tenant.total()).unwrap_or_default())
        .optional("I/O ceiling", &limits(tenant.ceiling).unwrap_or_default())
        .field("Volumes", volume_count)
        .field("Size", size)
        .field("Snapshots", snapshots)
        .field(
            "Nodes",
            if nodes.is_empty() {
                "none".to_owned()
            } else {
                nodes.join(" ")
            },
        );
    if volumes.is_empty() {
        return fields.render();
    }
    let table = table! { (name, bytes) in volumes;
        "VOLUME" left => name.clone(),
        "SIZE" right => size::format(*bytes),
    };
    format!("{}\n{}", fields.render(), table.render(None))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn describe_output() {
        let tenant = Tenant {
            name: "team-a".into(),
            pools: vec!["sp01".into()],
            quota_bytes: Some(1 << 40),
            quota_volumes: Some(10),
            quota_snapshots: None,
            total_iops: None,
            total_bytes_per_second: None,
            bytes: 1 << 30,
            volumes: 1,
            snapshots: 3,
            nodes: 2,
            created: "2026-01-01T00:00:00.000Z".into(),
            revision: 7,
            ceiling: stor_api::objects::Limits::default(),
        };
        let text = details(&tenant, &["k1".into(), "k2".into()], &[("db1".into(), 1 << 30)]);
        insta::assert_snapshot!(anstream::adapter::strip_str(&text).to_string());
    }
}
