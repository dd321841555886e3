//! `storctl token …` and `storctl audit …`: who may use the API, and who did what with it.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueEnum};
use stor_api::client::Wish;
use stor_api::objects::{Audited, Token, TokenRole, TokenSpec};

use crate::commands::completion;
use crate::commands::event::short_time;
use crate::context::Context;
use crate::error::Failure;
use crate::output::table::{Column, Table};
use crate::output::{Done, confirm};
use crate::parse;

mod renew;

/// Verbs.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenVerb {
    /// Make a token, and print it: it is shown only now
    Create {
        /// Who or what uses it
        #[arg(value_parser = parse::token_name)]
        name: String,
        /// What it is good for
        #[arg(long, value_enum)]
        role: Role,
        /// Days until it ends to be good [default: until it is deleted]
        #[arg(long, value_name = "DAYS", value_parser = parse::token_days)]
        days: Option<u32>,
        /// Write it into this file, readable by its owner only, instead of printing it
        #[arg(long, value_name = "FILE", value_hint = clap::ValueHint::FilePath)]
        file: Option<PathBuf>,
    },
    /// Have the token in --token-file name the authority that the cluster has now: the file is written anew
    Renew,
    /// All tokens, without their secrets
    List,
    /// Make a token worthless, at once
    Delete {
        /// Its name
        #[arg(add = completion::tokens(), value_parser = parse::existing)]
        name: String,
    },
}

/// What a token is good for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Role {
    /// Look at everything but tokens
    Viewer,
    /// Everything with volumes, snapshots and classes; drain nodes
    Operator,
    /// Everything
    Admin,
}

/// Verbs.
#[derive(Debug, Subcommand)]
pub(crate) enum AuditVerb {
    /// Who changed what, from where, and what became of it, oldest first
    List {
        /// Only the newest N; 0: all that are kept
        #[arg(long, value_name = "N", default_value_t = 100)]
        limit: usize,
    },
}

/// Runs a verb.
pub(crate) async fn run(context: &Context, verb: TokenVerb) -> Result<(), Failure> {
    match verb {
        TokenVerb::Create {
            name,
            role,
            days,
            file,
        } => create(context, name, role, days, file.as_deref()).await,
        TokenVerb::Renew => renew::renew(context).await,
        TokenVerb::List => context
            .out
            .list(context.client.tokens().await?, "no tokens yet", table),
        TokenVerb::Delete { name } => {
            if context.planned(&Wish::DeleteToken { name: &name }).await? {
                return Ok(());
            }
            if !context.yes {
                confirm(
                    &format!("Whoever uses token {name} is shut out at once."),
                    &format!("storctl token delete {name}"),
                )?;
            }
            context.client.delete_token(&name).await?;
            context.out.done(
                &Done::new("token", &name, "deleted"),
                &format!("token {name} deleted"),
            )
        }
    }
}

async fn create(
    context: &Context,
    name: String,
    role: Role,
    days: Option<u32>,
    file: Option<&Path>,
) -> Result<(), Failure> {
    let role = match role {
        Role::Viewer => TokenRole::Viewer,
        Role::Operator => TokenRole::Operator,
        Role::Admin => TokenRole::Admin,
    };
    let spec = TokenSpec {
        name,
        role,
        days,
        tenant: None,
        nonce: None,
    };
    make(context, &spec, file).await
}

/// Makes a token, and prints it or writes it into a file.
pub(crate) async fn make(context: &Context, spec: &TokenSpec, file: Option<&Path>) -> Result<(), Failure> {
    if context.planned(&Wish::CreateToken(spec)).await? {
        return Ok(());
    }
    let until = |expires: Option<&String>| match expires {
        Some(expires) => format!("until {}", short_time(expires)),
        None => "until it is deleted".to_owned(),
    };
    let Some(path) = file else {
        let token = context.client.create_token(spec).await?;
        context.out.object(&token, |token| format!("{}\n", token.token))?;
        context.out.remark(&format!(
            "keep it in a file and name that in STOR_TOKEN_FILE or --token-file; it is good {}",
            until(token.expires_at.as_ref())
        ));
        return Ok(());
    };
    // Before the token is made: one that can't be kept would be of no use.
    let cannot = |error: std::io::Error| {
        Failure::failed(format!("{} can't be written", path.display())).why(error.to_string())
    };
    let mut file = std::fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(path)
        .map_err(cannot)?;
    let made = context.client.create_token(spec).await;
    let token = match made {
        Ok(token) => token,
        Err(error) => {
            std::fs::remove_file(path).map_err(cannot)?;
            return Err(error.into());
        }
    };
    writeln!(file, "{}", token.token)
        .and_then(|()| file.sync_all())
        .map_err(cannot)?;
    context.out.done(
        &Done::new("token", &token.name, "created"),
        &format!(
            "token {} is in {}, good {}",
            token.name,
            path.display(),
            until(token.expires_at.as_ref())
        ),
    )
}

fn table(tokens: &[Token]) -> Table {
    let mut table = Table::new(&[
        Column::left("NAME"),
        Column::left("ROLE"),
        Column::optional("TENANT"),
        Column::left("CREATED"),
        Column::left("EXPIRES"),
    ]);
    for token in tokens {
        let expires = token
            .expires_at
            .as_deref()
            .map_or_else(|| "never".to_owned(), short_time);
        table.row([
            token.name.clone().into(),
            token.role.word().into(),
            token.tenant.clone().unwrap_or_default().into(),
            short_time(&token.created).into(),
            expires.into(),
        ]);
    }
    table
}

/// Runs a verb.
pub(crate) async fn audit(context: &Context, verb: AuditVerb) -> Result<(), Failure> {
    let AuditVerb::List { limit } = verb;
    let mut all = context.client.audit().await?;
    let more = all.len().saturating_sub(limit);
    if limit > 0 && more > 0 {
        all.drain(..more);
    }
    context
        .out
        .list(all, "nobody has changed anything yet", audit_table)
}

fn audit_table(all: &[Audited]) -> Table {
    let mut table = Table::new(&[
        Column::left("TIME"),
        Column::left("WHO"),
        Column::left("FROM"),
        Column::left("CHANGE"),
        Column::left("OUTCOME"),
        Column::left("REQUEST"),
    ]);
    for one in all {
        table.row([
            short_time(&one.time).into(),
            one.who.clone().into(),
            one.origin.clone().into(),
            one.change.clone().into(),
            one.outcome.clone().into(),
            one.request.clone().into(),
        ]);
    }
    table
}
