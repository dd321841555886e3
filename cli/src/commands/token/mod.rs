//! The `storctl token` and `storctl audit` commands: API tokens and the audit log.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use stor_api::calls;
use stor_api::objects::{Audited, NewToken, Token, TokenRole, TokenSpec};

use crate::commands::completion;
use crate::context::Context;
use crate::duration::short_time;
use crate::error::Failure;
use crate::output::table::Table;
use crate::output::{Done, note};
use crate::parse;

mod renew;

/// Subcommands of `storctl token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenVerb {
    /// Create an API token and print it; the token is shown only once
    Create {
        /// Token name, such as the user or application that will use it
        #[arg(value_parser = parse::token_name)]
        name: String,
        /// Role that the token grants
        #[arg(long, value_enum)]
        role: Role,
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
    /// Update the token in --token-file to pin the current cluster CA; the file is rewritten
    Renew,
    /// List tokens, without their secrets
    List,
    /// Revoke a token immediately
    Delete {
        /// Token names
        #[arg(required = true, value_name = "NAME", add = completion::tokens(), value_parser = parse::existing)]
        names: Vec<String>,
    },
}

/// The role that a token grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    /// Read-only access to everything except tokens
    Viewer,
    /// Manage volumes, snapshots and classes, and drain nodes
    Operator,
    /// Full access
    Admin,
    /// Only add new machines with `storctl join`
    Join,
}

/// Subcommands of `storctl audit`.
#[derive(Debug, Subcommand)]
pub(crate) enum AuditVerb {
    /// List changes with their actor, origin and outcome, oldest first
    List {
        /// Show only the newest N entries; 0 shows all retained entries
        #[arg(long, value_name = "N", default_value_t = 100)]
        limit: usize,
    },
}

/// Runs a `storctl token` subcommand.
pub(crate) async fn run(context: &Context, verb: TokenVerb) -> Result<(), Failure> {
    match verb {
        TokenVerb::Create {
            name,
            role,
            days,
            network,
            file,
        } => create(context, name, role, days, network, file.as_deref()).await,
        TokenVerb::Renew => renew::renew(context).await,
        TokenVerb::List => context
            .out
            .list(context.client.tokens().await?, "no tokens found", table),
        TokenVerb::Delete { names } => context.for_each(&names, delete).await,
    }
}

async fn delete(context: &Context, name: &str) -> Result<(), Failure> {
    let request = context.prepare(calls::delete_token(name)).await?;
    context.confirm(
        &format!("Token {name} will be revoked. Clients that use it lose access immediately."),
        &format!("storctl token delete {name}"),
    )?;
    request.send().await?;
    context.out.report("token", name, "deleted")
}

async fn create(
    context: &Context,
    name: String,
    role: Role,
    days: Option<u32>,
    networks: Vec<String>,
    file: Option<&Path>,
) -> Result<(), Failure> {
    let role = match role {
        Role::Viewer => TokenRole::Viewer,
        Role::Operator => TokenRole::Operator,
        Role::Admin => TokenRole::Admin,
        Role::Join => TokenRole::Join,
    };
    let spec = TokenSpec {
        name,
        role,
        days,
        tenant: None,
        nonce: None,
        networks,
    };
    create_and_output(context, spec, file).await
}

/// Creates a token, and prints it or writes it to `file`.
pub(crate) async fn create_and_output(
    context: &Context,
    request: TokenSpec,
    file: Option<&Path>,
) -> Result<(), Failure> {
    context
        .preview(vec![calls::create_token(&request).dry_run()])
        .await?;
    let validity = |expires: Option<&String>| match expires {
        Some(expires) => format!("until {}", short_time(expires)),
        None => "until it is deleted".to_owned(),
    };
    let Some(path) = file else {
        let token = create_and_warn(context, &request).await?;
        context.out.object(&token, |token| format!("{}\n", token.token))?;
        context.out.remark(&format!(
            "save the token in a file and pass its path in STOR_TOKEN_FILE or with --token-file; the token \
             is valid {}",
            validity(token.expires_at.as_ref())
        ));
        return Ok(());
    };
    // Open the file before creating the token, because a token that cannot be saved is useless.
    let write_failure = |error: std::io::Error| {
        Failure::failed(format!("cannot write {}", path.display())).detail(error.to_string())
    };
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(write_failure)?;
    let result = create_and_warn(context, &request).await;
    let token = match result {
        Ok(token) => token,
        Err(error) => {
            std::fs::remove_file(path).map_err(write_failure)?;
            return Err(error);
        }
    };
    writeln!(file, "{}", token.token)
        .and_then(|()| file.sync_all())
        .map_err(write_failure)?;
    context.out.done(
        &Done::new("token", &token.name, "created"),
        &format!(
            "token {} written to {}, valid {}",
            token.name,
            path.display(),
            validity(token.expires_at.as_ref())
        ),
    )
}

/// Creates a token, and warns if it has source networks.
async fn create_and_warn(context: &Context, request: &TokenSpec) -> Result<NewToken, Failure> {
    let token = context.client.create_token(request).await?;
    if !request.networks.is_empty() {
        note(&format!(
            "warning: every client in {} gets the role {} on the LINSTOR API without a secret",
            request.networks.join(", "),
            request.role.word()
        ));
    }
    Ok(token)
}

fn table(tokens: &[Token]) -> Table {
    table! { token in tokens;
        let expires = token
            .expires_at
            .as_deref()
            .map_or_else(|| "never".to_owned(), short_time);
        "NAME" left => token.name.clone(),
        "ROLE" left => token.role.word(),
        "TENANT" optional => token.tenant.clone().unwrap_or_default(),
        "CREATED" left => short_time(&token.created),
        "EXPIRES" left => expires,
        "NETWORKS" optional => token.networks.join(", "),
        "CREATOR" optional => token.creator.clone().unwrap_or_default(),
    }
}

/// Runs a `storctl audit` subcommand.
pub(crate) async fn audit(context: &Context, verb: AuditVerb) -> Result<(), Failure> {
    let AuditVerb::List { limit } = verb;
    let mut entries = context.client.audit().await?;
    entries.retain(|entry| context.out.selection.matches(entry));
    let excess = entries.len().saturating_sub(limit);
    if limit > 0 && excess > 0 {
        entries.drain(..excess);
    }
    context.out.list(entries, "the audit log is empty", audit_table)
}

fn audit_table(entries: &[Audited]) -> Table {
    table! { entry in entries;
        "TIME" left => short_time(&entry.time),
        "ACTOR" left => entry.who.clone(),
        "FROM" left => entry.origin.clone(),
        "CHANGE" left => entry.change_name(),
        "OUTCOME" left => entry.outcome.clone(),
        "REQUEST" left => entry.request.clone(),
    }
}
