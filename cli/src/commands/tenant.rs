//! `storctl tenant …`: client clusters and teams with volumes of their own.

use std::path::PathBuf;

use clap::Subcommand;
use stor_api::client::Wish;
use stor_api::objects::{Tenant, TenantChange, TenantSpec, TokenRole, TokenSpec};
use stor_api::size;

use crate::commands::completion;
use crate::commands::token;
use crate::context::Context;
use crate::error::Failure;
use crate::output::table::{Column, Table};
use crate::output::{Done, confirm};
use crate::parse;

/// Verbs.
#[derive(Debug, Subcommand)]
pub(crate) enum TenantVerb {
    /// Make a tenant: it sees and uses nothing but what is its own
    Create {
        /// Its name
        #[arg(value_parser = parse::tenant_name)]
        name: String,
        /// A pool its volumes may lie in; repeatable [default: all]
        #[arg(long, add = completion::pools(), value_parser = parse::existing)]
        pool: Vec<String>,
        /// What all its volumes may have together, each counted once: 10Ti
        #[arg(long, value_name = "SIZE", value_parser = limit)]
        quota: Option<u64>,
        /// How many volumes it may have
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        volumes: Option<u64>,
        /// How many snapshots it may have; each may come to cost as much as its volume
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
        snapshots: Option<u64>,
    },
    /// All tenants, and what they have
    List,
    /// Everything about one tenant
    Describe {
        /// Its name
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        name: String,
    },
    /// Change what a tenant may have; what it has stays
    #[command(group = clap::ArgGroup::new("what").args(["pool", "all_pools", "quota", "volumes", "snapshots"]).required(true).multiple(true))]
    Set {
        /// Its name
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        name: String,
        /// A pool that new volumes may lie in, instead of those before; repeatable
        #[arg(long, add = completion::pools(), value_parser = parse::existing)]
        pool: Vec<String>,
        /// New volumes may lie in any pool
        #[arg(long, conflicts_with = "pool")]
        all_pools: bool,
        /// What all its volumes may have together; 0: no limit
        #[arg(long, value_name = "SIZE", value_parser = limit)]
        quota: Option<u64>,
        /// How many volumes it may have; 0: no limit
        #[arg(long, value_name = "N")]
        volumes: Option<u64>,
        /// How many snapshots it may have; 0: no limit
        #[arg(long, value_name = "N")]
        snapshots: Option<u64>,
    },
    /// Forget a tenant that has no volumes, snapshots and nodes; its tokens end
    Delete {
        /// Its name
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        name: String,
    },
    /// Make a token with which a tenant uses the API, and print it: it is shown only now
    Token {
        /// The tenant
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        name: String,
        /// Name of the token [default: the tenant's]
        #[arg(long, value_name = "TOKEN", value_parser = parse::token_name)]
        called: Option<String>,
        /// Days until it ends to be good [default: until it is deleted]
        #[arg(long, value_name = "DAYS", value_parser = parse::token_days)]
        days: Option<u32>,
        /// Write it into this file, readable by its owner only, instead of printing it
        #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
        file: Option<PathBuf>,
    },
    /// Make the token with which all diskless nodes of a tenant join the cluster; the one before ends
    JoinToken {
        /// The tenant
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        name: String,
    },
}

/// Bytes; 0 is none.
fn limit(text: &str) -> Result<u64, String> {
    if text == "0" {
        return Ok(0);
    }
    size::parse(text).map_err(|error| error.to_string())
}

/// Runs a verb.
pub(crate) async fn run(context: &Context, verb: TenantVerb) -> Result<(), Failure> {
    let client = &context.client;
    match verb {
        TenantVerb::Create {
            name,
            pool,
            quota,
            volumes,
            snapshots,
        } => {
            let spec = TenantSpec {
                name,
                pools: pool,
                quota_bytes: quota.filter(|quota| *quota > 0),
                quota_volumes: volumes,
                quota_snapshots: snapshots,
            };
            if context.planned(&Wish::CreateTenant(&spec)).await? {
                return Ok(());
            }
            let tenant = client.create_tenant(&spec).await?;
            context.out.object(&tenant, |tenant| {
                let name = &tenant.name;
                format!(
                    "tenant {name} created; next, a token for its API (`storctl tenant token {name}`) and one for its nodes \
                     (`storctl tenant join-token {name}`)\n"
                )
            })
        }
        TenantVerb::List => context.out.list(client.tenants().await?, "no tenants", table),
        TenantVerb::Describe { name } => {
            let tenant = client.tenant(&name).await?;
            context
                .out
                .object(&tenant, |tenant| table(std::slice::from_ref(tenant)).render(None))
        }
        TenantVerb::Set {
            name,
            pool,
            all_pools,
            quota,
            volumes,
            snapshots,
        } => {
            let change = TenantChange {
                pools: (all_pools || !pool.is_empty()).then_some(pool),
                quota_bytes: quota,
                quota_volumes: volumes,
                quota_snapshots: snapshots,
            };
            let wish = Wish::ChangeTenant {
                name: &name,
                change: &change,
            };
            if context.planned(&wish).await? {
                return Ok(());
            }
            let tenant = client.change_tenant(&name, &change).await?;
            context
                .out
                .object(&tenant, |tenant| format!("tenant {} changed\n", tenant.name))
        }
        TenantVerb::Delete { name } => {
            if context.planned(&Wish::DeleteTenant { name: &name }).await? {
                return Ok(());
            }
            if !context.yes {
                confirm(
                    &format!("Tenant {name} is forgotten, and its tokens end."),
                    &format!("storctl tenant delete {name}"),
                )?;
            }
            client.delete_tenant(&name).await?;
            context.out.done(
                &Done::new("tenant", &name, "deleted"),
                &format!("tenant {name} deleted"),
            )
        }
        TenantVerb::Token {
            name,
            called,
            days,
            file,
        } => {
            let spec = TokenSpec {
                name: called.unwrap_or_else(|| name.clone()),
                role: TokenRole::Tenant,
                days,
                tenant: Some(name),
                nonce: None,
            };
            token::make(context, &spec, file.as_deref()).await
        }
        TenantVerb::JoinToken { name } => join_token(context, &name).await,
    }
}

async fn join_token(context: &Context, name: &str) -> Result<(), Failure> {
    if context.planned(&Wish::TenantJoinToken { name }).await? {
        return Ok(());
    }
    let token = context.client.tenant_join_token(name).await?;
    context.out.object(&token, |token| format!("{}\n", token.token))?;
    context.out.remark(
        "every diskless node of the tenant joins with it: give it to `stor-satellite run` in STOR_JOIN_TOKEN, or in a file \
         with --join-token-file; nodes that have joined stay when it ends",
    );
    Ok(())
}

fn table(tenants: &[Tenant]) -> Table {
    let mut table = Table::new(&[
        Column::left("NAME"),
        Column::right("VOLUMES"),
        Column::right("SIZE"),
        Column::right("SNAPSHOTS"),
        Column::right("NODES"),
        Column::left("POOLS"),
    ]);
    for tenant in tenants {
        let of = |has: String, most: Option<String>| match most {
            Some(most) => format!("{has} of {most}"),
            None => has,
        };
        let volumes = of(
            tenant.volumes.to_string(),
            tenant.quota_volumes.map(|most| most.to_string()),
        );
        let pools = if tenant.pools.is_empty() {
            "all".to_owned()
        } else {
            tenant.pools.join(" ")
        };
        table.row([
            tenant.name.clone().into(),
            volumes.into(),
            of(size::format(tenant.bytes), tenant.quota_bytes.map(size::format)).into(),
            of(
                tenant.snapshots.to_string(),
                tenant.quota_snapshots.map(|most| most.to_string()),
            )
            .into(),
            tenant.nodes.to_string().into(),
            pools.into(),
        ]);
    }
    table
}
