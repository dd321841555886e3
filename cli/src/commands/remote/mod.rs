//! The `storctl remote` commands.

pub(super) mod access;

use std::path::PathBuf;

use access::AccessArgs;
use clap::{Args, Subcommand, ValueHint};
use stor_api::objects::{HandOver, Remote, RemoteChange, RemoteSpec};
use stor_api::{calls, size};
use stor_client::settings::Kind;

use crate::commands::completion;
use crate::commands::settings::{ChangedSettings, NewSettings, Object};
use crate::context::Context;
use crate::duration::short_time;
use crate::error::Failure;
use crate::existing::IfExists;
use crate::output::note;
use crate::output::table::{Fields, Table};
use crate::parse;

/// The other settings also serve the commands that read a remote without a cluster; see [`AccessArgs`].
impl Object for RemoteSpec {
    const KIND: Kind = Kind::Remote;
    const ONLY: &[&str] = &["bandwidth_limit", "tenants"];
}

impl Object for RemoteChange {
    const KIND: Kind = Kind::Remote;
    const ONLY: &[&str] = &["endpoint", "region", "virtual_hosted", "bandwidth_limit"];
}

/// Subcommands of `storctl remote`.
#[derive(Debug, Subcommand)]
pub(crate) enum RemoteVerb {
    /// Register a bucket or a shared directory for backups; the storage nodes test it first
    Create(Box<CreateArgs>),
    /// List remotes
    List,
    /// Show the details of a remote
    Describe {
        /// Remote name
        #[arg(add = completion::remotes(), value_parser = parse::existing)]
        name: String,
    },
    /// Change the passphrase of a remote, or how the storage nodes reach it; they test the new settings first
    Set(Box<SetArgs>),
    /// Allow tenants to use a remote; each sees only its own backups
    Grant(TenantArgs),
    /// Stop tenants from using a remote; their backups are kept
    Revoke(TenantArgs),
    /// Grant a remote to a tenant, with the backups of a lost or deleted tenant of its name, or of another cluster's
    HandOver {
        /// Remote name
        #[arg(add = completion::remotes(), value_parser = parse::existing)]
        remote: String,
        /// Tenant name
        #[arg(add = completion::tenants(), value_parser = parse::existing)]
        tenant: String,
        /// One of the backups, if several tenants have had the name
        #[arg(long, value_name = "VOLUME@BACKUP")]
        like: Option<String>,
    },
    /// Remove a remote from the cluster; its backups are kept
    Delete {
        /// Remote names
        #[arg(required = true, value_name = "NAME", add = completion::remotes(), value_parser = parse::existing)]
        names: Vec<String>,
    },
}

/// Arguments of `storctl remote create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArgs {
    /// Remote name
    name: String,
    /// `s3://BUCKET/PREFIX`, or `file:///PATH` for a directory that all storage nodes have mounted
    #[arg(value_name = "URL")]
    location: String,
    #[command(flatten)]
    access: AccessArgs,
    #[command(flatten)]
    settings: NewSettings<RemoteSpec>,
    #[command(flatten)]
    if_exists: IfExists,
}

/// Arguments of `storctl remote set`.
#[derive(Debug, Args)]
pub(crate) struct SetArgs {
    /// Remote name
    #[arg(add = completion::remotes(), value_parser = parse::existing)]
    name: String,
    #[command(flatten)]
    settings: ChangedSettings<RemoteChange>,
    /// File with the new S3 access key
    #[arg(long, group = "change", value_name = "FILE", value_hint = ValueHint::FilePath)]
    credentials_file: Option<PathBuf>,
    /// File with a new passphrase for all backups; nothing is uploaded again
    #[arg(long, group = "change", value_name = "FILE", value_hint = ValueHint::FilePath)]
    passphrase_file: Option<PathBuf>,
    /// CA bundle for the certificate of the endpoint
    #[arg(long, group = "change", value_name = "FILE", value_hint = ValueHint::FilePath)]
    endpoint_ca_file: Option<PathBuf>,
    /// Use the system's CA bundle again
    #[arg(long, group = "change", conflicts_with = "endpoint_ca_file")]
    no_endpoint_ca: bool,
    /// HTTP proxy for the requests to S3, as `http://HOST:PORT`; "" means none
    #[arg(long, group = "change", value_name = "URL")]
    proxy: Option<String>,
    /// File with the URL of a proxy that needs a password, as `http://USER:PASSWORD@HOST:PORT`
    #[arg(long, group = "change", value_name = "FILE", conflicts_with = "proxy", value_hint = ValueHint::FilePath)]
    proxy_file: Option<PathBuf>,
}

/// Arguments of `storctl remote grant` and `revoke`.
#[derive(Debug, Args)]
pub(crate) struct TenantArgs {
    /// Remote name
    #[arg(add = completion::remotes(), value_parser = parse::existing)]
    remote: String,
    /// Tenant names
    #[arg(required = true, value_name = "TENANT", value_delimiter = ',', add = completion::tenants(), value_parser = parse::existing)]
    tenants: Vec<String>,
}

/// Runs a `storctl remote` subcommand.
pub(crate) async fn run(context: &Context, verb: RemoteVerb) -> Result<(), Failure> {
    let mut change = RemoteChange::default();
    let name = match verb {
        RemoteVerb::Create(args) => return create(context, *args).await,
        RemoteVerb::List => {
            let empty = "no remotes found; see `storctl remote create --help`";
            return context.out.list(context.client.remotes().await?, empty, table);
        }
        RemoteVerb::Describe { name } => {
            return context.out.object(&context.client.remote(&name).await?, describe);
        }
        RemoteVerb::Delete { names } => {
            return context.for_each(&names, delete).await;
        }
        RemoteVerb::HandOver { remote, tenant, like } => {
            let done = format!("tenant {tenant} has the backups in remote {remote}\n");
            let request = HandOver { tenant, like };
            let remote = context.send(calls::hand_over_backups(&remote, &request)).await?;
            return context.out.object(&remote, |_| done);
        }
        RemoteVerb::Set(args) => {
            change = args.settings.fill(change)?;
            let (key_file, ca_file) = (args.credentials_file.as_deref(), args.endpoint_ca_file.as_deref());
            change.credentials = key_file.map(access::read_credentials).transpose()?;
            change.passphrase = args
                .passphrase_file
                .as_deref()
                .map(access::read_passphrase)
                .transpose()?;
            let certificates = ca_file.map(access::read_certificates).transpose()?;
            change.ca_certificates = certificates.or_else(|| args.no_endpoint_ca.then(String::new));
            change.proxy = access::read_proxy(args.proxy.as_deref(), args.proxy_file.as_deref())?;
            args.name
        }
        RemoteVerb::Grant(args) => {
            change.grant = args.tenants;
            args.remote
        }
        RemoteVerb::Revoke(args) => {
            change.revoke = args.tenants;
            args.remote
        }
    };
    let remote = context.send(calls::change_remote(&name, &change)).await?;
    warn(&remote);
    context.out.object(&remote, |remote| {
        if change.grant.is_empty() && change.revoke.is_empty() {
            format!("remote {name} changed\n")
        } else if remote.tenants.is_empty() {
            format!("remote {name} is granted to no tenant\n")
        } else {
            format!("remote {name} is granted to {}\n", remote.tenants.join(", "))
        }
    })
}

fn warn(remote: &Remote) {
    if let Some(warning) = &remote.warning {
        note(&format!("warning: {warning}"));
    }
}

async fn create(context: &Context, args: CreateArgs) -> Result<(), Failure> {
    let mut spec = args.settings.fill(args.access.read(&args.location)?)?;
    spec.name = args.name;
    spec.max_bytes_per_second.take_if(|limit| *limit == 0);
    let lookup = context.client.remote(&spec.name).await;
    let revision = lookup.as_ref().ok().map(|one| one.revision);
    let existing = args
        .if_exists
        .check_lookup(&format!("remote {}", spec.name), lookup, |one| Some(&one.created))?;
    let remote = context.send(calls::create_remote(&spec)).await?;
    warn(&remote);
    if revision.is_some_and(|before| before != remote.revision) {
        return context.out.object(&remote, |remote| {
            format!("remote {} has its secrets again\n", remote.name)
        });
    }
    context.out.created(existing, &remote, |remote| {
        format!("remote {} created\n", remote.name)
    })?;
    if remote.encrypted {
        context
            .out
            .remark("keep the passphrase outside the cluster; no backup can be restored without it");
    }
    Ok(())
}

async fn delete(context: &Context, name: &str) -> Result<(), Failure> {
    let request = context.prepare(calls::delete_remote(name)).await?;
    if context.asks() {
        let secrets = if context.client.remote(name).await?.encrypted {
            " and its passphrase"
        } else {
            ""
        };
        let question = format!(
            "Remote {name}{secrets} will be removed from the cluster. Its backups will be kept, except those in the trash."
        );
        context.confirm(&question, &format!("storctl remote delete {name}"))?;
    }
    request.send().await?;
    context.out.report("remote", name, "deleted")
}

fn limit(remote: &Remote) -> String {
    let rate = remote
        .max_bytes_per_second
        .map(|bytes| format!("{}/s", size::format(bytes)));
    rate.unwrap_or_default()
}

fn encrypted(remote: &Remote) -> &'static str {
    if remote.encrypted { "yes" } else { "no" }
}

fn table(remotes: &[Remote]) -> Table {
    table! { remote in remotes;
        "NAME" left => remote.name.clone(),
        "URL" optional => remote.url.clone().unwrap_or_default(),
        "ENDPOINT" optional => remote.endpoint.clone().unwrap_or_default(),
        "ENCRYPTED" left => encrypted(remote),
        "LIMIT" optional => limit(remote),
        "TENANTS" optional => remote.tenants.join(", "),
    }
}

fn describe(remote: &Remote) -> String {
    let mut fields = Fields::default();
    fields
        .field("Name", remote.name.as_str())
        .optional("URL", remote.url.as_deref().unwrap_or_default())
        .optional("Endpoint", remote.endpoint.as_deref().unwrap_or_default())
        .optional("Region", remote.region.as_deref().unwrap_or_default())
        .optional("Proxy", remote.proxy.as_deref().unwrap_or_default())
        .optional(
            "Requests",
            if remote.virtual_hosted {
                "virtual-hosted"
            } else {
                ""
            },
        );
    if remote.instance_credentials {
        fields.field("Credentials", "from each node's cloud instance");
    }
    fields
        .field("Encrypted", encrypted(remote))
        .optional("Limit per node", &limit(remote))
        .optional("Tenants", &remote.tenants.join(", "))
        .field("Created", short_time(&remote.created))
        .render()
}
